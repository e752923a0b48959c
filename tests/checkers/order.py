"""A linear-time checker that verifies the total order claimed by the system.

Each commit reports its commit_ts and each read its served_at, so the history comes with a total
order. The checker compares that order with real time, with each client's program order and with the
log. It then replays the log on a reference model and compares every response. Together these rules
establish strict serializability. test_order.py shows that each rule catches something that no other
does.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import accumulate, chain, islice
from operator import attrgetter, itemgetter

import msgspec

from tests.checkers.history import (
    FAILED,
    OK,
    Commit,
    Event,
    Get,
    Operation,
    Precondition,
    Replay,
    Row,
    Scan,
)
from tests.checkers.oracle import Oracle, holds
from tests.checkers.violation import Violation

Positioned = tuple[int, float, int, float, Operation]
"""Call time, return time, position, highest position that may precede it, and the operation."""
Rule = Callable[["Run"], Iterator[str]]

NEVER = float("inf")
"""The return time of an unknown commit that is in the log."""

VIOLATIONS_MAX = 10
"""Per rule; a broken run can violate a rule thousands of times."""


class Run:
    """A history and its log, with indexes that several rules share."""

    def __init__(self, history: Sequence[Operation], events: Sequence[Event]) -> None:
        self.events = events
        self.last_ts = max(map(attrgetter("commit_ts"), events), default=0)
        self.commits: dict[str, Commit] = {}
        self.state_reads: list[Get | Scan] = []
        self.replays: list[Replay] = []
        self.positioned: list[Positioned] = []
        for op in history:
            if isinstance(op, Commit):
                self.commits[op.txn_id] = op
                if op.outcome != FAILED:
                    self._position_commit(op)
            elif op.outcome == OK:
                if isinstance(op, Replay):
                    self.replays.append(op)
                else:
                    self.state_reads.append(op)
                position = op.served_at
                ceiling = NEVER if op.stale else position
                returned_at_ns = op.returned_at_ns or 0
                self.positioned.append((op.called_at_ns, returned_at_ns, position, ceiling, op))

    def _position_commit(self, op: Commit) -> None:
        if op.outcome == OK:
            position = op.commit_ts
            returned_at_ns = op.returned_at_ns or 0
            self.positioned.append((op.called_at_ns, returned_at_ns, position, position - 1, op))
        elif op.txn_id in self.logged:
            position = self.logged[op.txn_id]
            self.positioned.append((op.called_at_ns, NEVER, position, position - 1, op))

    @cached_property
    def logged(self) -> dict[str, int]:
        """The commit_ts of each txn_id's first occurrence in the log."""
        return {event.txn_id: event.commit_ts for event in reversed(self.events)}

    @cached_property
    def called(self) -> list[Positioned]:
        """The positioned operations by call time."""
        return sorted(self.positioned, key=itemgetter(0))

    @cached_property
    def returned(self) -> list[Positioned]:
        """The positioned operations by return time; those that never returned come last."""
        return sorted(self.positioned, key=itemgetter(1))


def show(op: object) -> str:
    """An operation or event, short enough for a report."""
    text = str(op)
    return text if len(text) <= 400 else f"{text[:400]}..."


# -- Order


def real_time(run: Run) -> Iterator[str]:
    """No operation is ordered before one that had returned when it was called.

    A commit must be strictly after it. Equal clock readings imply no order.
    """
    returned = run.returned
    index = 0
    floor = 0
    highest: Operation | None = None
    for called_at_ns, _, position, ceiling, op in run.called:
        while index < len(returned) and returned[index][1] < called_at_ns:
            if returned[index][2] > floor:
                _, _, floor, _, highest = returned[index]
            index += 1
        if floor > ceiling:
            yield f"at {position}, but {floor} had returned: {show(op)} after {show(highest)}"


def sessions(run: Run) -> Iterator[str]:
    """No client observes an earlier state than it did before, regardless of clock resolution."""
    position_by_client: dict[str, int] = {}
    for _, returned_at_ns, position, ceiling, op in run.positioned:
        if returned_at_ns == NEVER:
            continue
        previous = position_by_client.get(op.client, 0)
        if previous > ceiling:
            yield f"at {position}, but {op.client} had seen {previous}: {show(op)}"
        if position > previous:
            position_by_client[op.client] = position


# -- The log


def log_is_dense(run: Run) -> Iterator[str]:
    """commit_ts counts from 1 without gaps or duplicates."""
    previous_ts = 0
    for event in run.events:
        if event.commit_ts != previous_ts + 1:
            yield f"commit_ts {event.commit_ts} follows {previous_ts}: {show(event)}"
        previous_ts = event.commit_ts


