"""Rewrites a history to match a modified log.

A forger changes one thing in the log and keeps all responses consistent with that change. This
resembles a real bug, and is harder to detect than a single wrong response.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from tests.checkers.history import OK, Commit, Event, Get, Operation, Read, Replay, Scan, Write
from tests.checkers.traffic import RecordedRun, Store

LoggedCommit = tuple[str, tuple[Write, ...]]
"""The txn_id and writes of a logged commit."""


def log_of(events: Sequence[Event]) -> list[LoggedCommit]:
    return [
        (event.txn_id, tuple(Write(write.key, write.value) for write in event.writes))
        for event in events
    ]


def store_of(log: Sequence[LoggedCommit]) -> Store:
    store = Store()
    for txn_id, writes in log:
        store.commit(txn_id, writes)
    return store


def with_response(store: Store, op: Read) -> Read:
    """Return the read with the store's response at its served_at."""
    if isinstance(op, Replay):
        return replace(op, events=store.replay(op.after, op.served_at, op.prefix))
    point = op.served_at if op.at is None else op.at
    if isinstance(op, Get):
        return replace(op, rows=tuple(store.get(key, point) for key in op.keys))
    return replace(op, rows=store.scan(op.prefix, point))


def rewritten_for(
    run: RecordedRun, log: Sequence[LoggedCommit], map_ts: Callable[[int], int]
) -> RecordedRun:
    """Replay the same calls against another log; `map_ts` maps each old commit_ts to its new one.

    Commits that are not in the new log keep their responses.
    """
    store = store_of(log)
    logged = {event.txn_id: event for event in reversed(store.events)}
    history: list[Operation] = []
    for op in run.history:
        if isinstance(op, Commit):
            event = logged.get(op.txn_id)
            if op.outcome == OK and event is not None:
                logged_versions = [write.version for write in event.writes]
                # Writes that are missing from the log keep their original versions.
                versions = (*logged_versions, *op.versions[len(logged_versions) :])
                op = replace(op, commit_ts=event.commit_ts, versions=versions)
        elif op.outcome == OK:
            op = with_response(store, _remap_read(op, map_ts))
        history.append(op)
    return RecordedRun(history, store.events)


def _remap_read(op: Read, map_ts: Callable[[int], int]) -> Read:
    served_at = map_ts(op.served_at)
    if isinstance(op, Replay):
        return replace(op, served_at=served_at, after=map_ts(op.after))
    if isinstance(op, Get | Scan) and op.at is not None:
        return replace(op, served_at=served_at, at=map_ts(op.at))
    return replace(op, served_at=served_at)


def renumbered(run: RecordedRun, map_ts: Callable[[int], int]) -> RecordedRun:
    """Return the run with every commit_ts mapped through `map_ts`."""

    def event_of(event: Event) -> Event:
        return replace(event, commit_ts=map_ts(event.commit_ts))

    history: list[Operation] = []
    for op in run.history:
        if isinstance(op, Commit):
            preconditions = tuple(
                replace(condition, number=map_ts(condition.number))
                if condition.expectation == "unchanged_since"
                else condition
                for condition in op.preconditions
            )
            commit_ts = map_ts(op.commit_ts) if op.outcome == OK else 0
            history.append(replace(op, commit_ts=commit_ts, preconditions=preconditions))
            continue
        op = _remap_read(op, map_ts)
        if isinstance(op, Replay):
            op = replace(op, events=tuple(map(event_of, op.events)))
        else:
            rows = (replace(row, commit_ts=map_ts(row.commit_ts or 0)) for row in op.rows)
            op = replace(op, rows=tuple(rows))
        history.append(op)
    return RecordedRun(history, [event_of(event) for event in run.events])


def swapped(run: RecordedRun, old: Operation, new: Operation) -> RecordedRun:
    """Return the run with one operation replaced."""
    return RecordedRun([new if op is old else op for op in run.history], run.events)
