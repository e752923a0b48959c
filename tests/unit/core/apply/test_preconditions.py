"""A transaction commits only if what it expects still holds, and its system records are valid."""

import pytest
from statehouse._shared.replicated.resume_lease import RESUME_LEASE
from statehouse_server.core import limits, system_records
from statehouse_server.core.apply.preconditions import ERASURES_KEY
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed, Expectation, Metadata
from statehouse_server.core.system_records import (
    Cursor,
    Erasure,
    Fork,
    Label,
    Lease,
    Removal,
    Rule,
)

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    Writer,
    delete,
    entry_body,
    expect,
    read_range,
    system_operation,
    version_is,
    write,
)

LAST = 3
"""The last commit of the fixture `log`."""


class Log:
    def __init__(self):
        self.store, self.writer = MemoryStore(), Writer()

    def rejection(self, *operations, **options):
        """Submit a transaction, and return why it is rejected, or None if it commits."""
        submission = self.writer.submit(*operations, **options)
        ((result,),) = self.store.apply(entry_body(submission))
        return None if isinstance(result, Committed) else result.reason

    def commit(self, *operations, **options):
        assert self.rejection(*operations, **options) is None
        return self.store.head.commit_ts

    def holds(self, precondition):
        reason = self.rejection(write("k", agent="result"), preconditions=[precondition])
        assert reason in (None, Reason.CONFLICT)
        return reason is None


@pytest.fixture
def log():
    """Commit 1 writes another agent, and commits 2 and 3 write the key k of the agent a."""
    log = Log()
    for agent in ("other", "a", "a"):
        log.commit(write("k", agent=agent))
    return log


def unchanged_since(key, commit_ts, **names):
    return expect(key, Expectation.UNCHANGED_SINCE, commit_ts, **names)


def claim(agent="a", namespace="default"):
    return system_operation(Lease("", "owner", 5_000_000), agent=agent, namespace=namespace)


def claimed_at(commit_ts, **names):
    return expect(system_records.LEASE, Expectation.HELD, commit_ts, **names)


def test_a_version_must_match_exactly(log):
    for _ in range(298):  # Beyond the small integers, of which Python has one object each.
        log.commit(write("k"))
    assert [number for number in (299, 300, 301) if log.holds(version_is("k", number))] == [300]


def test_a_deleted_key_is_absent_but_has_changed(log):
    assert not log.holds(expect("k", Expectation.ABSENT))
    deleted_at = log.commit(delete("k"))
    assert log.holds(expect("k", Expectation.ABSENT))
    assert not log.holds(version_is("k", 2))
    assert not log.holds(unchanged_since("k", deleted_at - 1))
    assert log.holds(unchanged_since("k", deleted_at))
    assert log.holds(unchanged_since("k", deleted_at + 1))


@pytest.mark.parametrize("key", ["k", "never written"])
def test_removing_an_agent_changes_all_of_its_keys(log, key):
    removed_at = log.commit(system_operation(Removal()))
    assert not log.holds(unchanged_since(key, removed_at - 1))
    assert log.holds(unchanged_since(key, removed_at))


@pytest.mark.parametrize(
    "use",
    [
        write("new"),
        system_operation(Label("l", LAST)),
        system_operation(Fork("a", LAST), agent="f"),
    ],
    ids=["write", "label", "fork"],
)
def test_a_condition_on_a_whole_agent_notices_every_use_of_it(log, use):
    assert log.holds(unchanged_since("", LAST))
    used_at = log.commit(use)
    assert not log.holds(unchanged_since("", used_at - 1))
    assert log.holds(unchanged_since("", used_at))


def test_a_condition_that_holds_does_not_excuse_the_next_one(log):
    for first in (unchanged_since("", LAST), version_is("k", 2)):
        conditions = [first, version_is("k", 1)]
        assert log.rejection(write("k"), preconditions=conditions) == Reason.CONFLICT


def test_a_claim_proves_nothing_about_another_agent_or_namespace(log):
    at = log.commit(claim())
    log.commit(claim(agent="b"))
    log.commit(claim(namespace="other"))
    held = [claimed_at(at)]
    assert log.rejection(write("k"), preconditions=held) is None
    for foreign in (write("k", agent="b"), write("k", namespace="other")):
        for own in ([], [write("k")], [write("inbox/1", agent="b")]):
            assert log.rejection(*own, foreign, preconditions=held) == Reason.STALE_OWNER


def test_only_holding_the_current_claim_allows_a_write(log):
    at = log.commit(claim())
    for condition in (claimed_at(at - 1), claimed_at(at + 1), version_is(system_records.LEASE, 1)):
        assert log.rejection(write("k"), preconditions=[condition]) is not None
    for operation in (delete("k"), system_operation(Removal()), write("inbox")):
        assert log.rejection(operation) == Reason.STALE_OWNER
    assert log.rejection(claim()) == Reason.LEASE_HELD


@pytest.mark.parametrize(("first", "second"), [("", RESUME_LEASE), (RESUME_LEASE, "")])
def test_a_claim_and_the_lease_of_pasted_code_exclude_only_each_other(log, first, second):
    def acquire(name, agent="a"):
        return system_operation(Lease(name, "holder", limits.LEASE_TTL_US_MAX), agent=agent)

    log.commit(acquire(first))
    assert log.rejection(acquire(second)) == Reason.LEASE_HELD
    log.commit(acquire("resume"), acquire(second, agent="other"))
    log.commit(system_operation(Lease(first, "", 0), agent="a"))
    log.commit(acquire(second))


