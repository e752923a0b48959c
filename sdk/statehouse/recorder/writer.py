"""Writes the rows of a run in order, from a thread of its own, and outlives an absent cluster.

Who made a call waits until its answer is on record, but only for PATIENCE_S: then the program goes
on, its rows stay in memory, and the thread writes them when the cluster is back.
"""

from __future__ import annotations

import asyncio
import json
import logging
import tempfile
import threading
import time
from collections import deque
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from statehouse import (
    ConflictError,
    InvalidValueError,
    OutcomeUnknownError,
    TransactionAbortedError,
    UnavailableError,
)
from statehouse.integrations.batching import OPERATIONS_MAX

if TYPE_CHECKING:
    from statehouse import Claim, Statehouse, Transaction

LOG: Final = logging.getLogger("statehouse.recorder")

PATIENCE_S: Final = 2.0
"""Longer than a cluster takes to replace a dead leader."""
END_TIMEOUT_S: Final = 30.0
RETRY_S: Final = 0.5
VALUE_BYTES_MAX: Final = 1_000_000
TRANSACTION_BYTES_MAX: Final = 1_500_000
REASON_MAX: Final = 500

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))

Rows = dict[str, Any]
"""Values by what their keys have behind that of the run; "" is the run itself."""


@dataclass
class Entry:
    """Rows that are written together, and when they must be."""

    rows: Rows
    reason: str
    due_s: float
    written: Future[None] = field(default_factory=Future)

    @cached_property
    def size_bytes(self) -> int:
        """Of all values as they are stored."""
        return sum(map(_size, self.rows.values()))


