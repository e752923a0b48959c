"""Exactly-once commits, even if attempts are lost, duplicated, delayed or reordered."""

from random import Random

import pytest
from msgspec import structs
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Metadata

from tests.helpers.chain import check_chain
from tests.helpers.failure_context import failure_context
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    client_id,
    delete,
    entry_body,
    submission,
    transaction,
    version_is,
    write,
)

WINDOW_US = limits.DEDUP_WINDOW_US


def send(store, txn, *, at_us=START_US, born_at=0, acknowledged=0):
    """Applies one attempt. `born_at` is the latest commit_ts when the client's session began."""
    encoded = submission(txn, born_at=born_at, acknowledged=acknowledged)
    return store.apply(entry_body(encoded, at_us=at_us))[0][0]


def make_txn(sequence, *operations, client=1, **options):
    return transaction(*(operations or [write("k")]), client=client, sequence=sequence, **options)


def advance_time(store, at_us):
    """Advances time with two commits of another client, more than a retry window apart."""
    send(store, make_txn(1, client=98), at_us=at_us, born_at=store.head.commit_ts)
    send(store, make_txn(1, client=99), at_us=at_us, born_at=store.head.commit_ts)


def test_retry_returns_the_original_result_and_changes_nothing(store):
    first = send(store, make_txn(1))
    rows = {table: dict(rows) for table, rows in store.rows.tables.items()}
    assert send(store, make_txn(1), at_us=START_US + 5) == first
    assert store.head.commit_ts == 1
    assert store.rows.tables == rows


def test_retry_in_the_same_log_entry_returns_the_original_result(store):
    results = store.apply(entry_body(submission(make_txn(1)), submission(make_txn(1))))[0]
    assert results[0] == results[1]
    assert store.head.commit_ts == 1


def test_reused_op_id_with_different_content_is_rejected(store):
    send(store, make_txn(1))
    result = send(store, make_txn(1, write("other")))
    assert (result.reason, result.earliest, result.conflicts) == (Reason.OP_ID_REUSED, 1, ())
    assert store.head.commit_ts == 1


def test_reused_op_id_reports_the_conflict_of_its_first_transaction(store):
    (conflict,) = send(store, make_txn(1, preconditions=[version_is("k", 2)])).conflicts
    result = send(store, make_txn(1))
    assert (result.reason, result.earliest) == (Reason.OP_ID_REUSED, 0)
    assert result.conflicts == (conflict,)
    assert store.head.commit_ts == 0


def test_a_conflict_stays_a_conflict(store):
    send(store, make_txn(1))
    conflicting = make_txn(2, preconditions=[version_is("k", 2)])
    assert send(store, conflicting).reason == Reason.CONFLICT
    send(store, make_txn(3))
    # The precondition would hold now, but the client already got a conflict.
    retry = send(store, conflicting)
    assert retry.reason == Reason.CONFLICT
    assert store.head.commit_ts == 2


def test_sequences_may_come_in_any_order(store):
    for sequence in (5, 2, 9, 1):
        assert isinstance(send(store, make_txn(sequence)), Committed)
    assert send(store, make_txn(2)).commit_ts == 2


def test_different_content_is_rejected_within_one_batch(store):
    same, other = make_txn(1), make_txn(1, write("other"))
    first, second, third = (
        store.apply(entry_body(submission(same), submission(other)), entry_body(submission(same)))[
            0
        ]
        + store.apply(entry_body(submission(other)))[0]
    )
    assert isinstance(first, Committed)
    assert second.reason == third.reason == Reason.OP_ID_REUSED


@pytest.mark.parametrize(
    "other",
    [
        make_txn(1, write("k", b"2")),
        make_txn(1, write("k"), write("k")),
        make_txn(1, write("k", agent="b")),
        make_txn(1, write("k", namespace="n")),
        make_txn(1, delete("k")),
        make_txn(1, preconditions=[version_is("k", 0)]),
        make_txn(1, metadata=Metadata(reason="another")),
        structs.replace(make_txn(1), txn_id="another"),
    ],
)
def test_transactions_that_differ_in_any_part_are_not_retries(store, other):
    send(store, make_txn(1))
    assert send(store, other).reason == Reason.OP_ID_REUSED
    assert store.head.commit_ts == 1


def test_stored_results_of_one_log_entry_share_a_row(store):
    store.apply(entry_body(*[submission(make_txn(number)) for number in (3, 1, 2)]))
    assert store.count(Table.RESULTS) == 1
    assert [send(store, make_txn(number)).commit_ts for number in (1, 2, 3)] == [2, 3, 1]


