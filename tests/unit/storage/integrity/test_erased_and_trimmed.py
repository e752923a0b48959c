"""History verifies after erasure, trimming and removal, and tampering is still detected."""

from contextlib import closing
from itertools import permutations

import pytest
from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    CompactedRange,
    TrimWatermark,
    compacted_range_at,
    encode_compacted_range,
    encode_watermark,
    sweep_of,
    trimmed_record,
)
from statehouse_server.core.codec import HASH_BYTES
from statehouse_server.core.keys import Table, agent_key, latest_key, record_key, u64
from statehouse_server.core.model import Committed, Kind
from statehouse_server.core.system_records import RULES as RULES_AGENT
from statehouse_server.core.system_records import Erasure, Fork, Removal, Rule
from statehouse_server.storage.integrity.verification import Verification

from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import START_US, Writer, entry_body, system_operation, write

# The key prefix of the retention rule records.
RULES = agent_key("default", RULES_AGENT)
DAY_US = 24 * 60 * 60 * 1_000_000


class History:
    """Operator actions on one store, a day apart."""

    def __init__(self, store):
        self.store = store
        self.writer = Writer()
        self.now_us = START_US

    def commit(self, *operations):
        self.now_us += DAY_US
        (result,) = self.store.commit(self.writer.submit(*operations), at_us=self.now_us)
        assert isinstance(result, Committed), result

    def erase(self, **scope):
        self.commit(system_operation(Erasure(**scope)))
        while self.store.store.head.erasures:
            self.store.apply(entry_body(at_us=self.now_us, erases=True))

    def trim(self):
        self.commit(system_operation(Rule("", "", versions=1)))
        self.commit(write("now", agent="other"))
        for _ in range(2):
            self.store.apply(entry_body(at_us=self.now_us, trims=True))
            while sweep_of(self.store.rows).through:
                self.store.apply(entry_body(at_us=self.now_us, trims=True))

    def remove(self):
        self.commit(system_operation(Removal()))

    def reuse_name(self):
        self.commit(write("k", b'"new"'), write("other", b'"new"'))

    def faults(self):
        """The errors from `verify`, overall and per agent, and from verified reads."""
        problems = []
        with self.store.view() as view:
            for agent in (None, "a", "f", "other"):
                scope = {} if agent is None else {"namespace": "default", "agent_id": agent}
                problems += [row.fault for row in view.verify(**scope) if row and row.fault]
        for agent in ("a", "f"):
            with self.store.view() as view:
                list(view.verify_agent("default", agent, (), 0, b""))
                list(view.scan("default", agent))
        return problems


@pytest.fixture
def history(tmp_path):
    """Two agents, of which one is a fork; keys with one version and with several."""
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        history.commit(write("k", b"1"), write("once", b"1"))
        history.commit(write("k", b"2"))
        history.commit(write("k", b"3"), write("l", b"3"))
        history.commit(system_operation(Fork("a", 3), agent="f"))
        history.commit(write("k", b"5", agent="f"), write("l", b"5"))
        yield history


STEPS = ("erase", "trim", "remove")


@pytest.mark.parametrize("order", list(permutations(STEPS)), ids="-".join)
def test_history_verifies_after_each_step(history, order):
    for step in order:
        getattr(history, step)()
        assert history.faults() == [], step
    history.reuse_name()
    assert history.faults() == []
    history.trim()
    assert history.faults() == []
    history.erase()
    assert history.faults() == []


def test_history_verifies_with_erasures_around_a_removal(history):
    history.erase(key="k")
    history.remove()
    history.erase(key="l")
    assert history.faults() == []


def test_verification_stays_on_the_fast_path_during_trimming(history, monkeypatch):
    """The slow record-by-record check runs only if the event and record checksums differ."""
    monkeypatch.setattr("statehouse_server.storage.table_rows.YIELD_AFTER_ROWS", 1)
    lookups = []
    monkeypatch.setattr(Verification, "_check_record", lambda *args: lookups.append(args) or 0)
    with history.store.view() as view:
        checks = view.verify()
        rows = [next(checks), next(checks)]
        history.trim()
        last = [row for row in [*rows, *checks] if row][-1]
    assert last.finished
    assert not last.fault
    assert history.store.store.head.trimmed > 1
    assert lookups == []


@pytest.mark.parametrize("parent", ["a", "f", "p"])
def test_history_verifies_when_a_removed_name_is_reused_for_a_fork(history, parent):
    """Includes forks of itself and of its own fork, and commits that wrote to several agents."""
    history.commit(write("k", b"6"), write("k", b"6", agent="f"), write("k", b"6", agent="p"))
    history.commit(write("k", b"7"), write("k", b"7", agent="f"))
    history.remove()
    history.commit(system_operation(Fork(parent, 6)))
    assert history.faults() == []
    history.commit(write("k", b"10"), write("k", b"10", agent="f"))
    assert history.faults() == []
    with history.store.view() as view:
        commit_timestamps = [event.commit_ts for event in view.events("default", "a") if event]
        assert (
            commit_timestamps
            == {"a": [1, 2, 3, 5, 6, 9, 10], "f": [1, 2, 3, 4, 5, 6, 9, 10], "p": [6, 9, 10]}[
                parent
            ]
        )
        commits = [row.record.commit_ts for row in view.versions("default", "a", "k")]
        assert commits == {"a": [1, 2, 3, 6, 10], "f": [1, 2, 3, 5, 6, 10], "p": [6, 10]}[parent]


