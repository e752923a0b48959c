"""A linearizability checker that does not trust the order claimed by the system.

It uses the search of Wing and Gong (1993) with the memoization of Lowe (2017): repeatedly linearize
an operation that no remaining operation precedes in real time and that the model allows, never
visiting a configuration twice. Each key is modeled as a register that counts its writes, so the
versions that clients saw are checked too.

Keys are checked independently, because linearizability is local; transaction atomicity is checked
by order.py. Stale reads, historical reads and replays are ignored.
"""

import itertools
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from tests.checkers.history import (
    FAILED,
    OK,
    UNKNOWN,
    Commit,
    Event,
    Get,
    Operation,
    Precondition,
    Scan,
)
from tests.checkers.violation import Violation

NEVER = float("inf")


@dataclass(frozen=True)
class Limits:
    """Search limits. Exceeding one makes a key undecided, which does not count as a pass."""

    configurations_max: int = 2_000_000
    """Per key."""
    time_s_max: float = 240.0
    """For all keys together."""


LIMITS = Limits()


@dataclass(frozen=True)
class Result:
    violations: tuple[Violation, ...]
    undecided: tuple[str, ...]
    """Keys that could not be decided within the limits."""

    @property
    def ok(self) -> bool:
        return not self.violations and not self.undecided


class Step(NamedTuple):
    """The effect or observation of one operation on one key."""

    called_at_ns: int
    returned_at_ns: float
    """NEVER for an unknown commit, which may take effect at any time after the call, or never."""
    written: tuple[str | None, ...]
    """The values written, in order; empty for a read."""
    conditions: tuple[Precondition, ...]
    """Must hold before the step."""
    rejected: bool
    """The commit was rejected, so a condition must fail and nothing is written."""
    version: int | None
    """The reported version after the step, if any."""
    reads_value: bool
    value: str | None
    """The value that a read returned."""
    operation: Operation


State = tuple[int, str | None]
"""Version and value of a key."""

INITIAL: State = (0, None)


def after(step: Step, state: State) -> State | None:
    """Return the state after the step, or None if the step is impossible in this state."""
    version, value = state
    holds = all(_holds(condition, version, value) for condition in step.conditions)
    if holds == step.rejected:
        return None
    if step.written:
        version += len(step.written)
        value = step.written[-1]
    if step.version is not None and step.version != version:
        return None
    if step.reads_value and step.value != value:
        return None
    return version, value


def _holds(condition: Precondition, version: int, value: str | None) -> bool:
    return version == condition.number if condition.expectation == "version" else value is None


# -- From histories to steps


def resolve(history: Iterable[Operation], events: Iterable[Event]) -> list[Operation]:
    """Drop the unknown commits that are not in the final log, which speeds up the search.

    The log is trusted only for whether a commit happened, not when.
    """
    logged = {event.txn_id for event in events}
    return [
        op
        for op in history
        if not isinstance(op, Commit) or op.outcome != UNKNOWN or op.txn_id in logged
    ]


def steps_by_key(history: Sequence[Operation]) -> dict[str, list[Step]]:
    """Each key's steps in the order they were called."""
    steps: defaultdict[str, list[Step]] = defaultdict(list)
    keys = sorted({key for op in history for key in _keys_of(op)})
    for op in history:
        if isinstance(op, Commit):
            pairs = _steps_of_commit(op)
        elif isinstance(op, Get | Scan):
            pairs = _steps_of_read(op, keys)
        else:
            continue
        for key, step in pairs:
            steps[key].append(step)
    for key_steps in steps.values():
        key_steps.sort(key=lambda step: step.called_at_ns)
    return dict(steps)


def _keys_of(op: Operation) -> Iterator[str]:
    if isinstance(op, Commit):
        yield from (write.key for write in op.writes)
    elif isinstance(op, Get):
        yield from op.keys
    elif isinstance(op, Scan):
        yield from (row.key for row in op.rows)


def _steps_of_commit(op: Commit) -> Iterator[tuple[str, Step]]:
    # unchanged_since refers to a commit_ts, which this checker does not trust.
    conditions = [
        precondition
        for precondition in op.preconditions
        if precondition.expectation != "unchanged_since"
    ]
    if op.outcome == FAILED:
        # With several preconditions, it is unknown which one failed.
        if op.conflict and len(op.preconditions) == 1 and conditions:
            yield conditions[0].key, _step(op, conditions=tuple(conditions), rejected=True)
        return
    for key in {
        *(write.key for write in op.writes),
        *(precondition.key for precondition in conditions),
    }:
        indexes = [index for index, write in enumerate(op.writes) if write.key == key]
        yield (
            key,
            _step(
                op,
                written=tuple(op.writes[index].value for index in indexes),
                conditions=tuple(
                    precondition for precondition in conditions if precondition.key == key
                ),
                version=op.versions[indexes[-1]] if indexes and op.versions else None,
            ),
        )


def _steps_of_read(op: Get | Scan, keys: list[str]) -> Iterator[tuple[str, Step]]:
    if op.outcome != OK or op.stale or op.at is not None:
        return
    for row in op.rows:
        yield row.key, _step(op, version=row.version, reads_value=True, value=row.value)
    if isinstance(op, Scan):
        seen = {row.key for row in op.rows}
        for index in range(bisect_left(keys, op.prefix), len(keys)):
            if not keys[index].startswith(op.prefix):
                break
            if keys[index] not in seen:
                yield keys[index], _step(op, reads_value=True)


