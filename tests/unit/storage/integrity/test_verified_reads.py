"""Verified reads reject history that was altered or removed."""

import tracemalloc
from contextlib import closing

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_key, latest_key, record_key, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Fork, Removal, Rule
from statehouse_server.storage.integrity import event_summaries, large_agents

from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import START_US, Writer, delete, system_operation, write
from tests.unit.storage.timed_history import History

LATEST = latest_key("default", "a", "k")


@pytest.fixture
def store(tmp_path):
    """Commits 1-4 write k of agent a (2 also a second key), 5 writes agent b, 6 deletes old."""
    with closing(OnRocksDB(tmp_path)) as store:
        store.writer = Writer()
        submit = store.writer.submit
        store.commit(submit(write("k", b"1"), write("old", b"1")))
        store.commit(submit(write("k", b"2"), write("once", b"2")))
        store.commit(submit(write("k", b"3")))
        store.commit(submit(write("k", b"4")))
        store.commit(submit(write("k", b"5", agent="b")))
        store.commit(submit(delete("old")))
        yield store


def read(store, agent="a", known=(0, b""), at=None):
    """Returns the keys and values of a verified read."""
    with store.view() as view:
        for _ in view.verify_agent("default", agent, (), *known):
            pass
        records = view.scan("default", agent, at=at)
        return {record.key: record.value for record in records if record is not None}


def fault(store, **options):
    with pytest.raises(RequestError) as raised:
        read(store, **options)
    assert raised.value.reason is Reason.REWRITTEN
    return raised.value.earliest, str(raised.value)


def latest(version, commit_ts, kind=Kind.JSON):
    return codec.encode_latest(version, commit_ts, kind, START_US)


def test_intact_history_is_read(store):
    assert read(store) == {"k": b"4", "once": b"2"}
    assert read(store, "b") == {"k": b"5"}
    assert read(store, "nobody") == {}


def tamper_with_value(store, commit_ts=4, agent="a"):
    """Changes the value of k that a commit wrote."""
    key = record_key(latest_key("default", agent, "k"), commit_ts, commit_ts if agent == "a" else 1)
    row = store.rows.get(Table.RECORDS, key)
    store.rows.write([(Table.RECORDS, key, row[:-1] + b"9")], [])


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_altered_value_is_rejected_on_read(store, is_confirmed):
    if is_confirmed:
        read(store)
    tamper_with_value(store)
    bad_commit_ts, text = fault(store)
    assert bad_commit_ts == 4
    assert "agent 'a'" in text
    assert "version 4 of key 'k' is not what was committed" in text
    assert read(store, "b") == {"k": b"5"}
    assert read(store, at=3) == {"k": b"3", "old": b"1", "once": b"2"}


@pytest.mark.parametrize(
    "forged",
    [latest(3, 3), latest(5, 6, Kind.TOMBSTONE), None],
    ids=["an earlier version", "deleted", "never written"],
)
def test_forged_latest_row_is_rejected(store, forged):
    """The records are intact: only the key index is forged."""
    if forged is None:
        store.rows.write([], [(Table.LATEST, LATEST)])
    else:
        store.rows.write([(Table.LATEST, LATEST, forged)], [])
    assert "version 4 of key 'k' is not indexed as its latest" in fault(store)[1]


def test_key_missing_from_the_live_index_is_rejected(store):
    store.rows.write([], [(Table.LIVE, LATEST)])
    assert "'k' is not indexed" in fault(store)[1]


@pytest.mark.parametrize("is_unindexed", [False, True])
def test_removed_commit_is_detected(store, is_unindexed):
    """Even if it is also removed from the agent's index, because versions are consecutive."""
    deletes = [(Table.RECORDS, record_key(latest_key("default", "a", "once"), 2, 1))]
    deletes += [(Table.RECORDS, record_key(LATEST, 2, 2))]
    deletes += [(table, latest_key("default", "a", "once")) for table in (Table.LATEST, Table.LIVE)]
    if is_unindexed:
        deletes.append((Table.AGENT_EVENTS, agent_key("default", "a") + u64(2)))
    store.rows.write([], deletes)
    expected = "version 2 of key 'k' is missing" if is_unindexed else "is not in the database"
    assert expected in fault(store)[1]


def test_rewritten_event_breaks_the_link_to_the_next(store):
    """Value, event and hash are consistent, but the next event links to the original hash."""
    key = record_key(latest_key("default", "b", "k"), 5, 1)
    before, row = (store.rows.get(Table.EVENTS, u64(number)) for number in (4, 5))
    value = store.rows.get(Table.RECORDS, key)
    forged = value[:-1] + b"9"
    digests = [codec.value_digest(row[codec.RECORD_HEADER_BYTES :]) for row in (value, forged)]
    body = row[32:].replace(*digests)
    event = codec.event_hash(before[:32], body) + body
    store.rows.write([(Table.EVENTS, u64(5), event), (Table.RECORDS, key, forged)], [])
    bad_commit_ts, text = fault(store, agent="b")
    assert bad_commit_ts == 6
    assert "commit_ts 6 has the wrong hash" in text


