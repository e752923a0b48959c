"""A read of a large agent checks only the rows that it uses; a later check finds the rest."""

from contextlib import closing

import pytest
from statehouse_server.core import codec, generations
from statehouse_server.core.apply.retention.watermarks import trimmed_record
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_key, latest_key, record_key, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Erasure, Fork, Removal, Rule
from statehouse_server.storage.integrity import large_agents, verified_agents
from statehouse_server.storage.integrity.verified_agents import VerifiedAgents
from statehouse_server.storage.views import StateView

from tests.helpers.chain import result_of
from tests.oracle.memory_store import MemoryStore
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import START_US, Writer, delete, entry_body, system_operation, write
from tests.unit.storage.row_counting import CountedRows
from tests.unit.storage.timed_history import History

KEY = latest_key("default", "a", "ann/k")
NEWEST = record_key(KEY, 2, 2)


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", 20)


def fill(commit, customers):
    """Commits 1 and 2 write ann/k, 3 and 4 write and delete ann/old. Others have 10 keys each."""
    submit = Writer().submit
    for operation in (
        write("ann/k", b"1"),
        write("ann/k", b"2"),
        write("ann/old"),
        delete("ann/old"),
    ):
        commit(submit(operation))
    for customer in range(customers):
        commit(submit(*(write(f"c{customer}/{number}") for number in range(10))))


@pytest.fixture
def store(tmp_path):
    with closing(OnRocksDB(tmp_path)) as store:
        fill(store.commit, customers=60)
        yield store


def get(view):
    list(view.verify_agent("default", "a", ["ann/k"]))
    return view.get("default", "a", "ann/k")


def listing(view):
    list(view.verify_agent("default", "a"))
    return [key for key in view.keys("default", "a", "ann/") if key]


def search(view):
    list(view.verify_agent("default", "a"))
    return [row.value for row in view.recent_keys("default", "a", "ann/", None, 4) if row]


def read(store, query):
    with store.view() as view:
        return query(view)


def check(store):
    """Runs the check that a node runs in the background."""
    agents = store.store.verified_agents
    agent = agents.next_unchecked()
    with store.view() as view:
        agents.finish(agent, result_of(view.large_agents.check(agent)))
    return agent


@pytest.mark.parametrize("query", [get, listing, search])
def test_first_read_costs_the_same_however_much_others_have_written(query):
    def rows_read(customers):
        store = MemoryStore()
        fill(lambda submission: store.apply(entry_body(submission)), customers)
        rows = CountedRows(store.rows)
        return rows.rows_read_by(lambda: query(StateView(rows, store.head, lambda: None)))

    assert rows_read(400) == rows_read(40)


def flip_bit(store, table, key, offset, bit=0):
    row = bytearray(store.rows.get(table, key))
    row[offset] ^= 1 << bit
    store.rows.write([(table, key, bytes(row))], [])


@pytest.mark.parametrize("query", [get, search])
@pytest.mark.parametrize(
    ("table", "key"), [(Table.RECORDS, NEWEST), (Table.LATEST, KEY), (Table.EVENTS, u64(2))]
)
def test_flipped_bit_in_any_byte_is_found_before_it_is_served(store, query, table, key):
    assert read(store, search) == [b"2"]
    for offset in range(len(store.rows.get(table, key))):
        flip_bit(store, table, key, offset)
        with pytest.raises(RequestError) as raised:
            read(store, query)
        assert raised.value.reason is Reason.REWRITTEN
        flip_bit(store, table, key, offset)
    assert store.store.verified_agents.next_unchecked() is not None
    assert store.store.verified_agents.bad_commit_ts


def assert_rejected(store, query, agent="a"):
    def verified_query(view):
        list(view.verify_agent("default", agent))
        query(view)

    with pytest.raises(RequestError) as raised:
        read(store, verified_query)
    assert raised.value.reason is Reason.REWRITTEN


@pytest.mark.parametrize("writes_max", [20, 5000], ids=["large", "small"])
@pytest.mark.parametrize(
    ("record", "query"),
    [
        (NEWEST, lambda view: view.get("default", "a", "ann/k")),
        (NEWEST, lambda view: view.get("default", "a", "ann/k", 2)),
        (NEWEST, lambda view: view.get_version("default", "a", "ann/k", 2)),
        (record_key(KEY, 1, 1), lambda view: list(view.keys("default", "a", "ann/", 1))),
        (record_key(KEY, 1, 1), lambda view: list(view.versions("default", "a", "ann/k"))),
        (
            record_key(latest_key("default", "a", "ann/old"), 4, 2),
            lambda view: view.get("default", "a", "ann/old", 4),
        ),
    ],
    ids=["get", "get at", "version", "listing at", "history", "delete"],
)
def test_flipped_bit_does_not_make_a_version_deleted_erased_or_trimmed(
    monkeypatch, writes_max, record, query
):
    monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", writes_max)
    store = InMemory(None)
    fill(store.commit, customers=3)
    for bit in range(8):
        flip_bit(store, Table.RECORDS, record, 0, bit)
        assert_rejected(store, query)
        flip_bit(store, Table.RECORDS, record, 0, bit)


