"""Commits the rows of a run in order from a background thread, and tolerates cluster outages.

A caller waits until its response is committed, but for at most WAIT_TIMEOUT_S. After that the
application continues, and the rows are buffered in memory until the cluster is available again.
"""

import asyncio
import json
import logging
import tempfile
import threading
import time
from collections import deque
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from statehouse import (
    ConflictError,
    InvalidValueError,
    OutcomeUnknownError,
    Ownership,
    Statehouse,
    TooLargeError,
    Transaction,
    TransactionAbortedError,
    UnavailableError,
)
from statehouse._shared.deadline import Deadline
from statehouse.integrations._base.batching import OPERATIONS_MAX
from statehouse.integrations._base.clients import ClientOrUrl
from statehouse.recorder.connection import connect

LOG: Final = logging.getLogger("statehouse.recorder")

# Requests are stored as differences to earlier ones, and the run's key holds the totals.
_OWNERSHIP: Final = Ownership(
    "recorded runs",
    keys=[f"runs/*/{key}" for key in ("recorder", "calls/*", "requests/*", "responses/*")],
    advice=(
        "select your own keys with prefix=, roll back the whole agent, or continue from a call with"
        " the recorder's fork()"
    ),
)

WAIT_TIMEOUT_S: Final = 2.0
"""Longer than a leader failover."""
END_TIMEOUT_S: Final = 30.0
RETRY_S: Final = 0.5
TRANSACTION_BYTES_MAX: Final = 1_500_000
REASON_LENGTH_MAX: Final = 500

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))

Rows = dict[str, Any]
"""Values by key suffix, relative to the run's key. "" is the run itself."""


@dataclass
class Entry:
    """Rows that are committed together, and their deadline."""

    rows: Rows
    reason: str
    due_s: float
    written: Future[None] = field(default_factory=Future)

    @cached_property
    def size_bytes(self) -> int:
        """The encoded size of all values."""
        return sum(map(_size, self.rows.values()))