@pytest.mark.parametrize("with_digest", [True, False])
def test_current_value_cannot_pass_as_trimmed(history, with_digest):
    history.trim()
    key = record_key(latest_key("default", "a", "k"), 3, 3)
    row = trimmed_record(history.store.rows.get(Table.RECORDS, key), with_digest=with_digest)
    history.store.rows.write([(Table.RECORDS, key, row)], [])
    with history.store.view() as view:
        assert any(row.fault for row in view.verify() if row)


@pytest.mark.parametrize("with_digest", [True, False])
def test_value_without_a_rule_cannot_pass_as_trimmed(history, with_digest):
    """The rule covers agent `ab`, so it must not excuse a missing value of agent `a`."""
    history.commit(write("k", b"1", agent="ab"))
    history.commit(write("k", b"2", agent="ab"))
    history.commit(system_operation(Rule("ab", "", versions=1)))
    history.commit(write("now", agent="other"))
    for _ in range(2):
        history.store.apply(entry_body(at_us=history.now_us, trims=True))
    assert history.faults() == []
    rows, row_key = history.store.rows, u64(2)
    key = record_key(latest_key("default", "a", "k"), 2, 2)
    record = trimmed_record(rows.get(Table.RECORDS, key), with_digest=with_digest)
    forged = [(Table.RECORDS, key, record)]
    if not with_digest:
        event = codec.decode_event(rows.get(Table.EVENTS, row_key))
        row_hash, previous = (rows.get(Table.EVENTS, u64(ts))[:HASH_BYTES] for ts in (2, 1))
        compacted = encode_compacted_range(
            CompactedRange(row_hash, 2, 2, event.committed_at_us, previous)
        )
        forged.append((Table.EVENTS, row_key, compacted))
    rows.write(forged, [])
    with history.store.view() as view:
        assert any(row.fault for row in view.verify() if row)


def test_forged_rule_does_not_mask_missing_values(history):
    """Also when verifying one agent whose events are not adjacent to the forged one."""
    for _ in range(3):
        history.commit(write("k", agent="other"))
    forger, writer = InMemory(None), Writer()
    for operation in (*[write("k")] * 6, system_operation(Rule("a", "", versions=1))):
        forger.commit(writer.submit(operation))
    key = record_key(latest_key("default", "a", "k"), 2, 2)
    record = trimmed_record(history.store.rows.get(Table.RECORDS, key), with_digest=True)
    rules = [(Table.RECORDS, *row) for row in forger.rows.forward(Table.RECORDS, RULES, RULES)]
    event = Table.EVENTS, u64(7), forger.rows.get(Table.EVENTS, u64(7))
    history.store.rows.write([event, (Table.RECORDS, key, record), *rules], [])
    with history.store.view() as view:
        assert any(row.fault for row in view.verify(0, "default", "a") if row)


def test_missing_event_is_reported_if_no_rule_ever_existed(history):
    rows, row_key = history.store.rows, u64(2)
    event = codec.decode_event(rows.get(Table.EVENTS, row_key))
    row_hash, previous = (rows.get(Table.EVENTS, u64(ts))[:HASH_BYTES] for ts in (2, 1))
    compacted = encode_compacted_range(
        CompactedRange(row_hash, 2, 2, event.committed_at_us, previous)
    )
    record = record_key(latest_key("default", "a", "k"), 2, 2)
    watermark = encode_watermark(TrimWatermark(2, 3))
    rows.write(
        [(Table.EVENTS, row_key, compacted), (Table.TRIMMED, EVERYTHING, watermark)],
        [(Table.RECORDS, record), (Table.AGENT_EVENTS, agent_key("default", "a") + row_key)],
    )
    with history.store.view() as view:
        (fault,) = [row.fault for row in view.verify() if row and row.fault]
    assert fault == "events are missing, and no retention rule was ever set"


def test_erasure_does_not_mask_a_forged_delete_outside_its_scope(history):
    history.erase(before=3)
    key, at_us = latest_key("default", "a", "k"), history.now_us
    deleted = codec.encode_record_header(Kind.TOMBSTONE.value, at_us)
    latest = codec.encode_latest(4, 6, Kind.TOMBSTONE.value, at_us)
    forged = [(Table.RECORDS, record_key(key, 6, 4), deleted), (Table.LATEST, key, latest)]
    assert history.faults() == []
    history.store.rows.write(forged, [(Table.LIVE, key)])
    with history.store.view() as view:
        assert any(row.fault for row in view.verify() if row)


@pytest.fixture
def beside_a_range(history):
    """Commit 6 is trimmed. 7 replaces it, and 5 wrote the current value of l."""
    for value in (b"1", b"2"):
        history.commit(write("k", value, agent="chat"))
    history.trim()
    assert history.faults() == []
    return history.store


@pytest.mark.parametrize(("name", "version"), [("l", 3), ("k", 4)])
def test_a_marker_cannot_replace_a_current_value(beside_a_range, name, version):
    key = latest_key("default", "a", name)
    marker = codec.encode_record_header(Kind.JSON | codec.TRIMMED, START_US)
    latest = codec.encode_latest(version, 6, codec.TRIMMED, START_US)
    forged = [(Table.RECORDS, record_key(key, 6, version), marker), (Table.LATEST, key, latest)]
    beside_a_range.rows.write(forged, [])
    with beside_a_range.view() as view:
        assert any(row.fault for row in view.verify() if row)


def test_a_trimmed_range_cannot_be_later_than_the_next_event(beside_a_range):
    """A read at a time could otherwise stop at the range, and miss that event."""
    compacted = compacted_range_at(beside_a_range.rows, 6)._replace(committed_at_us=2**60)
    beside_a_range.rows.write([(Table.EVENTS, u64(6), encode_compacted_range(compacted))], [])
    with beside_a_range.view() as view:
        (fault,) = [row.fault for row in view.verify() if row and row.fault]
    assert "its time is before" in fault