def time_never_decreases(run: Run) -> Iterator[str]:
    """committed_at never decreases as commit_ts increases."""
    previous_us = 0
    for event in run.events:
        if event.committed_at_us < previous_us:
            yield f"committed at {event.committed_at_us} us after {previous_us} us: {show(event)}"
        previous_us = event.committed_at_us


def versions_are_dense(run: Run) -> Iterator[str]:
    """Each write of a key creates the next version, starting at 1."""
    versions: dict[str, int] = {}
    for event in run.events:
        for write in event.writes:
            previous = versions.get(write.key, 0)
            if write.version != previous + 1:
                yield f"version {write.version} of {write.key!r} follows {previous}: {show(event)}"
            versions[write.key] = write.version


def log_accounts_for_commits(run: Run) -> Iterator[str]:
    """Acknowledged commits are logged once, unknown ones at most once, and no others."""
    missing = dict(run.commits)
    for event in run.events:
        op = missing.pop(event.txn_id, None)
        if op is not None:
            if difference := _difference(op, event):
                yield f"{difference}: {show(op)} and {show(event)}"
        elif event.txn_id in run.commits:
            yield f"applied again: {show(event)} of {show(run.commits[event.txn_id])}"
        else:
            yield f"in the log, but never sent: {show(event)}"
    for op in missing.values():
        if op.outcome == OK:
            yield f"acknowledged and not in the log: {show(op)}"


def _difference(op: Commit, event: Event) -> str:
    if op.outcome == FAILED:
        return "definitely failed, but in the log"
    writes = event.writes
    if len(op.writes) != len(writes):
        return "the log has a different number of writes"
    for sent, written in zip(op.writes, writes, strict=True):
        if sent.key != written.key or sent.value != written.value:
            return "the log has different writes than were sent"
    if op.outcome == OK:
        if op.commit_ts != event.commit_ts:
            return "the reported commit_ts differs from the log"
        if op.versions and list(op.versions) != [write.version for write in writes]:
            return "the reported versions differ from the log"
    return ""


# -- Responses


def reads_within_the_log(run: Run) -> Iterator[str]:
    """No read is served beyond the end of the log or at a future point."""
    for op in chain(run.state_reads, run.replays):
        if op.served_at > run.last_ts:
            yield f"the log ends at {run.last_ts}: {show(op)}"
    for op in run.state_reads:
        if op.at is not None and op.at > op.served_at:
            yield f"a point in the future was served: {show(op)}"


def reads_are_the_state(run: Run) -> Iterator[str]:
    """Each get and scan returns the model's state at its point."""
    reads = [(op.served_at if op.at is None else op.at, op) for op in run.state_reads]
    reads.sort(key=itemgetter(0))
    oracle = Oracle()
    index = 0
    events = run.events
    for point, op in reads:
        while index < len(events) and events[index].commit_ts <= point:
            oracle.apply(events[index])
            index += 1
        expected = oracle.scan(op.prefix) if isinstance(op, Scan) else oracle.get_many(op.keys)
        if op.rows != expected and not _rows_match(op.rows, expected):
            yield f"at {point} expected {show(expected)}: {show(op)}"


def _rows_match(rows: Sequence[Row], expected: Sequence[Row]) -> bool:
    """Compare rows, ignoring the commit_ts of those that did not record one."""
    return len(rows) == len(expected) and all(
        row == expected_row
        or (row.commit_ts is None and row == msgspec.structs.replace(expected_row, commit_ts=None))
        for row, expected_row in zip(rows, expected, strict=True)
    )


def replays_are_the_log(run: Run) -> Iterator[str]:
    """Each replay returns exactly the events of its range and scope, in order."""
    numbers = [event.commit_ts for event in run.events]
    for op in run.replays:
        first = bisect_right(numbers, op.after)
        in_range = run.events[first : bisect_right(numbers, op.served_at)]
        expected = in_range if not op.prefix else _in_scope(in_range, op.prefix)
        if op.events == tuple(expected):
            continue
        if len(expected) != len(op.events):
            yield f"expected {len(expected)} events, got {len(op.events)}: {show(op)}"
            continue
        for event, actual in zip(expected, op.events, strict=True):
            if not _same(event, actual):
                yield f"{show(actual)} instead of {show(event)}: {show(op)}"
                break


def _in_scope(events: Sequence[Event], prefix: str) -> list[Event]:
    scoped_events = []
    for event in events:
        writes = tuple(write for write in event.writes if write.key.startswith(prefix))
        if writes:
            scoped_events.append(msgspec.structs.replace(event, writes=writes))
    return scoped_events