@pytest.mark.parametrize(
    "options_at",
    [
        lambda at: ([system_operation(Label("l", at))], {}),
        lambda at: ([system_operation(Cursor("c", at))], {}),
        lambda at: ([system_operation(Fork("a", at), agent="f")], {}),
        lambda at: ([system_operation(Erasure(key="k", before=at + 1))], {}),
        lambda at: ([write("k")], {"ranges": [read_range("", commit_ts=at)]}),
        lambda at: ([write("k")], {"metadata": Metadata(caused_by=(1, at))}),
    ],
    ids=["label", "cursor", "fork", "erasure", "range", "cause"],
)
def test_a_point_may_be_the_last_commit_but_no_later(log, options_at):
    for at, reason in ((LAST + 1, Reason.FUTURE_POINT), (LAST, None)):
        operations, options = options_at(at)
        assert log.rejection(*operations, **options) == reason


@pytest.mark.parametrize(
    ("record", "agent", "reason"),
    [
        (Fork("a", 2), "f", None),
        (Fork("a", 1), "f", Reason.AGENT_NOT_FOUND),
        (Fork("unknown", 2), "f", Reason.AGENT_NOT_FOUND),
        (Fork("a", 2), "other", Reason.AGENT_EXISTS),
        (Removal(), "unknown", Reason.AGENT_NOT_FOUND),
        (Erasure(), "unknown", Reason.AGENT_NOT_FOUND),
        (Label("l", 2), "unknown", Reason.AGENT_NOT_FOUND),
        (Label("l", 0), "a", Reason.LABEL_NOT_FOUND),
        (Lease("lock"), "a", Reason.LEASE_LOST),
    ],
    ids=repr,
)
def test_a_system_record_needs_what_it_refers_to(log, record, agent, reason):
    assert log.rejection(system_operation(record, agent=agent)) == reason


def test_a_system_record_sees_the_earlier_operations_of_its_transaction(log):
    set_label, delete_label = system_operation(Label("l", 2)), system_operation(Label("l", 0))
    assert log.rejection(set_label, delete_label) is None
    log.commit(set_label)
    assert log.rejection(delete_label, delete_label) == Reason.LABEL_NOT_FOUND
    assert log.rejection(delete_label) is None
    new_label = system_operation(Label("l", 2), agent="new")
    assert log.rejection(write("k"), new_label) == Reason.AGENT_NOT_FOUND
    assert log.rejection(write("k", agent="new"), new_label) is None


def test_a_rule_can_be_deleted_but_not_added_at_the_limit(log, monkeypatch):
    monkeypatch.setattr(limits, "RETENTION_RULES_MAX", 1)
    log.commit(system_operation(Rule("a", versions=1)))
    assert log.rejection(system_operation(Rule("b", versions=1))) == Reason.TOO_LARGE
    assert log.rejection(system_operation(Rule("a", deleted=True))) is None


def test_a_condition_on_erasures_notices_only_an_erasure(log):
    log.commit(write("k"))
    assert log.holds(unchanged_since(ERASURES_KEY, LAST))
    erased_at = log.commit(system_operation(Erasure(key="k")))
    while log.store.head.erasures:
        log.store.apply(entry_body(erases=True))
    assert not log.holds(unchanged_since(ERASURES_KEY, erased_at - 1))
    assert log.holds(unchanged_since(ERASURES_KEY, erased_at))


def test_a_range_conflicts_with_any_one_of_many_later_writes(log):
    keys = [f"item/{number:03}" for number in range(0, 600, 2)]
    log.commit(*map(write, keys))
    for number in (0, 1, 255, 256, 257, 598, 599):
        ranges = [read_range(f"item/{number:03}", commit_ts=LAST)]
        reason = log.rejection(write("k", agent="result"), ranges=ranges)
        assert reason == (None if number % 2 else Reason.CONFLICT), number


@pytest.mark.parametrize("is_one_batch", [False, True])
@pytest.mark.parametrize(("later_commits", "is_committed"), [(1, True), (3, False)])
def test_the_size_limit_of_a_range_check_does_not_depend_on_batching(
    log, monkeypatch, later_commits, is_committed, is_one_batch
):
    """Nodes batch their log entries differently, and would diverge."""
    monkeypatch.setattr(limits, "RANGE_BYTES_MAX", 1500)  # An event counts as 512 bytes or more.
    submissions = [log.writer.submit(write("k")) for _ in range(later_commits)]
    submissions.append(log.writer.submit(write("k"), ranges=[read_range("x", commit_ts=LAST)]))
    entries = list(map(entry_body, submissions))
    for batch in [entries] if is_one_batch else [[entry] for entry in entries]:
        *_, (result,) = log.store.apply(*batch)
    assert isinstance(result, Committed) == is_committed


def test_a_version_that_was_read_before_a_fork_replaced_the_agent_is_outdated(log):
    log.commit(write("k", agent="b"))
    read_before = log.commit(write("k", agent="b"))
    log.commit(system_operation(Removal(), agent="b"))
    # The fork has version 2 of k, as the removed agent had.
    forked_at = log.commit(system_operation(Fork("a", LAST), agent="b"))
    read_later = log.commit(write("k", agent="other"))

    def rejection(read_at):
        expected = [version_is("k", 2, agent="b")]
        return log.rejection(write("k", agent="result"), preconditions=expected, read_at=read_at)

    assert rejection(read_before) == Reason.CONFLICT
    assert rejection(forked_at) is None
    assert rejection(read_later) is None
