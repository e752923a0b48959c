"""Invalid histories in which the commits are correct but responses to clients are not."""

import random
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from tests.checkers.forging import (
    LINEARIZABILITY,
    ORDER,
    ForgeryRegistry,
    commits_of,
    gets_of,
    keys_of,
    pick,
    precedes,
    served,
    uncertain_keys,
)
from tests.checkers.history import OK, Commit, Event, Get, Operation, Replay, Row, Scan
from tests.checkers.rewriting import log_of, renumbered, store_of, swapped, with_response
from tests.checkers.traffic import RecordedRun

KINDS = ForgeryRegistry()


# -- Reads served at the wrong commit_ts


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def stale_read(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A linearizable read misses a commit that returned before the read was called."""
    pair = pick(
        rng,
        (
            (get, op)
            for get in gets_of(run)
            for op in commits_of(run)
            if precedes(op, get) and keys_of(op) & set(get.keys)
        ),
    )
    return pair and served(run, pair[0], pair[1].commit_ts - 1)


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def read_goes_back(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read misses a write that an earlier read has already observed."""
    candidates = []
    gets = gets_of(run)
    for before in gets:
        for after in gets:
            if precedes(before, after):
                commit_timestamps = (
                    row.commit_ts or 0 for row in before.rows if row.key in after.keys
                )
                if newest := max(commit_timestamps, default=0):
                    candidates.append((after, newest - 1))
    choice = pick(rng, candidates)
    return choice and served(run, *choice)


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def read_of_the_future(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read returns a write that was sent only after the read returned."""
    uncertain = uncertain_keys(run)
    pair = pick(
        rng,
        (
            (get, op)
            for get in gets_of(run)
            for op in commits_of(run)
            if precedes(get, op) and (keys_of(op) - uncertain) & set(get.keys)
        ),
    )
    return pair and served(run, pair[0], pair[1].commit_ts)


@KINDS.detected_by(ORDER)
def session_goes_back(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A client misses its own last commit, within a single clock tick."""
    candidates = []
    for before, after in _consecutive_pairs(run):
        if isinstance(before, Commit) and isinstance(after, Get) and after.at is None:
            backdated_read = replace(after, called_at_ns=before.returned_at_ns or 0)
            if not after.stale and before.outcome == OK:
                candidates.append((before.commit_ts - 1, after, backdated_read))
    choice = pick(rng, candidates)
    if choice is None:
        return None
    served_at, original_read, backdated_read = choice
    response = with_response(
        store_of(log_of(run.events)), replace(backdated_read, served_at=served_at)
    )
    return swapped(run, original_read, response)


def _consecutive_pairs(run: RecordedRun) -> list[tuple[Operation, Operation]]:
    """Return all pairs of consecutive operations of the same client."""
    last: dict[str, Operation] = {}
    candidates = []
    for op in run.history:
        if op.client in last:
            candidates.append((last[op.client], op))
        last[op.client] = op
    return candidates


# -- Wrong read results


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def phantom_value(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read returns a value that was never written."""
    target = pick(rng, gets_of(run))
    if target is None:
        return None
    return swapped(run, target, _with_row(target, replace(target.rows[0], value="nowhere")))


@KINDS.detected_by(ORDER)
def wrong_commit_ts_of_row(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read returns the right value with the wrong commit_ts."""
    target = pick(rng, gets_of(run))
    if target is None:
        return None
    wrong_row = replace(target.rows[0], commit_ts=(target.rows[0].commit_ts or 0) + 1)
    return swapped(run, target, _with_row(target, wrong_row))


def _with_row(op: Get, row: Row) -> Get:
    rows = tuple(row if other.key == row.key else other for other in op.rows)
    return replace(op, rows=rows)


@KINDS.detected_by(ORDER)
def time_travel(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A historical read returns the state at a different point."""
    return _served_at_another_point(rng, run, gets_of(run, historical=True))


@KINDS.detected_by(ORDER)
def wrong_stale_read(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A stale read returns a state that differs from the one at its served_at."""
    return _served_at_another_point(
        rng,
        run,
        [op for op in run.history if isinstance(op, Get) and op.stale and op.at is None],
    )


def _served_at_another_point(
    rng: random.Random, run: RecordedRun, targets: list[Get]
) -> RecordedRun | None:
    store = store_of(log_of(run.events))
    candidates = []
    for op in targets:
        for point in range(len(run.events) + 1):
            rows = tuple(store.get(key, point) for key in op.keys)
            if rows != op.rows:
                candidates.append((op, rows))
    choice = pick(rng, candidates)
    return choice and swapped(run, choice[0], replace(choice[0], rows=choice[1]))


@KINDS.detected_by(ORDER)
def torn_transaction(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read of two keys sees one write of a commit and not the other."""
    store = store_of(log_of(run.events))
    candidates = []
    for op in gets_of(run):
        for row in op.rows:
            others = [other for other in op.rows if other.commit_ts == row.commit_ts]
            if row.commit_ts and len(others) > 1:
                candidates.append((op, store.get(row.key, row.commit_ts - 1)))
    choice = pick(rng, candidates)
    return choice and swapped(run, choice[0], _with_row(*choice))


@KINDS.detected_by(ORDER)
def scan_misses_a_row(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A scan omits a live key."""
    target = pick(rng, (op for op in run.history if isinstance(op, Scan) and op.rows))
    if target is None:
        return None
    omitted = rng.choice(target.rows)
    return swapped(
        run, target, replace(target, rows=tuple(row for row in target.rows if row is not omitted))
    )


@KINDS.detected_by(ORDER)
def scan_out_of_order(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A scan returns its rows out of key order."""
    target = pick(rng, (op for op in run.history if isinstance(op, Scan) and len(op.rows) > 1))
    if target is None:
        return None
    return swapped(run, target, replace(target, rows=target.rows[::-1]))


@KINDS.detected_by(ORDER)
def beyond_the_log(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read is served at a commit_ts that does not exist."""
    last = len(run.events)
    target = pick(rng, (op for op in gets_of(run) if op.served_at == last))
    if target is None:
        return None
    return swapped(run, target, replace(target, served_at=last + 1))


@KINDS.detected_by(ORDER)
def future_point_served(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A read at a future point succeeds instead of being rejected."""
    target = pick(rng, (op for op in gets_of(run) if op.served_at < len(run.events)))
    if target is None:
        return None
    future_read = replace(target, at=target.served_at + 1)
    return swapped(run, target, with_response(store_of(log_of(run.events)), future_read))


# -- The log


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def version_gap(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A key skips a version, consistently in the log and in all responses."""
    uncertain = uncertain_keys(run)
    choice = pick(
        rng,
        ((key, op.commit_ts) for op in commits_of(run) for key in sorted(keys_of(op) - uncertain)),
    )
    return choice and _shifted_versions(run, *choice)


def _shifted_versions(run: RecordedRun, key: str, commit_ts: int) -> RecordedRun:
    """Increment every version of the key from `commit_ts` on."""

    def shift_event(event: Event) -> Event:
        if event.commit_ts < commit_ts:
            return event
        writes = (
            replace(write, version=write.version + (write.key == key)) for write in event.writes
        )
        return replace(event, writes=tuple(writes))

    def shift_operation(op: Operation) -> Operation:
        if isinstance(op, Commit):
            if op.outcome != OK or op.commit_ts < commit_ts:
                return op
            pairs = zip(op.writes, op.versions, strict=True)
            return replace(
                op, versions=tuple(version + (write.key == key) for write, version in pairs)
            )
        if isinstance(op, Replay):
            return replace(op, events=tuple(map(shift_event, op.events)))
        rows = (
            replace(row, version=row.version + 1)
            if row.key == key and (row.commit_ts or 0) >= commit_ts
            else row
            for row in op.rows
        )
        return replace(op, rows=tuple(rows))

    return RecordedRun(list(map(shift_operation, run.history)), list(map(shift_event, run.events)))


@KINDS.detected_by(ORDER)
def log_gap(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """The log skips a commit_ts."""
    index = rng.randint(1, len(run.events))
    return renumbered(run, lambda old: old + (old >= index))


@KINDS.detected_by(ORDER)
def log_repeats_a_number(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """Two events have one commit_ts."""
    index = rng.randrange(1, len(run.events))
    events = list(run.events)
    events[index] = replace(events[index], commit_ts=events[index - 1].commit_ts)
    return RecordedRun(run.history, events)


@KINDS.detected_by(ORDER)
def clock_goes_back(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """An event's committed_at is earlier than its predecessor's."""
    index = rng.randrange(1, len(run.events))
    committed_at_us = run.events[index - 1].committed_at_us - rng.choice((1, 3_600_000_000))
    events = list(run.events)
    events[index] = replace(events[index], committed_at_us=committed_at_us)
    history = [
        replace(op, events=tuple(replace(event, committed_at_us=0) for event in op.events))
        if isinstance(op, Replay)
        else op
        for op in run.history
    ]
    return RecordedRun(history, events)


# -- Replays


@KINDS.detected_by(ORDER)
def replay_gap(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A replay omits an event."""
    return _alter_replay(rng, run, 1, lambda events, index: [*events[:index], *events[index + 1 :]])


@KINDS.detected_by(ORDER)
def replay_repeat(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A replay returns an event twice, as after a faulty reconnect."""
    return _alter_replay(rng, run, 1, lambda events, index: [*events[: index + 1], *events[index:]])


@KINDS.detected_by(ORDER)
def replay_out_of_order(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A replay returns its events out of order."""
    return _alter_replay(rng, run, 2, lambda events, _: events[::-1])


@KINDS.detected_by(ORDER)
def replay_with_wrong_hash(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A replay returns an event with a different hash."""

    def rewritten(events: Sequence[Event], index: int) -> list[Event]:
        other = replace(events[index], chain="another")
        return [*events[:index], other, *events[index + 1 :]]

    return _alter_replay(rng, run, 1, rewritten)


def _alter_replay(
    rng: random.Random,
    run: RecordedRun,
    events_min: int,
    change: Callable[[Sequence[Event], int], Sequence[Event]],
) -> RecordedRun | None:
    replays = (op for op in run.history if isinstance(op, Replay))
    target = pick(rng, (op for op in replays if len(op.events) >= events_min))
    if target is None:
        return None
    events = tuple(change(target.events, rng.randrange(len(target.events))))
    return swapped(run, target, replace(target, events=events))
