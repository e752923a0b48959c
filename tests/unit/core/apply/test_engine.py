"""How a log entry changes the state: versions, events, conflicts and timestamps."""

import gc

import pytest
from statehouse_server.core import codec
from statehouse_server.core.apply.engine import Engine
from statehouse_server.core.apply.preconditions import conflict_of
from statehouse_server.core.codec import Head
from statehouse_server.core.errors import InvariantViolation, Reason
from statehouse_server.core.keys import Table, latest_key
from statehouse_server.core.model import (
    Committed,
    Conflict,
    Expectation,
    Kind,
    Metadata,
    Operation,
    Precondition,
    Rejected,
    Submission,
)

from tests.helpers.chain import check_chain
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    delete,
    entry_body,
    expect,
    submission,
    transaction,
    version_is,
    write,
)


def apply(store, *submissions, at_us=START_US):
    return store.apply(entry_body(*submissions, at_us=at_us))[0]


def test_commits_and_versions_start_at_one(store, writer):
    first, second = apply(
        store, writer.submit(write("k"), write("other")), writer.submit(write("k"))
    )
    assert first == Committed(1, START_US, (1, 1))
    assert second == Committed(2, START_US, (2,))


def test_apply_creates_no_reference_cycles(store, writer):
    apply(store, writer.submit(write("k")))
    gc.collect()
    gc.disable()
    try:
        apply(store, writer.submit(write("k"), write("new")))
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_versions_continue_in_later_log_entries(store, writer):
    apply(store, writer.submit(write("k")))
    assert apply(store, writer.submit(write("k")))[0].versions == (2,)


def test_last_of_two_writes_to_a_key_in_one_transaction_wins(store, writer):
    (result,) = apply(store, writer.submit(write("k", b"1"), write("k", b"2"), delete("k")))
    assert result.versions == (1, 2, 3)
    view = store.view()
    assert view.get("default", "a", "k").kind == Kind.TOMBSTONE
    assert view.get_version("default", "a", "k", 2).value == b"2"
    assert {view.get_version("default", "a", "k", n).commit_ts for n in (1, 2, 3)} == {1}


def test_deleting_an_unwritten_key_creates_version_one(store, writer):
    (result,) = apply(store, writer.submit(delete("k")))
    assert result.versions == (1,)
    assert store.view().get("default", "a", "k").kind == Kind.TOMBSTONE


def test_versions_survive_deletes(store, writer):
    apply(store, writer.submit(write("k")), writer.submit(delete("k")), writer.submit(write("k")))
    assert store.view().get("default", "a", "k").version == 3


def test_empty_transaction_creates_an_event(store, writer):
    assert apply(store, writer.submit()) == [Committed(1, START_US, ())]
    (event,) = store.view().events()
    assert event.operations == ()


def test_event_contains_the_whole_transaction(store):
    metadata = Metadata("me", "why", "run", "call", (1,), (("a", "b"),))
    precondition = version_is("k", 0)
    txn = transaction(
        write("k", b"7"), sequence=9, preconditions=[precondition], metadata=metadata, txn_id="name"
    )
    apply(store, Writer(2).submit(), submission(txn))
    body = codec.decode_event(store.rows.get(Table.EVENTS, (2).to_bytes(8, "big")))
    assert (body.txn_id, body.client_id, body.sequence) == ("name", txn.client_id, 9)
    without_note = Metadata("", "", "run", "call", (1,))
    assert (body.metadata, body.preconditions) == (without_note, (precondition,))
    _, event = store.view().events()
    assert (event.txn_id, event.metadata, event.operations[0].value) == ("name", metadata, b"7")


def test_commit_time_never_decreases(store, writer):
    times = [
        apply(store, writer.submit(), at_us=at_us)[0].committed_at_us
        for at_us in (START_US, START_US - 1000, START_US + 5, 0)
    ]
    assert times == [START_US, START_US, START_US + 5, START_US + 5]