def test_flipped_bit_in_an_event_does_not_hide_the_newest_key_from_a_search():
    store, submit = InMemory(None), Writer(2).submit
    fill(store.commit, customers=30)
    for number, key in enumerate(["c1/older", "other", "other", "c1/newest"], 1):
        store.commit(submit(write(key)), at_us=START_US + number)

    def newest(view):
        return [row.key for row in view.recent_keys("default", "a", "c", None, 1) if row]

    assert read(store, newest) == ["c1/newest"]
    event = u64(store.store.head.commit_ts)
    for offset in reversed(range(len(store.rows.get(Table.EVENTS, event)))):
        flip_bit(store, Table.EVENTS, event, offset)
        assert_rejected(store, newest)
        flip_bit(store, Table.EVENTS, event, offset)


def test_missing_previous_event_is_reported_as_altered_history(store):
    store.rows.write([], [(Table.EVENTS, u64(1))])
    assert_rejected(store, get)


def test_altered_fork_point_is_rejected(store):
    store.commit(Writer(2).submit(system_operation(Fork("a", 2), agent="fork")))
    agent = agent_key("default", "fork")
    generation = generations.decode_agent(store.rows.get(Table.AGENTS, agent))
    altered = generations.encode_agent(generation._replace(point=1))
    store.rows.write([(Table.AGENTS, agent, altered)], [])
    assert_rejected(store, lambda view: view.get("default", "fork", "ann/k"), "fork")


def test_first_retention_rule_during_a_read_is_not_taken_for_corruption():
    history = History(InMemory(None))
    history.commit(*(write(f"keeps/{number}") for number in range(30)))
    for _ in range(300):
        history.commit(write("x/1"))
    history.commit(write("ann/k", b"2"))
    for _ in range(300):
        history.commit(write("x/1"))
    with history.view() as view:
        list(view.verify_agent("default", "a"))
        history.commit(system_operation(Rule("a", "x/", versions=1)))
        history.trim()
        assert view.get("default", "a", "ann/k").value == b"2"
        with pytest.raises(RequestError) as raised:
            view.get("default", "a", "x/1", 100)
        assert raised.value.reason is Reason.TRIMMED


def latest(version, commit_ts, kind=Kind.JSON):
    return codec.encode_latest(version, commit_ts, kind, START_US)


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("ann/k", latest(1, 1)),
        ("ann/k", latest(3, 4, Kind.TOMBSTONE)),
        ("ann/old", latest(1, 3)),
        ("ann/invented", latest(1, 3)),
    ],
    ids=["an earlier version", "deleted", "brought back", "invented"],
)
def test_forged_index_row_is_rejected_at_once(store, name, row):
    store.rows.write([(Table.LATEST, latest_key("default", "a", name), row)], [])
    with pytest.raises(RequestError, match=f"of key '{name}' is not"):
        read(store, listing)


def test_forged_delete_with_its_record_is_rejected_at_once(store):
    record = record_key(KEY, 4, 3), codec.encode_record_header(Kind.TOMBSTONE, START_US)
    puts = [(Table.LATEST, KEY, latest(3, 4, Kind.TOMBSTONE)), (Table.RECORDS, *record)]
    store.rows.write(puts, [(Table.LIVE, KEY)])
    with pytest.raises(RequestError, match="version 3 of key 'ann/k' is not what was committed"):
        read(store, get)


def test_event_with_a_recomputed_hash_is_rejected_at_once(store):
    before, row = (store.rows.get(Table.EVENTS, u64(number)) for number in (1, 2))
    value = store.rows.get(Table.RECORDS, NEWEST)
    forged = value[:-1] + b"9"
    digests = [codec.value_digest(row[codec.RECORD_HEADER_BYTES :]) for row in (value, forged)]
    body = row[32:].replace(*digests)
    event = codec.event_hash(before[:32], body) + body
    store.rows.write([(Table.EVENTS, u64(2), event), (Table.RECORDS, NEWEST, forged)], [])
    with pytest.raises(RequestError, match="version 2 of key 'ann/k' is not what was committed"):
        read(store, get)


