"""One user's expiry backlog is counted, and does not delay the values of another."""

import asyncio

from statehouse_server.core import codec, limits
from statehouse_server.core.keys import names
from statehouse_server.core.model import Submission
from statehouse_server.node.expiry_backlog import ExpiryBacklog

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, entry_body, submission, transaction, write

NOW_US = START_US + 10_000_000


def expire_next(backlog, store, previous_commit_s=0.0, now_us=NOW_US):
    """Expire one batch, and return its keys."""
    batch = asyncio.run(backlog.next_batch(store.view().timers, now_us, previous_commit_s))
    command = codec.encode_submission(Submission(0, 0, b"", expirations=tuple(batch)))
    store.apply(entry_body(command, at_us=now_us))
    return [names(expiration.key)[2] for expiration in batch]


def test_value_overtakes_the_backlog_of_another_user_which_still_drains(monkeypatch):
    monkeypatch.setattr(limits, "EXPIRATIONS_MAX", 100)
    monkeypatch.setattr(limits, "USER_EXPIRY_BACKLOG_MAX", 100)
    store, backlog = MemoryStore(), ExpiryBacklog()
    flood = transaction(*[write(f"e{n}", ttl_us=1_000_000) for n in range(300)], sequence=1)
    due, later = write("due", ttl_us=2_000_000), write("later", ttl_us=60_000_000)
    single = transaction(due, later, client=2, sequence=1)
    store.apply(entry_body(submission(flood, user="eve"), submission(single, user="ada")))
    assert "due" in expire_next(backlog, store)
    assert backlog.counts["eve"] > limits.USER_EXPIRY_BACKLOG_MAX
    assert backlog.counts["ada"] == 0
    while expire_next(backlog, store):
        pass
    assert not backlog.counts
    assert list(store.view().keys("default", "a")) == ["later"]


def test_batches_are_small_unless_commits_are_slow():
    store, backlog = MemoryStore(), ExpiryBacklog()
    flood = transaction(*[write(f"e{n}", ttl_us=1_000_000) for n in range(1000)], sequence=1)
    store.apply(entry_body(submission(flood)))
    assert len(expire_next(backlog, store)) <= 64
    while len(expire_next(backlog, store, previous_commit_s=0.001)) > 16:
        pass
    assert len(expire_next(backlog, store, previous_commit_s=0.003)) == 30
    assert len(expire_next(backlog, store, previous_commit_s=1)) == limits.EXPIRATIONS_MAX


def test_batch_that_was_not_committed_is_returned_again():
    store, backlog = MemoryStore(), ExpiryBacklog()
    store.apply(entry_body(submission(transaction(write("k", ttl_us=1_000_000), sequence=1))))
    assert asyncio.run(backlog.next_batch(store.view().timers, NOW_US, 0))
    assert expire_next(backlog, store) == ["k"]