def test_stored_result_is_found_after_rows_that_lack_it(store):
    """A result is found even if sequence numbers arrived out of order, in several rows."""
    for sequences in ((9, 1), (5,), (7, 2), (3,)):
        store.apply(entry_body(*[submission(make_txn(number)) for number in sequences]))
    assert [send(store, make_txn(number)).commit_ts for number in (1, 2, 3, 5, 7, 9)] == [
        *(2, 5, 6, 3, 4, 1)
    ]
    assert isinstance(send(store, make_txn(4)), Committed)


class TestAcknowledged:
    def test_acknowledged_sequence_is_rejected(self, store):
        for sequence in (1, 2, 3):
            send(store, make_txn(sequence))
        send(store, make_txn(4), acknowledged=2)
        assert send(store, make_txn(2)).reason == Reason.OP_ID_EXPIRED
        assert send(store, make_txn(3)).commit_ts == 3
        assert store.head.commit_ts == 4

    def test_unseen_but_acknowledged_sequence_is_rejected(self, store):
        send(store, make_txn(9), acknowledged=8)
        assert send(store, make_txn(5)).reason == Reason.OP_ID_EXPIRED

    def test_acknowledgement_never_decreases(self, store):
        send(store, make_txn(9), acknowledged=8)
        send(store, make_txn(10), acknowledged=1)
        assert send(store, make_txn(5)).reason == Reason.OP_ID_EXPIRED

    def test_large_acknowledgement_jump_is_cheap(self, store):
        send(store, make_txn(1))
        assert isinstance(send(store, make_txn(2**62), acknowledged=2**62 - 1), Committed)
        assert store.count(Table.RESULTS) == 2


class TestExpiry:
    def test_retry_within_the_window_succeeds(self, store):
        first = send(store, make_txn(1))
        advance_time(store, START_US + WINDOW_US)
        assert send(store, make_txn(1), at_us=START_US + WINDOW_US) == first

    def test_retry_after_the_window_is_rejected(self, store):
        send(store, make_txn(1))
        advance_time(store, START_US + WINDOW_US + 1)
        result = send(store, make_txn(1), at_us=START_US + WINDOW_US + 1)
        assert result.reason == Reason.OP_ID_EXPIRED
        assert store.head.commit_ts == 3

    def test_active_client_keeps_its_session(self, store):
        send(store, make_txn(1))
        send(store, make_txn(2), at_us=START_US + WINDOW_US)
        advance_time(store, START_US + WINDOW_US + 1)
        assert store.rows.get(Table.SESSIONS, client_id(1)) is not None
        assert send(store, make_txn(1)).reason == Reason.OP_ID_EXPIRED
        assert send(store, make_txn(2)).commit_ts == 2
        assert isinstance(send(store, make_txn(3)), Committed)

    def test_idle_client_needs_a_new_session(self, store):
        send(store, make_txn(1))
        advance_time(store, START_US + WINDOW_US + 1)
        assert store.rows.get(Table.SESSIONS, client_id(1)) is None
        assert send(store, make_txn(2)).reason == Reason.OP_ID_EXPIRED
        retried = make_txn(1, client=7)
        assert isinstance(send(store, retried, born_at=store.head.commit_ts), Committed)

    def test_client_born_before_the_floor_is_rejected(self, store):
        send(store, make_txn(1))
        advance_time(store, START_US + WINDOW_US + 1)
        assert send(store, make_txn(1, client=7), born_at=1).reason == Reason.OP_ID_EXPIRED
        assert isinstance(send(store, make_txn(1, client=8), born_at=2), Committed)

    def test_conflict_of_an_expired_session_cannot_commit_later(self, store):
        """A log entry with only a conflict adds no commit, so its commit_ts equals `born_at`."""
        send(store, make_txn(1))
        conflicting = make_txn(1, client=2, preconditions=[version_is("k", 2)])
        assert send(store, conflicting, born_at=1).reason == Reason.CONFLICT
        send(store, make_txn(2), at_us=START_US + WINDOW_US + 1)
        advance_time(store, START_US + 3 * WINDOW_US)
        assert store.rows.get(Table.SESSIONS, client_id(2)) is None
        assert send(store, conflicting, born_at=1).reason == Reason.OP_ID_EXPIRED

    def test_a_new_client_is_never_locked_out(self, store):
        send(store, make_txn(1))
        for number in range(2, 40):
            at_us = START_US + number * 2 * WINDOW_US
            conflicting = make_txn(1, client=number, preconditions=[version_is("k", 9)])
            result = send(store, conflicting, at_us=at_us, born_at=store.head.commit_ts)
            assert result.reason == Reason.CONFLICT
        assert store.head.commit_ts == 1

    def test_log_entries_expire_in_bounded_steps_until_none_is_left(self, store):
        for number in range(1, 11):
            send(store, make_txn(1, client=number), born_at=store.head.commit_ts)
        later_us = START_US + WINDOW_US + 1
        send(store, make_txn(1, client=50), at_us=later_us, born_at=store.head.commit_ts)
        assert store.count(Table.RESULT_EXPIRIES) == 11 - limits.RESULT_EXPIRY_ENTRIES_MAX
        for number in (51, 52, 53):
            send(store, make_txn(1, client=number), at_us=later_us, born_at=store.head.commit_ts)
        assert store.count(Table.RESULT_EXPIRIES) == store.count(Table.RESULTS) == 4
        assert store.count(Table.SESSIONS) == 4


