"""Generates valid histories: randomly overlapping clients on a store that is trivially correct.

Each operation takes effect atomically between its call and its return; an unknown commit does so at
any time after its call, or never. The store shares no code with the oracle, so that a bug in the
oracle cannot hide itself.
"""

from __future__ import annotations

import heapq
import itertools
import random
from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import NamedTuple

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
    Write,
    Written,
)

BEGIN_US = 1_700_000_000_000_000


class RecordedRun(NamedTuple):
    """The history and the log of a run."""

    history: list[Operation]
    events: list[Event]


class Store:
    """All versions of all keys, and the log."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._versions: dict[str, list[Row]] = {}

    @property
    def last_ts(self) -> int:
        return len(self.events)

    def commit(self, txn_id: str, writes: Iterable[Write]) -> Event:
        commit_ts = self.last_ts + 1
        written = []
        for write in writes:
            versions = self._versions.setdefault(write.key, [])
            versions.append(Row(write.key, len(versions) + 1, write.value, commit_ts))
            written.append(Written(write.key, len(versions), write.value))
        event = Event(
            commit_ts, txn_id, tuple(written), BEGIN_US + commit_ts // 2, f"{commit_ts:x}"
        )
        self.events.append(event)
        return event

    def get(self, key: str, at: int) -> Row:
        versions = self._versions.get(key, [])
        index = bisect_right(versions, at, key=attrgetter("commit_ts"))
        return versions[index - 1] if index else Row(key, 0, None, 0)

    def scan(self, prefix: str, at: int) -> tuple[Row, ...]:
        keys = sorted(key for key in self._versions if key.startswith(prefix))
        rows = (self.get(key, at) for key in keys)
        return tuple(row for row in rows if row.value is not None)

    def replay(self, after: int, through: int, prefix: str) -> tuple[Event, ...]:
        events = []
        for event in self.events[after:through]:
            writes = tuple(write for write in event.writes if write.key.startswith(prefix))
            if writes:
                events.append(msgspec.structs.replace(event, writes=writes))
        return tuple(events)

    def allows(self, precondition: Precondition) -> bool:
        row = self.get(precondition.key, self.last_ts)
        match precondition.expectation:
            case "version":
                return row.version == precondition.number
            case "absent":
                return row.value is None
            case _:
                return row.commit_ts is not None and row.commit_ts <= precondition.number


@dataclass(frozen=True)
class Traffic:
    """Workload parameters; the floats are probabilities."""

    clients: int = 5
    operations: int = 80
    keys: int = 4
    tick_ns: int = 1
    """The clock's resolution; with a coarse clock, call and return times often coincide."""
    commits: float = 0.5
    preconditions: float = 0.3
    unknown: float = 0.1
    failed: float = 0.1
    stale: float = 0.1
    at: float = 0.2