def test_a_value_is_stored_once(store, writer):
    apply(store, writer.submit(write("k", b'"needle"')))
    tables = [
        table
        for table, rows in store.rows.tables.items()
        for row in rows.values()
        if b"needle" in row
    ]
    assert tables == [Table.RECORDS]


class TestPreconditions:
    def test_a_conflict_writes_nothing_and_uses_no_commit_ts(self, store, writer):
        apply(store, writer.submit(write("k")))
        (result,) = apply(
            store, writer.submit(write("k"), write("j"), preconditions=[version_is("k", 0)])
        )
        assert result.reason == Reason.CONFLICT
        assert result.conflicts[0].actual_version == 1
        assert store.head.commit_ts == 1
        assert store.view().get("default", "a", "j") is None

    def test_every_failing_precondition_is_reported(self, store, writer):
        apply(store, writer.submit(write("k")))
        preconditions = [version_is("k", 5), version_is("x", 0), expect("k", Expectation.ABSENT)]
        (result,) = apply(store, writer.submit(preconditions=preconditions))
        assert [conflict.precondition for conflict in result.conflicts] == [
            preconditions[0],
            preconditions[2],
        ]
        assert "and 1 more" in result.message

    def test_all_are_checked_before_any_operation(self, store, writer):
        (result,) = apply(
            store, writer.submit(write("k"), write("k"), preconditions=[version_is("k", 0)])
        )
        assert result.versions == (1, 2)

    def test_preconditions_see_earlier_commits_of_the_same_log_entry(self, store, writer):
        results = apply(
            store,
            writer.submit(write("k"), preconditions=[version_is("k", 0)]),
            writer.submit(write("k"), preconditions=[version_is("k", 0)]),
        )
        assert isinstance(results[0], Committed)
        assert results[1].reason == Reason.CONFLICT


class TestContentNeverStopsTheNode:
    """Invalid or unusual client input never stops the node."""

    @pytest.mark.parametrize(
        "garbage",
        [
            b"",
            b"\xff",
            b"\x93\x00\x00\xc4\x01\xff",
            codec.encode_submission(Submission(0, 0, b"garbage")),
            submission(transaction(sequence=0)),
            submission(transaction(sequence=2**64 - 1)),
            submission(transaction(Operation("n", "a", "k", 3, b""), sequence=1)),
            submission(transaction(Operation("n", "a", "k", -1, b""), sequence=1)),
            submission(transaction(sequence=1, preconditions=[Precondition("n", "a", "k", 9, 0)])),
            submission(transaction(sequence=1), acknowledged=1),
            codec.encode_submission(
                Submission(0, 0, codec.encode_transaction(transaction(sequence=1)) + b"\x00")
            ),
        ],
    )
    def test_invalid_submission_is_rejected_and_changes_nothing(self, store, garbage):
        apply(store)
        before = store.head
        (result,) = apply(store, garbage)
        assert isinstance(result, Rejected)
        assert result.reason == Reason.INVALID_ARGUMENT
        assert store.head == before
        assert store.count(Table.SESSIONS) == store.count(Table.RESULTS) == 0

    def test_rest_of_the_log_entry_still_commits(self, store, writer):
        results = apply(store, writer.submit(write("k")), b"garbage", writer.submit(write("k")))
        assert [isinstance(result, Committed) for result in results] == [True, False, True]
        assert store.head.commit_ts == 2

    def test_unusual_names_are_accepted(self, store, writer):
        apply(store, writer.submit(write("", agent="", namespace=""), write("a\x00b")))
        assert store.view().get("", "", "").version == 1
        assert list(store.view().keys("default", "a")) == ["a\x00b"]


class TestContradictionsStopTheNode:
    """Inconsistent stored data is an invariant violation, which stops the node."""

    def test_key_written_by_a_future_commit(self, store, writer):
        key = latest_key("default", "a", "k")
        store.rows.write([(Table.LATEST, key, codec.encode_latest(1, 5, 1, 0))], [])
        with pytest.raises(InvariantViolation, match="only 0 are committed"):
            apply(store, writer.submit(write("k")))

    def test_a_stored_result_without_a_session(self, store, writer):
        apply(store, writer.submit(write("k")), Writer(2).submit(write("k")))
        store.rows.write([], [(Table.SESSIONS, bytes(15) + b"\x01")])
        apply(store, Writer(3).submit(write("k")))
        with pytest.raises(InvariantViolation, match="no session"):
            apply(store, Writer(4).submit(write("k")), at_us=START_US * 2)