class Client:
    """Behaves like the SDK: counts sequences, acknowledges results, restarts when rejected."""

    def __init__(self, number, born_at):
        self.number, self.born_at = number, born_at
        self.sequence = 0
        self.open = {}  # sequence -> transaction, still without a result

    def begin(self, random):
        self.sequence += 1
        preconditions = [version_is("k", random.randrange(20))] if random.random() < 0.3 else []
        txn = make_txn(self.sequence, client=self.number, preconditions=preconditions)
        self.open[self.sequence] = structs.replace(txn, txn_id=f"{self.number}.{self.sequence}")

    def attempt(self, random):
        txn = self.open[random.choice(sorted(self.open))]
        return txn, self.born_at, min(self.open) - 1


@pytest.mark.extended
def test_no_op_id_is_decided_twice_under_network_and_clock_faults(monkeypatch):
    monkeypatch.setattr(limits, "DEDUP_WINDOW_US", 100)
    for seed in range(150):
        with failure_context(f"seed {seed}"):
            _decide_once(Random(seed))


def _decide_once(random):
    store, clients, clock_us = MemoryStore(), [], START_US
    in_flight, observed = [], {}
    for number in range(120):
        if random.random() < 0.1 or not clients:
            clients.append(Client(number, store.head.commit_ts))
        client = random.choice(clients[-3:])
        if random.random() < 0.6 or not client.open:
            client.begin(random)
        # Attempts are duplicated and kept; old ones may arrive at any later time.
        in_flight += [client.attempt(random)] * random.choice([1, 1, 2])
        clock_us += random.choice([0, 1, 10, 50, -20, 150])
        arriving = [random.choice(in_flight) for _ in range(random.randrange(4))]
        encoded = [submission(txn, born_at=b, acknowledged=a) for txn, b, a in arriving]
        results = store.apply(entry_body(*encoded, at_us=clock_us))[0]
        for (txn, _, _), result in zip(arriving, results, strict=True):
            _record_result(clients, observed, txn, result)
    txn_ids = [event.txn_id for event in store.view().events()]
    assert len(txn_ids) == len(set(txn_ids)), "a transaction was applied twice"
    assert sorted(txn_ids) == sorted(
        f"{number}.{sequence}"
        for (number, sequence), result in observed.items()
        if isinstance(result, Committed)
    ), "a result was wrong"
    check_chain(store.view())


def _record_result(clients, observed, txn, result):
    number = int.from_bytes(txn.client_id, "big")
    op_id = (number, txn.sequence)
    (client,) = [client for client in clients if client.number == number]
    if not isinstance(result, Committed) and result.reason == Reason.OP_ID_EXPIRED:
        observed.setdefault(op_id, "no result")
        return
    if observed.get(op_id) == "no result":
        # Rejected as too old before, so it must not be decided now.
        raise AssertionError(f"{op_id} was rejected as too old, and then decided")
    assert observed.setdefault(op_id, result) == result
    client.open.pop(txn.sequence, None)


def send_as(store, user, txn):
    entry = entry_body(submission(txn, user=user))
    return store.apply(entry)[0][0]


def test_client_id_belongs_to_its_first_user(store):
    first = send_as(store, "ada", make_txn(1))
    for sequence in (1, 2):
        assert send_as(store, "eve", make_txn(sequence)).reason == Reason.OP_ID_EXPIRED
    assert send_as(store, "ada", make_txn(1)) == first
    assert send_as(store, "ada", make_txn(2)).commit_ts == 2
