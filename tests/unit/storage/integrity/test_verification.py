"""Verification of a node's history reports progress and the first error."""

from contextlib import closing

import pytest
from statehouse_server.core import system_records
from statehouse_server.core.codec import event_hash
from statehouse_server.core.keys import Table, agent_key, latest_key, record_key, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.query_results import VerifyRow
from statehouse_server.core.system_records import Cursor, Fork, Label
from statehouse_server.storage import table_rows
from statehouse_server.storage.integrity import verification

from tests.helpers.selection import extended
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import START_US, Writer, delete, system_operation, write


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def store(request, tmp_path):
    """Commits: 1 writes agent a, 2 writes b, 3 both, 4 forks a at 1 as f, 5 deletes in f."""
    with closing(request.param(tmp_path)) as store:
        writer = Writer()
        store.commit(writer.submit(write("k", b"1")))
        store.commit(writer.submit(write("k", b"2", agent="b")))
        store.commit(writer.submit(write("k", b"3"), write("k", b"3", agent="b")))
        store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
        store.commit(writer.submit(delete("k", agent="f")))
        yield store


def final_report(rows):
    rows = list(rows)
    assert [row.finished for row in rows if row is not None] == [False] * (len(rows) - 1) + [True]
    return rows[-1]


def agent_report(view, agent):
    return final_report(view.verify(namespace="default", agent_id=agent))


def test_intact_history_verifies(store):
    with store.view() as view:
        head, hash_at_3 = view.chain_head, view.chain_hash_at(3)
        assert final_report(view.verify()) == VerifyRow(5, 5, head, finished=True, records=6)
        assert final_report(view.verify(after=3)) == VerifyRow(2, 5, head, finished=True)
        assert final_report(view.verify(after=5)) == VerifyRow(0, 5, head, finished=True)
        assert agent_report(view, "a") == VerifyRow(2, 3, hash_at_3, finished=True, records=2)
        assert agent_report(view, "f") == VerifyRow(3, 5, head, finished=True, records=3)
        assert agent_report(view, "nobody") == VerifyRow(0, 0, bytes(32), finished=True)


def test_view_verifies_only_up_to_its_commit(store):
    with store.view() as view:
        store.commit(Writer(2).submit(write("k")))
        store.rows.write([(Table.EVENTS, u64(6), b"\x00" * 40)], [])
        assert not final_report(view.verify()).fault


def test_invalid_arguments_are_rejected(store):
    with store.view() as view:
        for invalid in ({"namespace": "default"}, {"agent_id": "a"}):
            with pytest.raises(ValueError, match="a namespace and an agent, or neither"):
                view.verify(**invalid)
        for after in (-1, 6):
            with pytest.raises(ValueError, match="not between 0 and 5"):
                view.verify(after)
        with pytest.raises(ValueError, match="cannot be combined"):
            view.verify(1, "default", "a")


def test_altered_event_is_reported(store):
    row = store.rows.get(Table.EVENTS, u64(3))
    for offset in (0, 40, len(row) - 1):
        corrupt_row = row[:offset] + bytes([row[offset] ^ 1]) + row[offset + 1 :]
        store.rows.write([(Table.EVENTS, u64(3), corrupt_row)], [])
        with store.view() as view:
            report = final_report(view.verify())
            assert (report.bad_commit_ts, report.events, report.through) == (3, 2, 2)
            assert report.chain_hash == view.chain_hash_at(2)
            assert "commit_ts 3 has the wrong hash" in report.fault
            assert (
                agent_report(view, "a").bad_commit_ts == agent_report(view, "b").bad_commit_ts == 3
            )
            assert not final_report(view.verify(after=3)).fault or offset < 32


def test_rewritten_event_breaks_the_link_to_the_next(store):
    previous, row = (store.rows.get(Table.EVENTS, u64(number)) for number in (1, 2))
    body = row[32:].replace(b"k", b"j")
    forged = event_hash(previous[:32], body) + body
    store.rows.write([(Table.EVENTS, u64(2), forged)], [])
    with store.view() as view:
        report = final_report(view.verify())
        # Commit 2 fails because its value is missing. Starting after it exposes the broken link.
        assert (report.bad_commit_ts, report.through) == (2, 1)
        assert final_report(view.verify(after=2)).bad_commit_ts == 3
        assert agent_report(view, "a").bad_commit_ts == 3


def test_missing_event_is_reported(store):
    store.rows.write([], [(Table.EVENTS, u64(2))])
    with store.view() as view:
        assert final_report(view.verify()).fault == "the event of commit_ts 2 is missing"
        report = agent_report(view, "a")
        assert (report.bad_commit_ts, report.through) == (2, 1)
        assert "commit_ts 2 is not in the database" in report.fault
        assert "commit_ts 2 is not in the database" in final_report(view.verify(after=2)).fault
    store.rows.write([], [(Table.EVENTS, u64(number)) for number in (3, 4, 5)])
    with store.view() as view:
        assert final_report(view.verify()).bad_commit_ts == 2
        assert "ends before commit_ts 5" in final_report(view.verify()).fault