@dataclass
class _Run:
    rng: random.Random
    traffic: Traffic
    store: Store = field(default_factory=Store)
    history: list[Operation] = field(default_factory=list)
    now_ns: int = 0
    _queue: list[tuple[int, int, Callable[[], object]]] = field(default_factory=list)
    _numbers: itertools.count[int] = field(default_factory=itertools.count)
    _started_count: int = 0

    def run(self) -> RecordedRun:
        for number in range(self.traffic.clients):
            self._schedule(1_000, partial(self._call_next, f"c{number}"))
        while self._queue:
            self.now_ns, _, action = heapq.heappop(self._queue)
            action()
        return RecordedRun(self.history, self.store.events)

    def _schedule(self, delay_max_ns: int, action: Callable[[], object]) -> None:
        at_ns = self.now_ns + self.rng.randint(1, delay_max_ns)
        heapq.heappush(self._queue, (at_ns, next(self._numbers), action))

    def _chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def _clock_ns(self) -> int:
        return self.now_ns // self.traffic.tick_ns * self.traffic.tick_ns

    def _key(self) -> str:
        return f"{self.rng.choice('ab')}/{self.rng.randrange((self.traffic.keys + 1) // 2)}"

    # -- One operation: called, effective, returned

    def _call_next(self, client: str) -> None:
        if self._started_count == self.traffic.operations:
            return
        self._started_count += 1
        if self._chance(self.traffic.commits):
            self._call_commit(client)
        else:
            self._call_read(client)

    def _return(self, op: Operation) -> None:
        op.returned_at_ns = self._clock_ns()
        self.history.append(op)
        self._schedule(300, lambda: self._call_next(op.client))

    def _call_commit(self, client: str) -> None:
        txn_id = f"t{self._started_count}"
        keys = [self._key() for _ in range(self.rng.choice((1, 1, 2, 3)))]
        values = [None if self._chance(0.2) else f"{txn_id}.{index}" for index in range(len(keys))]
        op = Commit(
            client=client,
            called_at_ns=self._clock_ns(),
            txn_id=txn_id,
            writes=tuple(map(Write, keys, values)),
            preconditions=self._preconditions(),
        )
        if self._chance(self.traffic.unknown):
            if self._chance(0.6):
                self._schedule(4_000, lambda: self._apply(op))
            self._schedule(1_500, lambda: self._give_up(op))
        elif self._chance(self.traffic.failed):
            op.outcome = FAILED
            self._schedule(500, lambda: self._return(op))
        else:
            self._schedule(500, lambda: self._commit(op))

    def _preconditions(self) -> tuple[Precondition, ...]:
        if not self._chance(self.traffic.preconditions):
            return ()
        preconditions = []
        for _ in range(self.rng.choice((1, 1, 2))):
            row = self.store.get(self._key(), self.store.last_ts)
            preconditions.append(
                self.rng.choice(
                    (
                        Precondition(row.key, "version", row.version),
                        Precondition(row.key, "absent"),
                        Precondition(row.key, "unchanged_since", self.store.last_ts),
                    )
                )
            )
        return tuple(preconditions)

    def _apply(self, op: Commit) -> Event | None:
        if all(map(self.store.allows, op.preconditions)):
            return self.store.commit(op.txn_id, op.writes)
        return None

    def _give_up(self, op: Commit) -> None:
        self.history.append(op)
        self._schedule(300, lambda: self._call_next(op.client))

    def _commit(self, op: Commit) -> None:
        event = self._apply(op)
        if event is None:
            op.outcome = FAILED
            op.conflict = True
        else:
            op.outcome = OK
            op.commit_ts = event.commit_ts
            op.versions = tuple(write.version for write in event.writes)
        self._schedule(500, lambda: self._return(op))

    def _call_read(self, client: str) -> None:
        called_at_ns = self._clock_ns()
        self._schedule(500, lambda: self._read(client, called_at_ns))

    def _read(self, client: str, called_at_ns: int) -> None:
        store, rng = self.store, self.rng
        stale = self._chance(self.traffic.stale)
        served_at = (
            rng.randint(max(0, store.last_ts - 5), store.last_ts) if stale else store.last_ts
        )
        at = rng.randint(0, served_at) if self._chance(self.traffic.at) else None
        point = served_at if at is None else at
        prefix = rng.choice(("", "a/", "b/"))
        op: Operation
        match rng.choice("ggggsr"):
            case "g":
                keys = tuple(dict.fromkeys(self._key() for _ in range(rng.choice((1, 1, 2, 3)))))
                op = Get(client=client, called_at_ns=called_at_ns, keys=keys, at=at)
                op.rows = tuple(store.get(key, point) for key in keys)
            case "s":
                op = Scan(client=client, called_at_ns=called_at_ns, prefix=prefix, at=at)
                op.rows = store.scan(prefix, point)
            case _:
                after = rng.randint(max(0, served_at - 20), served_at)
                op = Replay(client=client, called_at_ns=called_at_ns, after=after, prefix=prefix)
                op.events = store.replay(after, served_at, prefix)
        op.stale, op.served_at, op.outcome = stale, served_at, OK
        self._schedule(500, lambda: self._return(op))


def make(rng: random.Random, traffic: Traffic) -> RecordedRun:
    """Generate a valid history and its log."""
    return _Run(rng, traffic).run()


def mixed(rng: random.Random) -> Traffic:
    """Draw random workload parameters."""
    return Traffic(
        clients=rng.choice((1, 2, 5, 9)),
        operations=rng.choice((40, 80, 120)),
        keys=rng.choice((2, 4, 8)),
        tick_ns=rng.choice((1, 1, 100, 400)),
        commits=rng.choice((0.3, 0.5, 0.7)),
        preconditions=rng.choice((0.0, 0.3)),
        unknown=rng.choice((0.0, 0.05, 0.2)),
    )