def test_batching_does_not_affect_the_rows():
    writers = [Writer(1), Writer(2)]
    entries = [
        entry_body(
            *[writers[n % 2].submit(write(f"k{n % 3}"), acknowledged=max(0, n // 4)) for _ in "ab"],
            at_us=START_US + n * 600_000_000,
        )
        for n in range(30)
    ]
    batched, unbatched = MemoryStore(), MemoryStore()
    results = batched.apply(*entries)
    assert results == [unbatched.apply(entry)[0] for entry in entries]
    assert batched.head == unbatched.head
    assert batched.rows.tables == unbatched.rows.tables


def test_chain_verifies_and_breaks_on_any_change(store, writer):
    apply(store, writer.submit(write("k", b"1")), writer.submit(write("k", b"2")))
    check_chain(store.view())
    for table in (Table.EVENTS, Table.RECORDS):
        for key, row in list(store.rows.tables[table].items()):
            store.rows.tables[table][key] = row[:-1] + bytes([row[-1] ^ 1])
            with pytest.raises(Exception, match=r"commit_ts|malformed"):
                check_chain(store.view())
            store.rows.tables[table][key] = row
    check_chain(store.view())


def test_apply_does_not_write_to_the_view(store, writer):
    class EmptyView:
        def head(self):
            return Head()

        def get(self, table, key):
            return None

        def latest(self, key):
            return None

        def first(self, table, key):
            return None

    engine = Engine(EmptyView())
    assert engine.apply(entry_body(writer.submit(write("k"))), 1) == [Committed(1, START_US, (1,))]
    effects = engine.effects()
    assert effects.head.commit_ts == 1
    assert {table for table, _, _ in effects.puts} == {
        *(Table.EVENTS, Table.RECORDS, Table.LATEST, Table.LIVE, Table.AGENT_EVENTS),
        Table.TIMES,
        *(Table.RESULTS, Table.RESULT_EXPIRIES, Table.SESSIONS, Table.AGENTS, Table.NAMESPACES),
    }


# -- Each expectation, against a key that is unwritten, written or deleted


# A key's latest row starts with (version, commit_ts, kind).
NEVER, WRITTEN, DELETED = None, (3, 7, 1, 0), (4, 9, 0, 0)
VERSION, ABSENT, UNCHANGED = Expectation.VERSION, Expectation.ABSENT, Expectation.UNCHANGED_SINCE


@pytest.mark.parametrize(
    ("expectation", "number", "latest", "holds"),
    [
        (VERSION, 0, NEVER, True),
        (VERSION, 1, NEVER, False),
        (VERSION, 3, WRITTEN, True),
        (VERSION, 2, WRITTEN, False),
        (VERSION, 0, WRITTEN, False),
        (VERSION, 4, DELETED, True),
        (VERSION, 0, DELETED, False),
        (ABSENT, 0, NEVER, True),
        (ABSENT, 0, WRITTEN, False),
        (ABSENT, 0, DELETED, True),
        (UNCHANGED, 0, NEVER, True),
        (UNCHANGED, 7, WRITTEN, True),
        (UNCHANGED, 6, WRITTEN, False),
        (UNCHANGED, 8, DELETED, False),
        (UNCHANGED, 9, DELETED, True),
    ],
)
def test_precondition_holds_or_reports_the_actual_state(expectation, number, latest, holds):
    precondition = Precondition("n", "a", "k", expectation.value, number)
    conflict = conflict_of(precondition, latest)
    if holds:
        assert conflict is None
    else:
        version, commit_ts, kind, _ = latest or (0, 0, 0, 0)
        assert conflict == Conflict(precondition, version, commit_ts, kind != 0)