def test_altered_or_missing_value_is_reported(store):
    key = record_key(latest_key("default", "b", "k"), 3, 2)
    row = store.rows.get(Table.RECORDS, key)
    store.rows.write([(Table.RECORDS, key, row[:-1] + b"4")], [])
    with store.view() as view:
        report = final_report(view.verify())
        text = "the value of version 2 of key 'k' has the wrong hash"
        assert (report.bad_commit_ts, report.fault) == (3, text)
        assert not agent_report(view, "a").fault
        assert agent_report(view, "b").bad_commit_ts == 3
    store.rows.write([], [(Table.RECORDS, key)])
    with store.view() as view:
        assert "version 2 of key 'k' is not in the database" in final_report(view.verify()).fault


def test_values_are_checked_in_an_incremental_verification(store):
    key = record_key(latest_key("default", "b", "k"), 3, 2)
    row = store.rows.get(Table.RECORDS, key)
    store.rows.write([(Table.RECORDS, key, row[:-1] + b"4")], [])
    with store.view() as view:
        assert final_report(view.verify(after=2)).bad_commit_ts == 3
        assert not final_report(view.verify(after=3)).fault


@pytest.mark.parametrize("offset", [0, 8])
def test_record_with_wrong_kind_or_time_is_reported(store, offset):
    key = record_key(latest_key("default", "b", "k"), 3, 2)
    row = store.rows.get(Table.RECORDS, key)
    corrupt_row = row[:offset] + bytes([row[offset] ^ 1]) + row[offset + 1 :]
    store.rows.write([(Table.RECORDS, key, corrupt_row)], [])
    with store.view() as view:
        report = final_report(view.verify())
        text = "version 2 of key 'k' has a different kind or timestamp than its event"
        assert (report.bad_commit_ts, report.fault) == (3, text)
        assert agent_report(view, "b").bad_commit_ts == 3


def test_missing_tombstone_is_reported(store):
    """Without its tombstone, the deleted value would reappear in historical reads."""
    store.rows.write([], [(Table.RECORDS, record_key(latest_key("default", "f", "k"), 5, 2))])
    with store.view() as view:
        report = final_report(view.verify())
        assert (report.bad_commit_ts, report.through) == (5, 4)
        assert "version 2 of key 'k' is not in the database" in report.fault


def test_swapped_values_are_detected(store):
    keys = [
        record_key(latest_key("default", name, "k"), at, 1) for name, at in (("a", 1), ("b", 2))
    ]
    first, other = [store.rows.get(Table.RECORDS, key) for key in keys]
    assert first != other
    store.rows.write([(Table.RECORDS, keys[0], other), (Table.RECORDS, keys[1], first)], [])
    with store.view() as view:
        report = final_report(view.verify())
        assert "the value of version 1 of key 'k'" in report.fault
        assert report.bad_commit_ts == 1


def test_a_record_without_an_event_is_detected(store):
    row = store.rows.get(Table.RECORDS, record_key(latest_key("default", "b", "k"), 3, 2))
    for commit_ts, agent in ((4, "a"), (2, "z")):
        stray = record_key(latest_key("default", agent, "k"), commit_ts, 3)
        store.rows.write([(Table.RECORDS, stray, row)], [])
    with store.view() as view:
        report = final_report(view.verify())
        assert (report.bad_commit_ts, report.events) == (2, 5)
        assert report.fault == "there is a version 3 without an event"
        assert agent_report(view, "a").bad_commit_ts == 4
        assert not agent_report(view, "b").fault
        # The stray record is after the fork point, so the fork does not inherit it.
        assert not agent_report(view, "f").fault


@pytest.mark.parametrize("event", [None, b"\x00" * 40], ids=["lost", "corrupt"])
def test_a_stray_record_is_found_when_the_event_it_names_cannot_be_read(store, event):
    row = store.rows.get(Table.RECORDS, record_key(latest_key("default", "a", "k"), 3, 2))
    stray = record_key(latest_key("default", "a", "k"), 5, 3)
    store.rows.write([(Table.RECORDS, stray, row)], [(Table.EVENTS, u64(5))])
    if event is not None:
        store.rows.write([(Table.EVENTS, u64(5), event)], [])
    with store.view() as view:
        report = agent_report(view, "a")
        assert report.bad_commit_ts == 5
        assert report.fault == "there is a version 3 without an event"


