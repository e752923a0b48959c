"""One user's expiry backlog is counted, and does not delay the values of another."""

import asyncio

import pytest
from statehouse_server.core import codec, limits
from statehouse_server.core.keys import names
from statehouse_server.core.model import Submission
from statehouse_server.node.expiry_backlog import ExpiryBacklog, ExpiryPace

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, entry_body, submission, transaction, write

NOW_US = START_US + 10_000_000


def expire_next(backlog, store, count=16, now_us=NOW_US):
    """Expire one batch, and return its keys."""
    batch = asyncio.run(backlog.next_batch(store.view().timers, now_us, count))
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


def drain(cost_s, *, round_s=0.002, writes_per_s=0, has_clients=True):
    """Pace a backlog for 2 s. Return the last batch's size, its rate, and the leader's load."""
    pace, now_s = ExpiryPace(0, 0.0), 0.0
    while now_s < 2:
        count = pace.batch_size(has_clients=has_clients)
        commit_s = round_s + count * cost_s
        pace.record_round(commit_s, int(writes_per_s * (now_s + commit_s)), now_s + commit_s)
        period_s = commit_s + pace.pause_s(count, has_clients=has_clients)
        now_s += period_s
    return count, count / period_s, commit_s / period_s


@pytest.mark.parametrize("cost_s", [30e-6, 150e-6])
def test_backlog_drains_in_small_batches_and_leaves_most_of_the_time_to_clients(cost_s):
    count, values_per_s, load = drain(cost_s)
    assert (count, round(values_per_s)) == (32, 2000)
    assert load < 0.5


def test_backlog_drains_without_pauses_when_there_are_no_clients():
    assert drain(30e-6, has_clients=False)[2] == 1


def test_slow_commits_get_larger_batches_up_to_the_limit():
    assert drain(30e-6, round_s=0.05)[1] == pytest.approx(2000, rel=0.02)
    assert drain(30e-6, round_s=1)[0] == limits.EXPIRATIONS_MAX


def test_backlog_drains_faster_than_values_are_written():
    assert drain(30e-6, writes_per_s=8000)[1] > 8000


def test_batch_that_was_not_committed_is_returned_again():
    store, backlog = MemoryStore(), ExpiryBacklog()
    store.apply(entry_body(submission(transaction(write("k", ttl_us=1_000_000), sequence=1))))
    assert asyncio.run(backlog.next_batch(store.view().timers, NOW_US, 16))
    assert expire_next(backlog, store) == ["k"]
