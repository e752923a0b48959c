"""The work of a first read grows only with the rows in its scope, and it finds altered data."""

from collections import Counter
from random import Random

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import Table, agent_key, latest_key, record_key, terminated, u64
from statehouse_server.core.pages import Scope
from statehouse_server.core.system_records import Fork, Removal
from statehouse_server.storage.integrity import (
    committed_records,
    event_summaries,
    large_agents,
    verified_agents,
)

from tests.oracle.writing import delete, system_operation, write
from tests.unit.storage.page_support import paged_store

store = pytest.fixture(paged_store, name="store")

CLAIMS = Scope("default", "claim/", "claim", is_agent_prefix=True, is_whole_key=True)
USERS = {"unlimited": None, "limited": lambda agent_id: True}


@pytest.fixture
def decoded(monkeypatch):
    """How often each event was decoded."""
    counts, decode = Counter(), codec._decode_event

    def counting(data):
        body = decode(data)
        counts[body.commit_ts] += 1
        return body

    monkeypatch.setattr(codec, "_decode_event", counting)
    monkeypatch.setattr(committed_records, "_CACHED_COMMITS_MAX", 2)
    monkeypatch.setattr(committed_records, "_COMMITS_BEFORE_SUMMARIES", 1)
    return counts


def random_names(commits, size):
    random = Random(1)
    return [[f"{random.getrandbits(64):016x}" for _ in range(size)] for _ in range(commits)]


@pytest.mark.parametrize("summary_bytes", [2**20, 2000], ids=["few rows", "too many to remember"])
@pytest.mark.parametrize("kind", ["present", "past", "fork"])
def test_a_scan_of_random_keys_decodes_each_event_once(
    store, decoded, monkeypatch, summary_bytes, kind
):
    monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", 20)
    monkeypatch.setattr(event_summaries, "SUMMARY_BYTES_MAX", summary_bytes)
    batches = random_names(20, 20)
    for keys in batches:
        at = store.write(*map(write, keys))
    for keys in batches * (kind == "past"):
        store.write(*(write(key, b"2") for key in keys))
    store.write(system_operation(Fork("a", at), agent="f"))
    decoded.clear()
    rows = store.read(Scope("default", "f" if kind == "fork" else "a"), at)
    assert [row.value for row in rows] == [b"1"] * 400
    assert sum(decoded.values()) <= len(decoded) + 2


@pytest.mark.parametrize("may_read", USERS.values(), ids=USERS)
def test_a_query_reads_only_the_histories_of_its_hits(store, decoded, may_read):
    histories = [store.write(write("log", agent=f"claim/{n}")) for n in range(10)]
    store.write(*(write("claim", b"%d" % n, agent=f"claim/{n}") for n in range(10)))
    decoded.clear()
    assert len(store.read(CLAIMS, None, may_read, lambda row: row.value == b"7")) == 10
    assert decoded.keys() & histories == {histories[7]}


@pytest.mark.parametrize("may_read", USERS.values(), ids=USERS)
def test_an_export_decodes_an_import_once_for_its_rows_and_once_for_its_agents(
    store, decoded, monkeypatch, may_read
):
    monkeypatch.setattr(verified_agents, "SMALL_SCOPES_MAX", 5)
    batches = random_names(8, 30)
    for agents in batches:
        store.write(*(write("claim", agent=f"claim/{name}") for name in agents))
    for name in batches[0]:
        store.write(write("claim", b"2", agent=f"claim/{name}"))
    decoded.clear()
    assert len(store.read(CLAIMS, None, may_read, bool)) == 240
    assert sum(decoded.values()) <= 2 * len(decoded) + 2

    decoded.clear()
    assert len(store.read(CLAIMS, None, may_read, bool)) == 240
    assert not decoded, "the pages remember which agents were checked"


KEY, AGENT = latest_key("default", "claim/1", "claim"), agent_key("default", "claim/1")


@pytest.fixture
def claims(store):
    """claim/1 is written by commits 1 and 2, among many others. Commit 3 is a bystander's."""
    for value in (b"1", b"2"):
        store.write(*(write("claim", value, agent=f"claim/{n}") for n in range(20)))
    store.write(write("k", agent="bystander"))
    store.write(write("k", agent="last"))
    return store


def replace(store, table, key, change):
    store.rows.write([(table, key, change(store.rows.get(table, key)))], [])


def index_first_version(store):
    header = codec.decode_record_header(store.rows.get(Table.RECORDS, record_key(KEY, 1, 1)))
    replace(store, Table.LATEST, KEY, lambda _: codec.encode_latest(1, 1, *header))


def index_as_deleted(store):
    replace(store, Table.LATEST, KEY, lambda row: row[:16] + b"\0" + row[17:])