class RunWriter:
    """Writes one run. `run_key` is the run's key, and `since` that key's last commit_ts."""

    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        run_id: str,
        run_key: str,
        *,
        since: int = 0,
    ) -> None:
        self._client = client
        self._names = agent_id, run_id, run_key
        self._since = since
        self._recorder_id = ""
        self._entries: deque[Entry] = deque()
        self._batch: list[Entry] = []
        self._changed = threading.Condition()
        self._is_closing = False
        self._is_behind = False
        self._is_abandoned = False
        self._thread = threading.Thread(target=self._work, name=f"record {run_id}", daemon=True)

    def start(self, rows: Rows, reason: str) -> None:
        """Commit the first rows and start the thread. Raises the client's errors."""
        self._recorder_id = rows[""]["recorder"]
        self.commit(rows, reason)
        self._thread.start()

    def commit(self, rows: Rows, reason: str) -> None:
        """Commit rows immediately. Raises the client's errors."""
        self._commit([Entry(rows, reason, 0)])

    def resume(self, recorder: str) -> None:
        """Continue from the stored run. Raises ConflictError if another process took it over.

        It rewrites the run's key. That fences off earlier commits that are still in flight, which
        could otherwise replace newer rows.
        """
        agent_id, run_id, run_key = self._names

        def fence(tx: Transaction) -> Transaction | None:
            info: Any = tx.get(agent_id, run_key)
            if info is None or info["recorder"] != recorder:
                tx.abort()
                return None
            tx.write(agent_id, run_key, info)
            return tx

        tx = self._client.transact(fence, actor="recorder", reason="recovering", run_id=run_id)
        if tx is None:
            raise ConflictError(f"another process has taken over {self}")
        self._recorder_id, self._since = recorder, tx.commit_ts

    def write(self, rows: Rows, reason: str = "", *, within_s: float = 0) -> Future[None]:
        """Queue rows, to be committed within `within_s` seconds or with the next due rows."""
        entry = Entry(rows, reason, time.monotonic() + within_s)
        with self._changed:
            if self._is_closing:
                LOG.warning("%s has ended, so this is not recorded: %s", self, reason)
                entry.written.set_result(None)
            else:
                self._entries.append(entry)
                self._changed.notify_all()
        return entry.written

    def wait(self, written: Future[None]) -> None:
        """Wait until the rows are committed, or the cluster has been unavailable for too long."""
        deadline = Deadline(time.monotonic(), WAIT_TIMEOUT_S)
        while not (self._is_behind or written.done()):
            try:
                written.result(deadline.time_left_s(time.monotonic()))
            except TimeoutError:
                self._start_buffering_unless_stalled(deadline)

    async def wait_async(self, written: Future[None]) -> None:
        """The async version of `wait`."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # Running under trio.
            self.wait(written)
        deadline = Deadline(time.monotonic(), WAIT_TIMEOUT_S)
        while not (self._is_behind or written.done()):
            timeout_s = deadline.time_left_s(time.monotonic())
            try:
                await asyncio.wait_for(asyncio.shield(asyncio.wrap_future(written)), timeout_s)
            except TimeoutError:
                self._start_buffering_unless_stalled(deadline)

    def close(self) -> None:
        """Flush and stop the thread. Rows that cannot be committed are saved to a file."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        deadline = Deadline(time.monotonic(), END_TIMEOUT_S)
        self._thread.join(END_TIMEOUT_S)
        while self._thread.is_alive() and deadline.extend_if_stalled(time.monotonic()):
            self._thread.join(deadline.time_left_s(time.monotonic()))
        with self._changed:
            self._is_abandoned = True
            rows = _merge([*self._batch, *self._entries])
        if rows:
            names = dict(zip(("agent_id", "run_id", "stem"), self._names, strict=True))
            descriptor, path = tempfile.mkstemp(prefix="statehouse-run-", suffix=".json")
            with open(descriptor, "w", encoding="utf-8") as file:
                json.dump(names | {"recorder": self._recorder_id, "rows": rows}, file)
            LOG.error(
                "%s: its last %d rows are in %s; recover() writes them", self, len(rows), path
            )

    def _work(self) -> None:
        while batch := self._next_batch():
            try:
                self._commit_until_resolved(batch)
            except Exception as error:
                if not self._is_abandoned:
                    LOG.error("%s is no longer being recorded: %s", self, error)
                with self._changed:
                    self._is_behind = True
                    for entry in [*batch, *self._entries]:
                        entry.written.set_result(None)
                return
            with self._changed:
                self._batch = []
                if self._is_behind and not self._entries:
                    self._is_behind = False
                    LOG.warning("%s: recording has caught up; nothing is missing", self)
            for entry in batch:
                entry.written.set_result(None)

    def _next_batch(self) -> list[Entry]:
        """Wait for the next batch to be due, and return it. It is empty after `close`."""
        with self._changed:
            while not self._is_closing:
                due_s = min((entry.due_s for entry in self._entries), default=None)
                remaining_s = None if due_s is None else due_s - time.monotonic()
                if remaining_s is not None and remaining_s <= 0:
                    break
                self._changed.wait(remaining_s)
            size_bytes = row_count = 0
            while self._entries:
                size_bytes += self._entries[0].size_bytes
                row_count += len(self._entries[0].rows)
                is_full = size_bytes > TRANSACTION_BYTES_MAX or row_count > OPERATIONS_MAX
                if self._batch and is_full:
                    break
                self._batch.append(self._entries.popleft())
            return list(self._batch)

    def _commit_until_resolved(self, batch: list[Entry]) -> None:
        """Commit rows, and rewrite them if a long outage left the outcome permanently unknown."""
        try:
            self._commit(batch)
        except OutcomeUnknownError as error:
            if not error.is_final or self._is_abandoned:
                raise
            self.resume(self._recorder_id)
            self._commit_until_resolved(batch)

    def _commit(self, batch: list[Entry]) -> None:
        agent_id, _, run_key = self._names
        # If a call starts and ends in one batch, keep only the `reason` of its end.
        reasons = {min(entry.rows.keys() - {""}, default=""): entry.reason for entry in batch}
        reason = "; ".join(filter(None, reasons.values()))[:REASON_LENGTH_MAX]
        tx = self._begin(reason)
        rows = _merge(batch)
        if "" not in rows:
            # Another process may have taken over the run.
            tx.require(agent_id, run_key, unchanged_since=self._since)
        for key, value in rows.items():
            # The id of a deleted run may be reused.
            since = None if key else self._since or None
            write = partial(tx.write, if_absent=not (key or since), if_unchanged_since=since)
            try:
                write(agent_id, run_key + key, value)
            except (InvalidValueError, TooLargeError) as error:
                LOG.warning("%s: %s cannot be recorded: %s", self, key, error)
                write(agent_id, run_key + key, {"lost": str(error)})
        if "" in rows:
            tx.own(agent_id, _OWNERSHIP)
        commit_ts = self._send(tx)
        if "" in rows:
            self._since = commit_ts

    def _begin(self, reason: str) -> Transaction:
        return self._client.begin_transaction(
            actor="recorder", reason=reason, run_id=self._names[1]
        )

    def _send(self, tx: Transaction) -> int:
        """Commit. Once the thread is running, retry for as long as the cluster is unavailable."""
        while True:
            try:
                return tx.commit()
            except (OutcomeUnknownError, TransactionAbortedError) as error:
                # Other errors, such as a closed client, are permanent.
                is_unavailable = isinstance(error.cause, UnavailableError | OutcomeUnknownError)
                is_final = isinstance(error, OutcomeUnknownError) and error.is_final
                is_stopped = self._is_abandoned or not self._thread.is_alive()
                if is_final or is_stopped or not is_unavailable:
                    raise
            self._start_buffering()
            time.sleep(RETRY_S)

    def _start_buffering_unless_stalled(self, deadline: Deadline) -> None:
        if not deadline.extend_if_stalled(time.monotonic()):
            self._start_buffering()

    def _start_buffering(self) -> None:
        with self._changed:
            if self._is_behind:
                return
            self._is_behind = True
        LOG.warning(
            "%s: the cluster is not accepting commits. The application continues, and its calls"
            " are buffered in memory until the cluster is available",
            self,
        )

    def __str__(self) -> str:
        agent_id, run_id, _ = self._names
        return f"run {run_id!r} of agent {agent_id!r}"


