"""Op ids (idempotency keys) are unique, consecutive, and acknowledged only after all retries."""

import random
import threading

from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.session.ids import CLIENT_ID_BYTES, OpIds


def started_op_ids(at=5):
    op_ids = OpIds()
    assert op_ids.open() is None
    op_ids.begin(at)
    return op_ids


def test_sequences_count_from_one_under_one_client_id():
    op_ids = started_op_ids()
    ops = [op_ids.open() for _ in range(3)]
    assert [op.sequence for op in ops] == [1, 2, 3]
    assert {op.identity.client_id for op in ops} == {ops[0].identity.client_id}
    assert len(ops[0].identity.client_id) == CLIENT_ID_BYTES
    assert ops[0].identity.born_at == 5


def test_second_begin_changes_nothing():
    op_ids = started_op_ids(5)
    op_ids.begin(9)
    assert op_ids.open().identity.born_at == 5


@given(st.lists(st.integers(0, 9)))
def test_acknowledges_exactly_the_sequences_below_the_lowest_open_one(close_order):
    op_ids = started_op_ids()
    ops = [op_ids.open() for _ in range(10)]
    still_open = set(range(1, 11))
    for index in close_order:
        op_ids.close(ops[index])
        still_open.discard(ops[index].sequence)
        expected = min(still_open, default=11) - 1
        assert op_ids.acknowledged_through(ops[0]) == expected


def test_a_dropped_op_is_closed_with_the_next_call():
    op_ids = started_op_ids()
    first, second = op_ids.open(), op_ids.open()
    op_ids.close(first)
    assert op_ids.acknowledged_through(second) == 1


def test_expired_identity_is_replaced_once():
    op_ids = started_op_ids()
    old_op = op_ids.open()
    op_ids.renew(old_op.identity)
    assert op_ids.open() is None
    op_ids.begin(7)
    new_op = op_ids.open()
    assert new_op.identity.client_id != old_op.identity.client_id
    op_ids.renew(old_op.identity)
    assert op_ids.open().identity is new_op.identity
    op_ids.close(old_op)
    assert op_ids.acknowledged_through(new_op) == 0


def test_threads_never_share_a_sequence_nor_acknowledge_an_open_one():
    op_ids = started_op_ids()
    sequences, violations = [], []

    def work(seed):
        rng = random.Random(seed)
        for _ in range(200):
            ops = [op_ids.open() for _ in range(rng.randint(1, 4))]
            sequences.extend(op.sequence for op in ops)
            lowest = min(op.sequence for op in ops)
            if op_ids.acknowledged_through(ops[0]) >= lowest:
                violations.append(lowest)
            rng.shuffle(ops)
            for op in ops:
                op_ids.close(op)

    threads = [threading.Thread(target=work, args=(seed,)) for seed in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not violations
    assert sorted(sequences) == list(range(1, len(sequences) + 1))
    assert op_ids.acknowledged_through(op_ids.open()) == len(sequences)