def test_history_must_contain_the_commit_that_a_client_has_seen(store):
    with store.view() as view:
        known = 4, view.chain_hash_at(4)
    assert read(store, known=known)
    assert (
        "differs from the commit that the client has seen" in fault(store, known=(4, bytes(32)))[1]
    )
    bad_commit_ts, text = fault(store, known=(7, bytes(32)))
    assert bad_commit_ts == 7
    assert "ends at commit_ts 6, but the client has seen 7" in text


def test_truncated_agent_history_is_detected_by_a_client_that_saw_it(store):
    with store.view() as view:
        known = 4, view.chain_hash_at(4)
    deletes = [
        (Table.RECORDS, record_key(LATEST, 4, 4)),
        (Table.AGENT_EVENTS, agent_key("default", "a") + u64(4)),
    ]
    store.rows.write([(Table.LATEST, LATEST, latest(3, 3))], deletes)
    assert read(store)["k"] == b"3"
    assert "not listed among the agent's commits" in fault(store, known=known)[1]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_removed_past_version_is_detected(store, is_confirmed):
    """Otherwise the previous version would be served instead."""
    if is_confirmed:
        read(store)
    store.rows.write([], [(Table.RECORDS, record_key(LATEST, 3, 3))])
    assert read(store) == {"k": b"4", "once": b"2"}
    assert read(store, at=1)["k"] == b"1"
    for at in (2, 3):  # The commit of the missing version is unknown, so both points fail.
        assert "version 3 of key 'k' is missing" in fault(store, at=at)[1]
    store.rows.write([], [(Table.RECORDS, record_key(LATEST, 4, 4))])
    assert "version 4 of key 'k' is missing" in fault(store)[1]


def events_read(store, *keys):
    """Returns how many events a verified read of an agent examines."""
    with store.view() as view:
        commits_read = []
        event = view._events.row
        view._events.row = lambda commit_ts: commits_read.append(commit_ts) or event(commit_ts)
        assert not any(view.verify_agent("default", "a", keys))
        return len(set(commits_read))


def test_agent_is_verified_once_and_a_recent_key_cheaply(store):
    for number in range(40):
        store.commit(store.writer.submit(write("later", str(number).encode())))
    assert events_read(store, "later") == 2
    assert events_read(store, "later") == 0
    assert events_read(store, "later", "k") == 46
    assert events_read(store) == events_read(store, "k") == 0
    store.commit(store.writer.submit(write("k", b"7")))
    assert events_read(store) == 0
    assert read(store)["k"] == b"7"


def events_of_values_read(store):
    """Returns how many events a read examines: for each of two values, its own and the previous."""
    with store.view() as view:
        assert not any(view.verify_agent("default", "a"))
        commits_read, committed = set(), view._verifier._committed
        event = committed._row
        committed._row = lambda commit_ts: commits_read.add(commit_ts) or event(commit_ts)
        assert view.get("default", "a", "k").value == b"4"
        assert view.get("default", "a", "once").value == b"2"
        return len(commits_read)


def test_record_is_compared_with_its_event_once(store):
    assert events_of_values_read(store) == 4
    assert events_of_values_read(store) == 0


@pytest.mark.parametrize(
    "source",
    [
        record_key(LATEST, 3, 3),
        record_key(latest_key("default", "a", "once"), 2, 1),
        record_key(latest_key("default", "b", "k"), 5, 1),
    ],
    ids=["version", "key", "agent"],
)
def test_verified_record_is_rejected_in_the_place_of_another(store, source):
    for options in ({}, {"at": 3}, {"agent": "b"}):
        read(store, **options)
    row = store.rows.get(Table.RECORDS, source)
    store.rows.write([(Table.RECORDS, record_key(LATEST, 4, 4), row)], [])
    for _ in range(2):
        assert "version 4 of key 'k' is not what was committed" in fault(store)[1]


def test_every_changed_byte_of_a_verified_record_is_rejected(store):
    read(store)
    key = record_key(LATEST, 4, 4)
    row = store.rows.get(Table.RECORDS, key)
    for index in range(1, len(row)):  # For its first byte, see test_erased_and_trimmed.py.
        forged = row[:index] + bytes([row[index] ^ 1]) + row[index + 1 :]
        store.rows.write([(Table.RECORDS, key, forged)], [])
        assert fault(store)[0] == 4


def test_changed_event_of_a_verified_record_is_left_to_verify(store):
    """G14 names this gap. The read still returns what was committed."""
    expected = read(store)
    row = store.rows.get(Table.EVENTS, u64(4))
    store.rows.write([(Table.EVENTS, u64(4), bytes(32) + row[32:])], [])
    assert read(store) == expected
    with store.view() as view:
        assert [row for row in view.verify() if row is not None][-1].bad_commit_ts == 4


