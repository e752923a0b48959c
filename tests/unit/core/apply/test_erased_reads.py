"""The leader foresees only conflicts that applying the same submission would also report."""

import pytest
from statehouse_server.core import codec
from statehouse_server.core.apply.idempotency import key_digest
from statehouse_server.core.model import Committed, Expectation, IdempotencyKey
from statehouse_server.core.system_records import Erasure

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    Writer,
    entry_body,
    expect,
    submission,
    system_operation,
    transaction,
    write,
)

KEY = IdempotencyKey(key_digest("default", "request"), is_limited=False)


@pytest.fixture
def store():
    store = MemoryStore()
    store.apply(entry_body(Writer(9).submit(write("parent"), write("parent", agent="other"))))
    return store


def child(client=1, agent="a", **options):
    read = expect("parent", Expectation.UNCHANGED_SINCE, 1, agent=agent)
    txn = transaction(write("child"), client=client, sequence=1, preconditions=[read])
    return submission(txn, **options)


def erase(store):
    store.apply(entry_body(Writer(8).submit(system_operation(Erasure()))))
    store.apply(entry_body(erases=True))


def foresee(store, encoded):
    decoded = codec.decode_submission(encoded)
    return store.view().foreseen_conflict(decoded, codec.decode_transaction(decoded.transaction))


def apply(store, encoded):
    return store.apply(entry_body(encoded))[0][0]


def test_a_read_from_before_an_erasure_is_rejected_as_by_the_log(store):
    assert foresee(store, child()) is None
    erase(store)
    assert foresee(store, child()) == apply(store, child())


def test_a_conflict_with_an_agent_that_was_not_erased_is_left_to_the_log(store):
    apply(store, Writer(7).submit(write("parent", agent="other")))
    erase(store)
    assert foresee(store, child(agent="other")) is None


@pytest.mark.parametrize("client", [1, 2], ids=["op id", "idempotency key"])
def test_the_repeat_of_a_commit_is_never_told_that_it_wrote_nothing(store, client):
    key = KEY if client == 2 else None
    assert isinstance(apply(store, child(idempotency_key=key)), Committed)
    erase(store)
    repeat = child(client, idempotency_key=key)
    assert foresee(store, repeat) is None
    assert isinstance(apply(store, repeat), Committed)