def test_missing_index_row_is_found_by_a_get_but_for_a_listing_only_by_the_check(store):
    store.rows.write([], [(Table.LATEST, KEY)])
    with pytest.raises(RequestError, match="'ann/k' is not indexed"):
        read(store, get)
    assert read(store, listing) == []
    assert check(store).fault.commit_ts == 2
    with pytest.raises(RequestError, match=r"'ann/k' is not indexed.*refuses every verified read"):
        read(store, listing)


def test_checked_agent_is_not_forgotten_for_small_ones(store, monkeypatch):
    monkeypatch.setattr(verified_agents, "SMALL_SCOPES_MAX", 2)
    read(store, listing)
    assert check(store).is_verified
    with store.view() as view:
        for number in range(5):
            list(view.verify_agent("default", f"thread-{number}"))
        assert listing(view) == ["ann/k"]
        assert not view._verifier.checks_index_rows
    assert store.store.verified_agents.next_unchecked() is None


def test_only_the_least_recently_read_small_agent_is_forgotten(monkeypatch):
    monkeypatch.setattr(verified_agents, "SMALL_SCOPES_MAX", 2)
    agents, (busy, idle, new) = VerifiedAgents(), (((name, 0),) for name in (b"1", b"2", b"3"))
    agents.remember(busy)
    agents.remember(idle)
    assert agents.is_verified(busy)
    agents.remember(new)
    assert [agents.is_verified(scope) for scope in (busy, idle, new)] == [True, False, True]


def test_reused_name_is_not_large_because_of_other_agents_versions(store):
    submit = Writer(2).submit
    for _ in range(30):
        store.commit(submit(write("k", agent="other")))
    for operation in write("k", agent="b"), system_operation(Removal(), agent="b"):
        store.commit(submit(operation))
    store.commit(submit(write("k", agent="b")))
    read(store, lambda view: list(view.verify_agent("default", "b")))
    assert store.store.verified_agents.next_unchecked() is None


def erase(store, submit, prefix):
    store.commit(submit(system_operation(Erasure(prefix=prefix))))
    while store.store.head.erasures:
        store.apply(entry_body(erases=True))


def test_erasures_during_the_check_neither_fail_it_nor_wait_for_it(store):
    submit = Writer(2).submit
    erase(store, submit, "c0/")
    read(store, listing)
    with store.view() as view:
        steps = view.large_agents.check(store.store.verified_agents.next_unchecked())
        for _ in range(3):  # Two for the events, and one for the first records.
            next(steps)
        erase(store, submit, "c9/")
        assert not store.store.still_on_disk(store.store.compact_erased(0))
        assert result_of(steps) is None


@pytest.mark.parametrize("before", ["never read", "queued", "checked"])
def test_erasure_of_one_customer_rejects_only_reads_that_could_see_its_keys(store, before):
    if before != "never read":
        read(store, listing)
    if before == "checked":
        check(store)
    store.commit(Writer(2).submit(system_operation(Erasure(prefix="c"))))
    store.apply(entry_body(erases=True))
    assert store.store.head.erasures

    assert read(store, get).value == b"2"
    assert (read(store, listing), read(store, search)) == (["ann/k"], [b"2"])
    with store.view() as view:
        events = view.events("default", "a", prefix="ann/k")
        assert [event.commit_ts for event in events if event] == [1, 2]
        with pytest.raises(RequestError, match="being erased"):
            view.get("default", "a", "c9/1")
        for prefix in ("", "c", "c9/"):
            for query in (view.keys, view.scan, view.events):
                with pytest.raises(RequestError, match="being erased"):
                    list(query("default", "a", prefix=prefix))
            with pytest.raises(RequestError, match="being erased"):
                list(view.recent_keys("default", "a", prefix, None, 4))


def test_delete_that_is_forged_as_a_trimmed_value_is_not_listed(store):
    submit = Writer(2).submit
    store.commit(submit(system_operation(Fork("a", store.store.head.commit_ts), agent="fork")))
    store.commit(submit(system_operation(Removal())))
    key = latest_key("default", "a", "ann/old")
    record = record_key(key, 4, 2)
    forged = trimmed_record(store.rows.get(Table.RECORDS, record), with_digest=True)
    store.rows.write(
        [
            (Table.RECORDS, record, forged),
            (Table.LATEST, key, codec.encode_latest(2, 4, codec.TRIMMED, START_US)),
            (Table.LIVE, key, b""),
        ],
        [],
    )
    with store.view() as view:
        list(view.verify_agent("default", "fork"))
        with pytest.raises(RequestError) as raised:
            list(view.keys("default", "fork", "ann/"))
    assert raised.value.reason is Reason.REWRITTEN
