"""Range reads in transactions: which writes conflict with them, and the cost of checking."""

from random import Random

import pytest
from statehouse_server.core import limits
from statehouse_server.core.codec import encode_submission
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table, agent_key, latest_key, u64
from statehouse_server.core.model import Committed, Expectation, Expiration, Submission
from statehouse_server.core.system_records import Erasure, Fork, Label, Removal

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    delete,
    entry_body,
    expect,
    read_range,
    system_operation,
    write,
)

KEYS = ("a", "job/", "job/1", "job/2", "job/3", "job/4", "job0", "z")


def apply(store, *submissions, at_us=START_US):
    return store.apply(entry_body(*submissions, at_us=at_us))[0]


def commits(store, writer, *ranges, **options):
    """Whether a transaction that has read these ranges commits."""
    result = apply(store, writer.submit(write("out", agent="other"), ranges=ranges), **options)[0]
    if isinstance(result, Committed):
        return True
    assert result.reason == Reason.CONFLICT
    return False


def test_new_key_in_the_range_conflicts_and_is_named(store, writer):
    apply(store, writer.submit(write("a")))
    apply(store, writer.submit(write("job/1")))
    result = apply(store, writer.submit(write("x"), ranges=[read_range("job/", commit_ts=1)]))[0]
    assert result.reason == Reason.CONFLICT
    assert "'job/1'" in result.message
    (conflict,) = result.conflicts
    assert conflict.precondition.key == "job/1"
    assert (conflict.actual_version, conflict.actual_commit_ts) == (1, 2)


@pytest.mark.parametrize("operation", [write("job/1"), delete("job/1")])
def test_overwrites_and_deletes_conflict(store, writer, operation):
    apply(store, writer.submit(write("job/1")))
    assert commits(store, writer, read_range("job/", commit_ts=1))
    apply(store, writer.submit(operation))
    assert not commits(store, writer, read_range("job/", commit_ts=2))


@pytest.mark.parametrize(
    ("key_range", "within"),
    [
        (read_range("job/"), {"job/", "job/1", "job/2", "job/3", "job/4"}),
        (read_range(""), set(KEYS)),
        (read_range("job/", last="job/2"), {"job/", "job/1", "job/2"}),
        (read_range("job/", after="job/1", last="job/3"), {"job/2", "job/3"}),
        (read_range("job/", after="job/3"), {"job/4"}),
        (read_range("job/", reverse=True, last="job/3"), {"job/3", "job/4"}),
        (read_range("job/", reverse=True, after="job/3"), {"job/", "job/1", "job/2"}),
        (read_range("job/", reverse=True, after="job/4", last="job/2"), {"job/2", "job/3"}),
        (read_range("", after="job/4"), {"job0", "z"}),
        (read_range("job/", agent="b"), set()),
        (read_range("job/", namespace="n"), set()),
    ],
)
def test_only_the_range_that_was_read_conflicts(key_range, within):
    conflicts = set()
    for key in KEYS:
        store, writer = MemoryStore(), Writer()
        apply(store, writer.submit(write(key)))
        if not commits(store, writer, key_range):
            conflicts.add(key)
    assert conflicts == within


def test_writes_in_the_same_entry_or_batch_conflict(store, writer):
    apply(store, writer.submit(write("a")))
    reads = [read_range("job/", commit_ts=1)]
    first, second = apply(
        store,
        writer.submit(write("job/1"), ranges=reads),
        writer.submit(write("job/2"), ranges=reads),
    )
    assert isinstance(first, Committed)
    assert second.reason == Reason.CONFLICT
    reads = [read_range("job/", commit_ts=2)]
    (first,), (second,) = store.apply(
        entry_body(writer.submit(write("job/3"), ranges=reads)),
        entry_body(writer.submit(write("job/4"), ranges=reads)),
    )
    assert isinstance(first, Committed)
    assert second.reason == Reason.CONFLICT


def test_retry_returns_the_original_result(store, writer):
    apply(store, writer.submit(write("a")))
    submission = writer.submit(write("job/1"), ranges=[read_range("job/", commit_ts=1)])
    first = apply(store, submission)
    # Its own write is in the range by now.
    assert apply(store, submission) == first
    other = Writer()
    other.sequence = writer.sequence - 1
    changed = other.submit(write("job/1"), ranges=[read_range("job", commit_ts=1)])
    assert apply(store, changed)[0].reason == Reason.OP_ID_REUSED