def _same(event: Event, actual: Event) -> bool:
    """Compare events, ignoring fields that were not recorded."""
    return (
        (event.commit_ts, event.txn_id, event.writes)
        == (actual.commit_ts, actual.txn_id, actual.writes)
        and actual.committed_at_us in (0, event.committed_at_us)
        and actual.chain in ("", event.chain)
    )


# -- Preconditions


def preconditions_held(run: Run) -> Iterator[str]:
    """The preconditions of each commit held at its position in the order."""
    if not any(op.preconditions for op in run.commits.values()):
        return
    oracle = Oracle()
    for event in run.events:
        op = run.commits.get(event.txn_id)
        if op is not None:
            for precondition in op.preconditions:
                if not oracle.holds(precondition):
                    row = oracle.get(precondition.key)
                    yield f"committed at {event.commit_ts} over {show(row)}: {show(op)}"
                    break
        oracle.apply(event)


def conflicts_are_justified(run: Run) -> Iterator[str]:
    """Each conflict is justified at some position that real time allows."""
    rejected = [op for op in run.commits.values() if op.outcome == FAILED and op.conflict]
    if not rejected:
        return
    histories = _KeyHistories(
        run.events, {precondition.key for op in rejected for precondition in op.preconditions}
    )
    position_bounds = _PositionBounds(run)
    for op in rejected:
        first, last = position_bounds.of(op)
        if not any(
            histories.broken(precondition, first, last) for precondition in op.preconditions
        ):
            yield f"no conflict existed from {first} to {last}: {show(op)}"


class _PositionBounds:
    """The range of positions that real time allows for an operation without a position."""

    def __init__(self, run: Run) -> None:
        self._last_ts = run.last_ts
        self._returned_at = [op[1] for op in run.returned]
        self._max_returned_position = list(accumulate((op[2] for op in run.returned), max))
        called = [op for op in reversed(run.called) if isinstance(op[-1], Commit)]
        self._called_at = [-op[0] for op in called]
        self._min_later_position = list(accumulate((op[2] for op in called), min))

    def of(self, op: Operation) -> tuple[int, int]:
        before = bisect_left(self._returned_at, op.called_at_ns)
        after = bisect_left(self._called_at, -(op.returned_at_ns or 0))
        first = self._max_returned_position[before - 1] if before else 0
        last = self._min_later_position[after - 1] - 1 if after else self._last_ts
        return first, last


NEVER_WRITTEN = Row("", 0, None, 0)


class _KeyHistories:
    """The rows of some keys, one for each commit that wrote them."""

    def __init__(self, events: Sequence[Event], keys: set[str]) -> None:
        self._rows = {key: [NEVER_WRITTEN] for key in keys}
        for event in events:
            for write in event.writes:
                if write.key in self._rows:
                    rows = self._rows[write.key]
                    if rows[-1].commit_ts == event.commit_ts:
                        rows.pop()
                    rows.append(Row(write.key, write.version, write.value, event.commit_ts))

    def broken(self, precondition: Precondition, first: int, last: int) -> bool:
        """Whether the precondition fails after any of the commits `first` to `last`."""
        rows = self._rows[precondition.key]
        commit_ts_of = attrgetter("commit_ts")
        low = bisect_right(rows, first, key=commit_ts_of) - 1
        high = bisect_right(rows, last, key=commit_ts_of)
        return any(not holds(precondition, row) for row in islice(rows, low, high))


# -- Entry points

RULES: tuple[Rule, ...] = (
    real_time,
    sessions,
    log_is_dense,
    time_never_decreases,
    versions_are_dense,
    log_accounts_for_commits,
    reads_within_the_log,
    reads_are_the_state,
    replays_are_the_log,
    preconditions_held,
    conflicts_are_justified,
)


def check(
    history: Sequence[Operation],
    events: Sequence[Event],
    rules: Sequence[Rule] = RULES,
) -> list[Violation]:
    """Return at most VIOLATIONS_MAX violations per rule; `events` is the complete log."""
    run = Run(history, events)
    return [
        Violation(rule.__name__, details)
        for rule in rules
        for details in islice(rule(run), VIOLATIONS_MAX)
    ]


def replicas_agree(logs: Mapping[str, Sequence[Event]]) -> Iterator[Violation]:
    """Check that all nodes have the same event at each commit_ts that they have reached."""
    first_seen: dict[int, tuple[str, Event]] = {}
    for name, events in logs.items():
        for event in events:
            other, first = first_seen.setdefault(event.commit_ts, (name, event))
            if first != event:
                details = f"{other} has {show(first)}, {name} has {show(event)}"
                yield Violation("replicas_agree", details)
                break