def _step(
    op: Operation,
    *,
    written: tuple[str | None, ...] = (),
    conditions: tuple[Precondition, ...] = (),
    rejected: bool = False,
    version: int | None = None,
    reads_value: bool = False,
    value: str | None = None,
) -> Step:
    returned_at_ns = NEVER if op.outcome == UNKNOWN else op.returned_at_ns
    if returned_at_ns is None:
        raise ValueError(f"it has an outcome but no return time: {op}")
    return Step(
        op.called_at_ns,
        returned_at_ns,
        written,
        conditions,
        rejected,
        version,
        reads_value,
        value,
        op,
    )


# -- The search


class Configuration(NamedTuple):
    """A node of the search: the linearized steps and the resulting state."""

    low: int
    """All known steps before this index are linearized."""
    window: int
    """Bit set of the linearized known steps from `low` on; bit 0 is always clear."""
    guessed: int
    """Bit set of the linearized unknown steps."""
    state: State


class Undecided(Exception):
    """The limits were reached."""


def search(steps: Sequence[Step], configurations_max: int, deadline_s: float) -> Step | None:
    """Return None if a linearization exists, otherwise the first step that rules out all.

    The steps called before that step returned form the shortest non-linearizable prefix. `steps`
    must be sorted by call time. Raises Undecided at the limits.
    """
    known = [step for step in steps if step.returned_at_ns != NEVER]
    unknown = [step for step in steps if step.returned_at_ns == NEVER]
    start = Configuration(0, 0, 0, INITIAL)
    visited = {start}
    stack = [start]
    furthest: Step | None = None
    for iteration in itertools.count():
        if not stack:
            break
        if len(visited) > configurations_max or (
            iteration % 256 == 0 and time.monotonic() > deadline_s
        ):
            raise Undecided
        configuration = stack.pop()
        if configuration.low == len(known):
            return None
        first = _first_to_return(known, configuration)
        if furthest is None or first.returned_at_ns > furthest.returned_at_ns:
            furthest = first
        for successor in _successors(known, unknown, configuration, first.returned_at_ns):
            if successor not in visited:
                visited.add(successor)
                stack.append(successor)
    return furthest


def _first_to_return(known: Sequence[Step], configuration: Configuration) -> Step:
    """Return the remaining step that returned first."""
    low, window = configuration.low, configuration.window
    first = known[low]
    for index in range(low + 1, len(known)):
        step = known[index]
        if step.called_at_ns > first.returned_at_ns:
            break
        if not window >> (index - low) & 1 and step.returned_at_ns < first.returned_at_ns:
            first = step
    return first


def _successors(
    known: Sequence[Step], unknown: Sequence[Step], configuration: Configuration, bound_ns: float
) -> list[Configuration]:
    """Return the configurations after one more step, the most promising last."""
    low, window, guessed, state = configuration
    successors: list[Configuration] = []
    for index, step in enumerate(unknown):
        if step.called_at_ns > bound_ns:
            break
        if not guessed >> index & 1 and (next_state := after(step, state)) is not None:
            successors.append(Configuration(low, window, guessed | 1 << index, next_state))
    for index in range(low, len(known)):
        step = known[index]
        if step.called_at_ns > bound_ns:
            break
        if not window >> (index - low) & 1 and (next_state := after(step, state)) is not None:
            successor = _linearize(configuration, index, next_state)
            if not step.written:
                # A read that is valid now can be linearized now without losing any solution.
                return [successor]
            successors.append(successor)
    return successors


def _linearize(configuration: Configuration, index: int, state: State) -> Configuration:
    low = configuration.low
    window = configuration.window | 1 << (index - low)
    while window & 1:
        window >>= 1
        low += 1
    return Configuration(low, window, configuration.guessed, state)


def check(
    history: Sequence[Operation],
    limits: Limits = LIMITS,
) -> Result:
    """Check each key for linearizability."""
    deadline_s = time.monotonic() + limits.time_s_max
    violations: list[Violation] = []
    undecided: list[str] = []
    for key, steps in steps_by_key(history).items():
        try:
            failed_step = search(steps, limits.configurations_max, deadline_s)
        except Undecided:
            undecided.append(key)
            continue
        if failed_step is not None:
            violations.append(Violation("linearizability", _describe(key, steps, failed_step)))
    return Result(tuple(violations), tuple(undecided))


def _describe(key: str, steps: Sequence[Step], failed_step: Step) -> str:
    """Describe the step that cannot be linearized and the steps concurrent with it."""
    concurrent = [
        step
        for step in steps
        if step is not failed_step
        and step.called_at_ns <= failed_step.returned_at_ns
        and step.returned_at_ns >= failed_step.called_at_ns
    ]
    encoded = [
        msgspec.json.encode(step.operation).decode() for step in (failed_step, *concurrent[:10])
    ]
    others = "; ".join(encoded[1:]) or "nothing"
    return f"key {key!r}: no linearization explains {encoded[0]}, concurrent with {others}"