def alter_value(store):
    replace(store, Table.RECORDS, record_key(KEY, 2, 2), lambda row: row[:-1] + b"3")


def alter_value_and_event(store):
    def digest():
        row = store.rows.get(Table.RECORDS, record_key(KEY, 2, 2))
        return codec.value_digest(row[codec.RECORD_HEADER_BYTES :])

    committed = digest()
    alter_value(store)
    body = store.rows.get(Table.EVENTS, u64(2))[32:].replace(committed, digest())
    previous = store.rows.get(Table.EVENTS, u64(1))[:32]
    replace(store, Table.EVENTS, u64(2), lambda _: codec.event_hash(previous, body) + body)


def undo_removal(store):
    row = store.rows.get(Table.AGENTS, AGENT)
    store.write(system_operation(Removal(), agent="claim/1"))
    replace(store, Table.AGENTS, AGENT, lambda _: row)


@pytest.mark.parametrize("may_read", USERS.values(), ids=USERS)
@pytest.mark.parametrize(
    "scope", [CLAIMS, CLAIMS._replace(is_whole_key=False)], ids=["key", "prefix"]
)
@pytest.mark.parametrize(
    "alter",
    [index_first_version, index_as_deleted, alter_value, alter_value_and_event, undo_removal],
)
def test_a_query_finds_an_altered_row_of_an_agent_without_a_hit(claims, alter, scope, may_read):
    alter(claims)
    with pytest.raises(RequestError, match="was altered"):
        claims.read(scope, None, may_read)


def test_a_query_finds_a_fork_that_has_lost_its_parent(claims):
    commit_ts = claims.write(system_operation(Fork("claim/1", 2), agent="claim/fork"))
    replace(claims, Table.AGENTS, agent_key("default", "claim/fork"), lambda _: u64(commit_ts))
    with pytest.raises(RequestError, match="parent or fork point"):
        claims.read(CLAIMS)


@pytest.mark.parametrize("may_read", USERS.values(), ids=USERS)
def test_a_lost_version_is_found_by_a_hit_and_by_a_read_of_its_agent(claims, may_read):
    """G14 names this gap of a query without such a hit."""
    index_first_version(claims)
    claims.rows.write([], [(Table.RECORDS, record_key(KEY, 2, 2))])
    for read in (
        lambda: claims.read(CLAIMS, None, may_read, lambda row: row.row_key == KEY),
        lambda: claims.read(Scope("default", "claim/1", "claim", is_whole_key=True)),
    ):
        claims.forget_reads()
        claims.read(CLAIMS, None, may_read, lambda row: row.row_key != KEY)
        with pytest.raises(RequestError, match="was altered"):
            read()
        with pytest.raises(RequestError, match="was altered"):
            claims.read(CLAIMS, None, may_read)  # Now that it knows, it checks every agent.


@pytest.mark.parametrize("table", [Table.LATEST, Table.LIVE, Table.AGENT_EVENTS])
@pytest.mark.parametrize("others", [0, 20], ids=["own commit", "shared commit"])
def test_a_hit_finds_that_another_key_of_its_agent_has_lost_an_index_row(claims, table, others):
    writes = [write("note", agent=f"claim/{number}") for number in range(1, 2 + others)]
    commit_ts = claims.write(*writes)
    assert len(claims.read(CLAIMS, is_hit=bool)) == 20
    claims.forget_reads()
    name = u64(commit_ts) if table is Table.AGENT_EVENTS else terminated("note")
    claims.rows.write([], [(table, AGENT + name)])
    with pytest.raises(RequestError, match="was altered"):
        claims.read(CLAIMS, is_hit=bool)


def test_an_export_of_tiny_agents_opens_no_iterator_for_each(store, monkeypatch):
    store.write(*(write("claim", agent=f"claim/{number}") for number in range(200)))
    store.write(write("note", agent="claim/7"), delete("claim", agent="claim/8"))
    store.read(CLAIMS)
    for method in ("first", "forward", "batches"):
        monkeypatch.setattr(store.rows, method, None)
    assert len(store.read(CLAIMS, is_hit=bool)) == 199


def test_damage_to_the_next_event_fails_no_read_of_a_checked_agent(claims):
    claims.write(delete("claim", agent="claim/0"))
    with claims.view() as view:
        for number in range(20):
            list(view.verify_agent("default", f"claim/{number}"))
    replace(claims, Table.EVENTS, u64(3), lambda row: row[:-1] + b"\xff")
    assert len(claims.read(CLAIMS, is_hit=bool)) == 19
    assert len(claims.read(Scope("default", "claim/1"))) == 1