def recover(path: Path | str, client: ClientOrUrl = None) -> None:
    """Commit the rows that a run saved to a file during an outage, then delete the file.

    Args:
        path: The file, whose name was logged when the run ended.
        client: A client or a URL. Defaults to `Statehouse()`.

    Raises:
        ConflictError: Another process has resumed the run.
        TransactionError: A commit failed. The file is kept, so the call can be repeated.
    """
    if not isinstance(client, Statehouse):
        with connect(client) as own_client:
            return recover(path, own_client)
    path = Path(path)
    stored = json.loads(path.read_text("utf-8"))
    writer = RunWriter(client, stored["agent_id"], stored["run_id"], stored["stem"])
    writer.resume(stored["recorder"])
    for key, value in stored["rows"].items():
        writer.commit({key: value}, "recovered")
    path.unlink()


def _merge(batch: list[Entry]) -> Rows:
    """Merge entries into the last value of each key, in write order."""
    rows: Rows = {}
    for entry in batch:
        for key, value in entry.rows.items():
            rows.pop(key, None)
            rows[key] = value
    return rows


def _size(value: Any) -> int:
    """Return the encoded size of a value in bytes."""
    try:
        return len(_ENCODER.encode(value).encode())
    except (TypeError, ValueError, RecursionError):
        return 0  # The write will reject it.