def test_fork_onto_a_name_read_as_empty_conflicts_but_its_history_does_not(store, writer):
    for _ in range(3):
        apply(store, writer.submit(write("job/1")))
    assert commits(store, writer, read_range("job/", agent="f", commit_ts=3))
    apply(store, writer.submit(system_operation(Fork("a", 2), agent="f")))
    assert not commits(store, writer, read_range("job/", agent="f", commit_ts=3))
    read = read_range("job/", agent="f", commit_ts=5)
    # Later writes to the parent do not affect the fork.
    apply(store, writer.submit(write("job/2")))
    assert commits(store, writer, read)
    apply(store, writer.submit(write("job/9", agent="f")))
    assert not commits(store, writer, read)


def test_removal_and_later_writes_conflict(store, writer):
    apply(store, *[writer.submit(write("job/1")) for _ in range(3)])
    apply(store, writer.submit(system_operation(Removal())))
    assert not commits(store, writer, read_range("job/", commit_ts=3))
    assert commits(store, writer, read_range("job/", commit_ts=4))
    apply(store, writer.submit(write("elsewhere")))
    assert commits(store, writer, read_range("job/", commit_ts=4)), "only the name is reused"
    apply(store, writer.submit(write("job/1")))
    assert not commits(store, writer, read_range("job/", commit_ts=4))


def test_erasure_conflicts(store, writer):
    apply(store, writer.submit(write("job/1")))
    apply(store, writer.submit(system_operation(Erasure(key="job/1"))))
    store.apply(entry_body(erases=True))
    assert not commits(store, writer, read_range("job/", commit_ts=1))


def test_erasure_conflicts_with_reads_of_inheriting_forks(store, writer):
    apply(store, writer.submit(write("job/1")))
    apply(store, writer.submit(write("job/1", agent="other")))
    apply(store, writer.submit(system_operation(Fork("a", 1), agent="f")))
    apply(store, writer.submit(system_operation(Fork("f", 3), agent="g")))
    apply(store, writer.submit(system_operation(Erasure(key="job/1"), agent="other")))
    store.apply(entry_body(erases=True))
    assert commits(store, writer, read_range("job/", agent="g", commit_ts=4))
    erased_at = apply(store, writer.submit(system_operation(Erasure(key="job/1"))))[0].commit_ts
    store.apply(entry_body(erases=True))
    assert not commits(store, writer, read_range("job/", agent="g", commit_ts=erased_at - 1))
    assert commits(store, writer, read_range("job/", agent="g", commit_ts=erased_at))


def test_many_ranges_of_forks_read_each_erasure_once(store, writer, monkeypatch):
    apply(store, writer.submit(write("job/1")))
    apply(store, writer.submit(system_operation(Fork("a", 1), agent="f")))
    for _ in range(9):
        apply(store, writer.submit(write("job/1", agent="other")))
        apply(store, writer.submit(system_operation(Erasure(key="job/1"), agent="other")))
        store.apply(entry_body(erases=True))
    seeks, first = [], store.rows.first
    monkeypatch.setattr(
        store.rows, "first", lambda *arguments: seeks.append(arguments) or first(*arguments)
    )
    ranges = [read_range("", agent="f", commit_ts=read_ts) for read_ts in (15, 9, 4, 2, 8, 2)]
    assert commits(store, writer, *ranges)
    assert len([table for table, _ in seeks if table is Table.ERASURES]) < 9 + 6


@pytest.mark.parametrize("label", ["merged/f", 'merged-keys/["f","","x"]'])
def test_a_merge_fails_if_its_source_was_erased_after_it_was_read(store, writer, label):
    apply(store, writer.submit(write("job/1")))
    apply(store, writer.submit(system_operation(Fork("a", 1), agent="f")))
    apply(store, writer.submit(write("job/2", agent="f")))

    def merge(read_at):
        precondition = expect("job/2", Expectation.UNCHANGED_SINCE, read_at, agent="t")
        operations = write("job/2", agent="t"), system_operation(Label(label, 3), agent="t")
        return apply(store, writer.submit(*operations, preconditions=[precondition]))[0]

    for source in ("f", "a"):
        read_at = apply(store, writer.submit(write("a", agent="t")))[0].commit_ts
        apply(store, writer.submit(system_operation(Erasure(key="job/2"), agent=source)))
        assert merge(read_at).reason == Reason.OVERLOADED
        store.apply(entry_body(erases=True))
        rejected = merge(read_at)
        assert rejected.reason == Reason.CONFLICT
        assert "merge again" in rejected.message
        assert isinstance(merge(read_at + 1), Committed)