def test_stray_record_does_not_hide_an_altered_value(store):
    key = record_key(latest_key("default", "b", "k"), 3, 2)
    row = store.rows.get(Table.RECORDS, key)
    stray = record_key(latest_key("default", "a", "k"), 1, 3)
    store.rows.write([(Table.RECORDS, stray, row), (Table.RECORDS, key, row[:-1] + b"4")], [])
    with store.view() as view:
        assert "the value of version 2 of key 'k'" in final_report(view.verify()).fault


def test_head_with_the_wrong_hash_is_reported(store):
    with store.view() as view:
        view.chain_head = bytes(32)
        report = final_report(view.verify())
        assert (report.bad_commit_ts, "head of the chain" in report.fault) == (5, True)


def test_a_fork_is_checked_with_what_it_inherits(store):
    key = record_key(latest_key("default", "a", "k"), 1, 1)
    row = store.rows.get(Table.RECORDS, key)
    store.rows.write([(Table.RECORDS, key, row[:-1] + b"4")], [])
    with store.view() as view:
        assert agent_report(view, "f").bad_commit_ts == 1


def test_a_missing_event_of_an_agent_is_reported(store):
    store.rows.write([(Table.AGENT_EVENTS, agent_key("default", "q") + u64(4), b"")], [])
    store.rows.write([], [(Table.EVENTS, u64(4))])
    with store.view() as view:
        assert agent_report(view, "q").bad_commit_ts == 4


def test_verification_reports_progress(store, monkeypatch):
    monkeypatch.setattr(table_rows, "YIELD_AFTER_ROWS", 1)
    monkeypatch.setattr(verification, "_PROGRESS_YIELDS", 2)
    with store.view() as view:
        rows = list(view.verify())
        progress = [
            None if row is None else (row.events, row.through, row.finished) for row in rows
        ]
        # Five events, then the records of six operations, then the other tables.
        event_progress = [None, (2, 2, False), None, (4, 4, False), None]
        assert progress[:5] == event_progress
        assert progress[5:] == [(5, 5, False), None] * 3 + [None] * 11 + [(5, 5, True)]
        assert [row.records for row in rows if row] == [0, 0, 1, 3, 5, 6]
        agent_rows = list(view.verify(namespace="default", agent_id="a"))
        assert [row is None for row in agent_rows] == [True, False] * 2 + [True, True, False]


def test_large_values_cause_yields_like_many_rows(store, monkeypatch):
    monkeypatch.setattr(table_rows, "YIELD_AFTER_BYTES", 1)
    with store.view() as view:
        assert list(view.verify()).count(None) == 5 + 6


@pytest.fixture
def populated_store():
    """An in-memory store with every kind of row."""
    store, writer = InMemory(None), Writer()
    store.commit(writer.submit(write("k", b'{"x":1}'), write("j", b"1", agent="b")))
    store.commit(
        writer.submit(
            write("k", b"\x00\xff", kind=Kind.BYTES), write("empty", b"", kind=Kind.BYTES)
        )
    )
    store.commit(
        writer.submit(system_operation(Label("here", 2))),
        writer.submit(system_operation(Fork("a", 1), agent="f")),
    )
    store.commit(
        writer.submit(delete("k"), write("k", b"2", agent="f"), write("k", b"2", agent="f"))
    )
    store.commit(writer.submit(system_operation(Cursor("c", 3, "a"), agent=system_records.CURSORS)))
    store.commit(writer.submit(write("k", b"3", namespace="other")), at_us=START_US + 5)
    return store


def test_every_changed_byte_and_every_lost_row_is_detected(populated_store):
    store = populated_store
    with store.view() as view:
        assert not final_report(view.verify()).fault
    for table in (Table.EVENTS, Table.RECORDS):
        for key, row in list(store.rows.tables[table].items()):
            for offset in range(len(row)):
                corrupt_row = row[:offset] + bytes([row[offset] ^ 4]) + row[offset + 1 :]
                store.rows.write([(table, key, corrupt_row)], [])
                with store.view() as view:
                    assert final_report(view.verify()).fault, (table, key, offset)
            store.rows.write([], [(table, key)])
            with store.view() as view:
                assert final_report(view.verify()).fault, (table, key)
            store.rows.write([(table, key, row)], [])
    with store.view() as view:
        assert not final_report(view.verify()).fault


def test_every_misplaced_row_is_detected(populated_store):
    store = populated_store
    records = dict(store.rows.tables[Table.RECORDS])
    for key, row in records.items():
        for other, other_row in records.items():
            if row != other_row:
                store.rows.write([(Table.RECORDS, other, row), (Table.RECORDS, key, other_row)], [])
                with store.view() as view:
                    assert final_report(view.verify()).fault, (key, other)
                store.rows.write([(Table.RECORDS, key, row), (Table.RECORDS, other, other_row)], [])