class Journal:
    """The record of one run; `stem` is the key of the run, `since` its last commit_ts."""

    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        run_id: str,
        stem: str,
        *,
        since: int = 0,
        claim: Claim | None = None,
    ) -> None:
        self._client = client
        self._names = agent_id, run_id, stem
        self._since = since
        self._recorder = ""
        self._claim = claim
        self._entries: deque[Entry] = deque()
        self._batch: list[Entry] = []
        self._changed = threading.Condition()
        self._is_closing = False
        self._is_behind = False
        self._is_given_up = False
        self._thread = threading.Thread(target=self._work, name=f"record {run_id}", daemon=True)

    def start(self, rows: Rows, reason: str) -> None:
        """Writes the first rows and starts the thread; raises what the client does."""
        self._recorder = rows[""]["recorder"]
        self.commit(rows, reason)
        self._thread.start()

    def commit(self, rows: Rows, reason: str) -> None:
        """Writes rows at once; raises what the client does."""
        self._commit([Entry(rows, reason, 0)])

    def resume(self, recorder: str) -> None:
        """Goes on with a run as it is now; ConflictError if another program has gone on with it."""
        agent_id, _, stem = self._names
        head: Any = self._client.get_state(agent_id, stem)
        if not head.exists or head.value["recorder"] != recorder:
            raise ConflictError(f"another program has gone on with {self}")
        self._recorder, self._since = recorder, head.commit_ts

    def write(self, rows: Rows, reason: str = "", *, within_s: float = 0) -> Future[None]:
        """Takes rows that are written within that time, or with the next that are due."""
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
        """Returns when the rows are on record, or the cluster has been away for too long."""
        if not self._is_behind:
            try:
                written.result(PATIENCE_S)
            except TimeoutError:
                self._fall_behind()

    async def wait_async(self, written: Future[None]) -> None:
        """As `wait`, on an event loop."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # trio's
            self.wait(written)
        if not (self._is_behind or written.done()):
            try:
                await asyncio.wait_for(asyncio.shield(asyncio.wrap_future(written)), PATIENCE_S)
            except TimeoutError:
                self._fall_behind()

    def close(self) -> None:
        """Writes what is left and ends the thread; what cannot be written goes to a file."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        self._thread.join(END_TIMEOUT_S)
        with self._changed:
            self._is_given_up = True
            rows = _together([*self._batch, *self._entries])
        if rows:
            names = dict(zip(("agent_id", "run_id", "stem"), self._names, strict=True))
            descriptor, path = tempfile.mkstemp(prefix="statehouse-run-", suffix=".json")
            with open(descriptor, "w", encoding="utf-8") as file:
                json.dump(names | {"recorder": self._recorder, "rows": rows}, file)
            LOG.error(
                "%s: its last %d rows are in %s; recover() writes them", self, len(rows), path
            )

    def _work(self) -> None:
        while batch := self._next():
            try:
                self._commit_at_last(batch)
            except Exception as error:
                if not self._is_given_up:
                    LOG.error("%s is no longer recorded: %s", self, error)
                with self._changed:
                    self._is_behind = True
                    for entry in [*batch, *self._entries]:
                        entry.written.set_result(None)
                return
            with self._changed:
                self._batch = []
                if self._is_behind and not self._entries:
                    self._is_behind = False
                    LOG.warning("%s is on record again; nothing is missing", self)
            for entry in batch:
                entry.written.set_result(None)

    def _next(self) -> list[Entry]:
        """The entries of the next commit, when they are due; none at the end."""
        with self._changed:
            while not self._is_closing:
                due_s = min((entry.due_s for entry in self._entries), default=None)
                left_s = None if due_s is None else due_s - time.monotonic()
                if left_s is not None and left_s <= 0:
                    break
                self._changed.wait(left_s)
            size_bytes = rows = 0
            while self._entries:
                size_bytes += self._entries[0].size_bytes
                rows += len(self._entries[0].rows)
                is_full = size_bytes > TRANSACTION_BYTES_MAX or rows > OPERATIONS_MAX
                if self._batch and is_full:
                    break
                self._batch.append(self._entries.popleft())
            return list(self._batch)

    def _commit_at_last(self, batch: list[Entry]) -> None:
        """Commits rows; again, if the cluster has forgotten whether it did, as after a night."""
        try:
            self._commit(batch)
        except OutcomeUnknownError as error:
            if not error.is_final:
                raise
            self.resume(self._recorder)
            self._commit_at_last(batch)

    def _commit(self, batch: list[Entry]) -> None:
        agent_id, _, stem = self._names
        # The reason of a call's end replaces that of its beginning.
        reasons = {min(entry.rows.keys() - {""}, default=""): entry.reason for entry in batch}
        reason = "; ".join(filter(None, reasons.values()))[:REASON_MAX]
        may_be_large = any(entry.size_bytes > VALUE_BYTES_MAX for entry in batch)
        tx = self._begin(reason)
        rows = _together(batch)
        if "" not in rows:
            # Another program may have taken the run over.
            tx.require(agent_id, stem, unchanged_since=self._since)
        for key, value in rows.items():
            # A run that was forgotten may begin anew.
            since = None if key else self._since or None
            is_first = not (key or since)
            if may_be_large:
                value = self._cut(key, value)
            try:
                tx.write(agent_id, stem + key, value, if_absent=is_first, if_unchanged_since=since)
            except InvalidValueError as error:
                LOG.warning("%s: %s cannot be recorded: %s", self, key, error)
                value = {"lost": str(error)}
                tx.write(agent_id, stem + key, value, if_absent=is_first, if_unchanged_since=since)
        commit_ts = self._send(tx)
        if "" in rows:
            self._since = commit_ts

    def _cut(self, key: str, value: Any) -> Any:
        """The value, or where its parts are; these are committed first."""
        if _size(value) <= VALUE_BYTES_MAX:
            return value
        data = _ENCODER.encode(value).encode()
        agent_id, _, stem = self._names
        _, folder, number = key.split("/")
        starts = range(0, len(data), VALUE_BYTES_MAX)
        for part, start in enumerate(starts):
            tx = self._begin(f"part of {folder} {int(number)}")
            name = f"{stem}/parts/{number}/{folder}/{part:04}"
            tx.write(agent_id, name, data[start : start + VALUE_BYTES_MAX])
            self._send(tx)
        return {"parts": len(starts)}

    def _begin(self, reason: str) -> Transaction:
        tx = self._client.begin_transaction(actor="recorder", reason=reason, run_id=self._names[1])
        if self._claim is not None:
            tx.require(self._claim)
        return tx

    def _send(self, tx: Transaction) -> int:
        """Commits, however long the cluster is away once the thread runs."""
        while True:
            try:
                return tx.commit()
            except (OutcomeUnknownError, TransactionAbortedError) as error:
                # Anything else lasts, as that the client was closed.
                is_away = isinstance(error.cause, UnavailableError | OutcomeUnknownError)
                is_final = isinstance(error, OutcomeUnknownError) and error.is_final
                is_over = self._is_given_up or not self._thread.is_alive()
                if is_final or is_over or not is_away:
                    raise
            self._fall_behind()
            time.sleep(RETRY_S)

    def _fall_behind(self) -> None:
        with self._changed:
            if self._is_behind:
                return
            self._is_behind = True
        LOG.warning(
            "%s: the cluster takes no records now. The program goes on, and what it does is kept in"
            " memory until the cluster is back",
            self,
        )

    def __str__(self) -> str:
        agent_id, run_id, _ = self._names
        return f"run {run_id!r} of agent {agent_id!r}"


def recover(path: Path | str, client: Statehouse) -> None:
    """Writes what the end of a run left in a file, and removes the file.

    Raises ConflictError if another program went on with the run, and what else a commit raises.
    """
    path = Path(path)
    stored = json.loads(path.read_text("utf-8"))
    journal = Journal(client, stored["agent_id"], stored["run_id"], stored["stem"])
    journal.resume(stored["recorder"])
    for key, value in stored["rows"].items():
        journal.commit({key: value}, "recovered")
    path.unlink()


def _together(batch: list[Entry]) -> Rows:
    """The last value of each key, in the order in which these were written."""
    rows: Rows = {}
    for entry in batch:
        for key, value in entry.rows.items():
            rows.pop(key, None)
            rows[key] = value
    return rows


def _size(value: Any) -> int:
    """Bytes of the value as it is stored."""
    try:
        return len(_ENCODER.encode(value).encode())
    except (TypeError, ValueError, RecursionError):
        return 0  # it is refused when it is written
