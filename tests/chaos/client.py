"""A chaos client. Each public method performs one operation and records it in the history.

The key set is small, so that clients contend, and changes every few seconds, so that no key's
history grows too long for the linearizability search. Errors that faults can cause are recorded as
outcomes; all others are raised.
"""

import hashlib
import json
import random
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from statehouse import (
    ConflictError,
    OutcomeUnknownError,
    ReplayEvent,
    Statehouse,
    StateResult,
    Transaction,
    TransactionAbortedError,
    UnavailableError,
)
from tests.checkers import history
from tests.checkers.history import now_ns

T = TypeVar("T")

AGENTS = ("ada", "bob", "cyd")
KEYS = 12
KEY_ROTATION_S = 4.0
TEXT_MAX = 120
PAD_BYTES = (0, 0, 0, 40, 40, 400, 1500, 1500, 6000, 40_000)
REPLAY_EVENTS_MAX = 20
RETRY_PROBABILITY = 0.6


class Client:
    """A client that performs one operation at a time."""

    def __init__(
        self,
        name: str,
        endpoints_file: Path,
        timeout_s: float,
        rng: random.Random,
        recorder: history.Recorder,
        *,
        follower_reads: bool,
    ) -> None:
        self._name = name
        self._endpoints_file = endpoints_file
        self._timeout_s = timeout_s
        self._follower_reads = follower_reads
        self._rng = rng
        self._recorder = recorder
        self._count = 0
        self._seen_ts = 0
        self._statehouse = self._connect()

    def close(self) -> None:
        self._statehouse.close()

    def reconnect(self) -> None:
        """Simulate a restart of the application."""
        self._statehouse.close()
        self._statehouse = self._connect()

    def _connect(self) -> Statehouse:
        """Connect with the current list of nodes, which excludes nodes added later."""
        return Statehouse(
            self._endpoints_file.read_text(),
            timeout=self._timeout_s,
            follower_reads=self._follower_reads,
        )

    # -- commits

    def write(self) -> None:
        tx = self._statehouse.begin_transaction()
        self._commit(tx, [self._put(tx, *self._random_key())])

    def write_several(self) -> None:
        """Write or delete several keys, possibly the same key twice."""
        tx = self._statehouse.begin_transaction()
        locations = [self._random_key() for _ in range(self._rng.randint(2, 4))]
        self._commit(
            tx,
            [
                self._remove(tx, *location)
                if self._rng.random() < 0.2
                else self._put(tx, *location)
                for location in locations
            ],
        )

    def write_with_attributes(self) -> None:
        """Write a key, and name it in its agent's attributes for `find_and_get`."""
        agent, key = self._random_key()
        tx = self._statehouse.begin_transaction()
        write = self._put(tx, agent, key)
        tx.set_attributes(agent, {"written": key})
        self._commit(tx, [write])

    def delete(self) -> None:
        tx = self._statehouse.begin_transaction()
        self._commit(tx, [self._remove(tx, *self._random_key())])

    def read_and_write(self) -> None:
        """A read-modify-write transaction that also depends on a second key."""
        tx = self._statehouse.begin_transaction()
        locations = list(dict.fromkeys([self._random_key(), self._random_key()]))
        preconditions: list[history.Precondition] = []
        at: int | None = None
        for agent, key in locations:
            result = self._read_in(tx, agent, key, at)
            if result is None:
                return
            preconditions.append(
                history.Precondition(_flat_key(agent, key), "version", result.version)
            )
            at = result.served_at
        self._commit(tx, [self._put(tx, *locations[0])], preconditions)

    def write_if(self) -> None:
        """A conditional write whose precondition may fail."""
        agent, key = self._random_key()
        flat_key = _flat_key(agent, key)
        precondition = self._rng.choice(
            [
                history.Precondition(flat_key, "version", self._rng.randint(0, 3)),
                history.Precondition(flat_key, "absent"),
                history.Precondition(flat_key, "unchanged_since", self._past_commit_ts()),
            ]
        )
        absent = precondition.expectation == "absent"
        condition: dict[str, Any] = {
            precondition.expectation: True if absent else precondition.number
        }
        tx = self._statehouse.begin_transaction()
        tx.require(agent, key, **condition)
        self._commit(tx, [self._put(tx, agent, key)], [precondition])

    # -- reads

    def get(self) -> None:
        agent, key = self._random_key()
        self._get([_flat_key(agent, key)], lambda: [self._statehouse.get_state(agent, key)])

    def get_at(self) -> None:
        """A historical read; recorded as stale because it does not observe the latest state."""
        agent, key = self._random_key()
        at = self._past_commit_ts()
        if at:
            self._get(
                [_flat_key(agent, key)],
                lambda: [self._statehouse.get_state(agent, key, at=at)],
                at=at,
                stale=True,
            )

    def get_stale(self) -> None:
        agent, key = self._random_key()
        self._get(
            [_flat_key(agent, key)],
            lambda: [self._statehouse.get_state(agent, key, stale=True)],
            stale=True,
        )

    def get_many(self) -> None:
        agent, key = self._random_key()
        keys = list(dict.fromkeys([key, self._random_key()[1], self._random_key()[1]]))
        self._get(
            [_flat_key(agent, key) for key in keys],
            lambda: list(self._statehouse.get_many(agent, keys).values()),
        )

    def scan(self) -> None:
        agent, prefix = self._rng.choice(AGENTS), f"{_key_generation()}-"
        called_at_ns = now_ns()
        results = self._attempt(lambda: self._statehouse.scan_prefix(agent, prefix))
        if results:
            self._record(
                history.Scan(
                    prefix=_flat_key(agent, prefix),
                    served_at=results[0].served_at,
                    rows=tuple(_row(_flat_key(agent, record.key), record) for record in results),
                    **self._times(called_at_ns, history.OK),
                )
            )

    def find_and_get(self) -> None:
        """List the agents, and read the key that the newest attributes name.

        The listing is recorded as a read of no keys at the commit that it has shown, so no later
        read of any client may be older. It counts as stale because it shows only some commits.
        """
        called_at_ns = now_ns()
        found = self._attempt(self._statehouse.find_agents)
        if not found:
            return
        newest = max(found, key=lambda agent: agent.commit_ts)
        times = self._times(called_at_ns, history.OK)
        self._record(history.Get(keys=(), stale=True, served_at=newest.commit_ts, **times))
        agent, (key,) = newest.agent_id, newest.attributes["written"]
        self._get([_flat_key(agent, key)], lambda: [self._statehouse.get_state(agent, key)])

    def replay(self) -> None:
        """Replay the most recent events that this client has seen, and newer ones."""
        after = max(self._seen_ts - self._rng.randint(1, REPLAY_EVENTS_MAX), 0)
        called_at_ns = now_ns()
        results = self._attempt(
            lambda: list(self._statehouse.replay(start_ts=after + 1, limit=REPLAY_EVENTS_MAX))
        )
        if results:
            self._record(
                history.Replay(
                    after=after,
                    stale=True,
                    served_at=results[-1].commit_ts,
                    events=tuple(event_of(result) for result in results),
                    **self._times(called_at_ns, history.OK),
                )
            )

    # -- helpers

    def _commit(
        self,
        tx: Transaction,
        writes: list[history.Write],
        preconditions: Sequence[history.Precondition] = (),
    ) -> None:
        fields: dict[str, Any] = {
            "txn_id": tx.txn_id,
            "writes": tuple(writes),
            "preconditions": tuple(preconditions),
        }
        called_at_ns = now_ns()
        outcome = self._outcome(tx)
        if outcome == "conflict":
            fields["conflict"] = True
            outcome = history.FAILED
        if tx.commit_ts is not None:
            fields |= {"commit_ts": tx.commit_ts, "versions": tuple(tx.versions[: len(writes)])}
            self._seen_ts = max(self._seen_ts, tx.commit_ts)
        self._record(history.Commit(**fields, **self._times(called_at_ns, outcome)))

    def _outcome(self, tx: Transaction) -> str:
        """Commit and return the outcome, usually retrying while it is unknown."""
        while True:
            try:
                tx.commit()
            except ConflictError:
                return "conflict"
            except TransactionAbortedError as error:
                if not isinstance(error.cause, UnavailableError):
                    raise
                return history.FAILED
            except OutcomeUnknownError:
                if self._rng.random() >= RETRY_PROBABILITY:
                    return history.UNKNOWN
            else:
                return history.OK

    def _read_in(self, tx: Transaction, agent: str, key: str, at: int | None) -> StateResult | None:
        """Read inside a transaction; `at` is the snapshot of its earlier reads, if any."""
        results: list[StateResult] = []

        def fetch() -> list[StateResult]:
            results.append(tx.get_state(agent, key))
            return results

        self._get([_flat_key(agent, key)], fetch, at=at, stale=at is not None)
        return results[0] if results else None

    def _get(
        self,
        keys: list[str],
        fetch: Callable[[], list[StateResult]],
        *,
        at: int | None = None,
        stale: bool = False,
    ) -> None:
        called_at_ns = now_ns()
        results = self._attempt(fetch)
        times = self._times(called_at_ns, history.FAILED if results is None else history.OK)
        fields: dict[str, Any] = {"keys": tuple(keys), "at": at, "stale": stale}
        if results is not None:
            rows = tuple(_row(key, record) for key, record in zip(keys, results, strict=True))
            fields |= {"served_at": results[0].served_at, "rows": rows}
            if not stale:
                self._seen_ts = max(self._seen_ts, results[0].served_at)
        self._record(history.Get(**fields, **times))

    @staticmethod
    def _attempt(fetch: Callable[[], T]) -> T | None:
        try:
            return fetch()
        except UnavailableError:
            return None

    def _put(self, tx: Transaction, agent: str, key: str) -> history.Write:
        self._count += 1
        pad = "." * self._rng.choice(PAD_BYTES)
        value = {"by": self._name, "n": self._count, "pad": pad}
        tx.write(agent, key, value)
        return history.Write(_flat_key(agent, key), text_of(value))

    @staticmethod
    def _remove(tx: Transaction, agent: str, key: str) -> history.Write:
        tx.delete(agent, key)
        return history.Write(_flat_key(agent, key), None)

    def _random_key(self) -> tuple[str, str]:
        return self._rng.choice(AGENTS), f"{_key_generation()}-{self._rng.randrange(KEYS)}"

    def _past_commit_ts(self) -> int:
        """Return a recent commit_ts that this client knows to exist."""
        return max(self._seen_ts - self._rng.randrange(50), 0)

    def _times(self, called_at_ns: int, outcome: str) -> dict[str, Any]:
        returned_at_ns = None if outcome == history.UNKNOWN else now_ns()
        times = {"called_at_ns": called_at_ns, "returned_at_ns": returned_at_ns}
        return {"client": self._name, "outcome": outcome, **times}

    def _record(self, operation: history.Operation) -> None:
        self._recorder.add(operation)