def test_labels_do_not_conflict(store, writer):
    apply(store, writer.submit(write("job/1")))
    apply(store, writer.submit(system_operation(Label("l", 1))))
    assert commits(store, writer, read_range("", commit_ts=1))


def test_expiry_conflicts(store, writer):
    apply(store, writer.submit(write("job/1", ttl_us=limits.TTL_US_MIN)))
    read = read_range("job/", commit_ts=1)
    assert commits(store, writer, read)
    due_us = START_US + limits.TTL_US_MIN
    expiration = Expiration(latest_key("default", "a", "job/1"), due_us)
    apply(store, encode_submission(Submission(0, 0, b"", expirations=(expiration,))), at_us=due_us)
    assert not commits(store, writer, read, at_us=due_us)


def test_range_at_a_future_commit_is_rejected(store, writer):
    apply(store, writer.submit(write("a")))
    result = apply(store, writer.submit(write("b"), ranges=[read_range("", commit_ts=2)]))[0]
    assert result.reason == Reason.FUTURE_POINT


def test_too_many_later_events_are_rejected_without_reading_them(store, writer):
    apply(store, *[writer.submit(write("a")) for _ in range(limits.RANGE_EVENTS_MAX + 1)])
    assert commits(store, writer, read_range("job/", commit_ts=1))
    store.rows.tables[Table.EVENTS].clear()
    result = apply(store, writer.submit(write("b"), ranges=[read_range("job/")]))[0]
    assert result.reason == Reason.CONFLICT
    assert "range too busy" in result.message


def test_range_is_rejected_if_later_events_were_trimmed(store, writer):
    for key in ("a", "job/1", "a"):
        apply(store, writer.submit(write(key)))
    del store.rows.tables[Table.EVENTS][u64(2)]
    del store.rows.tables[Table.AGENT_EVENTS][agent_key("default", "a") + u64(2)]
    assert not commits(store, writer, read_range("job/", commit_ts=1))
    assert commits(store, writer, read_range("job/", commit_ts=3))


def test_events_of_other_agents_do_not_use_the_budget(store, writer):
    apply(store, writer.submit(write("a")))
    apply(store, *[writer.submit(write("a", agent="b")) for _ in range(limits.RANGE_EVENTS_MAX)])
    assert commits(store, writer, read_range("", commit_ts=1))


def test_log_entry_budget_rejects_only_the_transactions_that_exceed_it(store, writer, monkeypatch):
    monkeypatch.setattr(limits, "ENTRY_RANGE_EVENTS_MAX", 10)
    for agent in ("b", "c"):
        apply(store, *[writer.submit(write("a", agent=agent)) for _ in range(8)])
    b, c = (read_range("job/", agent=agent) for agent in ("b", "c"))
    recent = read_range("job/", agent="c", commit_ts=15)
    submissions = [
        writer.submit(write("out"), ranges=[key_range]) for key_range in (b, b, c, recent)
    ]
    results = apply(store, *submissions)
    assert [isinstance(result, Committed) for result in results] == [True, True, False, True]
    assert commits(store, writer, c)


def test_commits_if_and_only_if_the_range_is_unchanged():
    """Compares with a brute-force check of all versions of all keys."""
    random = Random(5)
    outcomes = {True: 0, False: 0}
    for _ in range(300):
        store, writer, writes = MemoryStore(), Writer(), []
        for _ in range(random.randint(1, 4)):
            entries = []
            for _ in range(random.randint(1, 3)):
                names = [(random.choice("ab"), random.choice(KEYS)) for _ in range(2)]
                writes.append(names)
                entries.append(entry_body(writer.submit(*[write(k, agent=a) for a, k in names])))
            store.apply(*entries)
        read_ts = random.randint(0, len(writes))
        after, last = sorted(random.sample(["", *KEYS[1:6]], 2))
        reverse = random.random() < 0.5
        if reverse:
            after, last = last, after
        key_range = read_range("job/", after=after, last=last, reverse=reverse, commit_ts=read_ts)
        low, high = (last, after) if reverse else (after, last)
        range_changed = any(
            agent == "a" and key.startswith("job/") and key != after and low <= key <= high
            for names in writes[read_ts:]
            for agent, key in names
        )
        assert commits(store, writer, key_range) is not range_changed, (writes, key_range)
        outcomes[range_changed] += 1
    assert min(outcomes.values()) > 50