def test_verified_records_are_forgotten_with_their_database(store, tmp_path):
    assert events_of_values_read(store) == 4
    store.store.checkpoint(tmp_path / "snapshot")
    store.store.install(tmp_path / "snapshot")
    assert events_of_values_read(store) == 4


@pytest.mark.parametrize("records", [1, 100])
def test_verified_records_take_bounded_memory(monkeypatch, records):
    monkeypatch.setattr(event_summaries, "SUMMARY_BYTES_MAX", bytes_max := 2**20)
    summaries, peak_bytes = event_summaries.EventSummaries(), 0
    tracemalloc.start()
    try:
        for commit_ts in range(1000, 20_000):
            summaries.keep(summaries.unsealed, commit_ts, u64(commit_ts) * 2 * records)
            peak_bytes = max(peak_bytes, tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert bytes_max / 2 < peak_bytes <= 1.01 * bytes_max
    assert commit_ts in summaries.unsealed
    assert 1000 not in summaries.unsealed


def test_name_reused_for_a_fork_is_verified_with_its_new_history(store):
    read(store)
    store.commit(store.writer.submit(system_operation(Removal())))
    assert read(store) == {}
    store.commit(store.writer.submit(system_operation(Fork("b", 5))))
    assert read(store) == {"k": b"5"}
    tamper_with_value(store, 5, "b")
    assert fault(store)[0] == 5


def test_name_reused_during_a_read_is_not_reported_as_tampering(store):
    with store.view() as view:
        store.commit(store.writer.submit(system_operation(Removal())))
        store.commit(store.writer.submit(write("once")))
        assert not any(view.verify_agent("default", "a"))
        assert [record.value for record in view.scan("default", "a") if record] == [b"4", b"2"]


@pytest.mark.parametrize("newest_first", [False, True])
def test_history_read_verifies_each_version(store, newest_first):
    def values():
        with store.view() as view:
            for _ in view.verify_agent("default", "a"):
                pass
            rows = view.versions("default", "a", "k", 1, view.commit_ts, newest_first)
            return {row.record.value for row in rows}

    assert values() == {b"1", b"2", b"3", b"4"}
    tamper_with_value(store, 2)
    with pytest.raises(RequestError, match="version 2 of key 'k' is not what was committed"):
        values()
    store.rows.write([], [(Table.RECORDS, record_key(LATEST, 2, 2))])
    with pytest.raises(RequestError, match="version 2 of key 'k' is missing"):
        values()


def test_write_during_a_history_read_is_not_reported_as_tampering(store, monkeypatch):
    writer, last = Writer(2), store.rows.last

    def last_before_a_commit(_rows, *arguments):
        row = last(*arguments)
        monkeypatch.undo()
        store.commit(writer.submit(write("k", b"9")), at_us=START_US)
        return row

    with store.view() as view:
        list(view.verify_agent("default", "a", (), 0, b""))
        monkeypatch.setattr(type(store.rows), "last", last_before_a_commit)
        assert len(list(view.versions("default", "a", "k"))) == 4
    assert read(store)["k"] == b"9"


def deleted_at(key, commit_ts, *, with_record):
    """Returns the rows that say that this commit deleted version 1 of a key."""
    puts = [(Table.LATEST, key, latest(2, commit_ts, Kind.TOMBSTONE))]
    if with_record:
        header = codec.encode_record_header(Kind.TOMBSTONE, START_US)
        puts.append((Table.RECORDS, record_key(key, commit_ts, 2), header))
    return puts, [(Table.LIVE, key)]


HOLD = latest_key("default", "a", "hold")
FORGED_INDEX_ROWS = {
    "far past the head": ([(Table.LATEST, HOLD, latest(1, 2**60))], []),
    "deleted by the next commit": deleted_at(HOLD, 7, with_record=True),
    "deleted by its own commit": deleted_at(HOLD, 1, with_record=False),
    "deleted by a trimmed commit": deleted_at(HOLD, 2, with_record=False),
    "with a record of a trimmed commit": deleted_at(HOLD, 2, with_record=True),
    "in a fork": deleted_at(latest_key("default", "f", "hold"), 4, with_record=False),
}


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
@pytest.mark.parametrize("forgery", FORGED_INDEX_ROWS)
def test_a_forged_index_row_does_not_hide_a_value(tmp_path, monkeypatch, forgery, is_large):
    if is_large:
        monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", 0)
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        history.commit(write("hold"))
        for _ in range(2):
            history.commit(write("k", namespace="chats"))
        history.commit(system_operation(Fork("a", 1), agent="f"))
        history.commit(system_operation(Rule(versions=1), namespace="chats"))
        history.trim()
        store.rows.write(*FORGED_INDEX_ROWS[forgery])
        agent = "f" if forgery == "in a fork" else "a"
        assert "was altered" in fault(store, agent=agent)[1]
        with store.view() as view, pytest.raises(RequestError, match="was altered"):
            [*view.verify_agent("default", agent, ["hold"]), view.get("default", agent, "hold")]