def text_of(value: object) -> str:
    """Return a value's JSON text for the history, or a digest if it is long."""
    text = json.dumps(value, sort_keys=True)
    if len(text) <= TEXT_MAX:
        return text
    return f"{len(text)} characters {hashlib.sha256(text.encode()).hexdigest()}"


def event_of(event: ReplayEvent) -> history.Event:
    """Convert a replayed event to the checkers' type."""
    return history.Event(
        commit_ts=event.commit_ts,
        txn_id=event.txn_id,
        writes=tuple(_written(event.operations)),
        committed_at_us=_committed_at_us(event),
        chain=event.hash.hex(),
    )


def _written(operations: Iterable[Any]) -> Iterable[history.Written]:
    for operation in operations:
        if operation.system_change is not None:
            continue  # The checkers know only keys, not attributes.
        value = None if operation.deleted else text_of(operation.value)
        yield history.Written(
            _flat_key(operation.agent_id, operation.key), operation.version, value
        )


def _committed_at_us(event: ReplayEvent) -> int:
    return 0 if event.committed_at is None else int(event.committed_at.timestamp() * 1_000_000)


def _row(key: str, result: StateResult) -> history.Row:
    value = text_of(result.value) if result.exists else None
    return history.Row(key, result.version, value, result.commit_ts if result.version else None)


def _flat_key(agent: str, key: str) -> str:
    return f"{agent}/{key}"


def _key_generation() -> int:
    return int(time.monotonic() / KEY_ROTATION_S)
