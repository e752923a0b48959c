# Generated from _async/queue.py by scripts/tools/generate_sync.py; do not edit.
"""A task queue, built only on the public API: appends, leases and transactions.

A task's content and its last error are stored under one key, `tasks/<id>`, so erasing that key
erases the task. Only a marker moves. It counts the attempts, and is in exactly one of three places:

    ready/<id>               ready or leased, in FIFO order
    delayed/<due time>/<id>  waiting, in order of due time, so `claim` never scans them
    failed/<id>              a dead letter

Clocks decide only when a delayed task becomes ready. Leases and transactions decide who owns it.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from random import SystemRandom
from traceback import format_exception_only
from typing import Any, Final, Generic, Self, overload

from statehouse._sync.client import Statehouse
from statehouse._sync.leases import Lease
from statehouse._sync.transaction import Transaction
from statehouse._values.converter import Value, from_json, validator_for
from statehouse._wire.requests import checked_wait_s
from statehouse.errors import (
    InvalidRequestError,
    LeaseHeldError,
    NotFoundError,
    StatehouseError,
    TypeMismatchError,
)
from statehouse.models.queue import DeadLetter
from statehouse.models.state import Get, Scan

_LOG: Final = logging.getLogger("statehouse")

_TASK_PREFIX: Final = "tasks/"
_READY_PREFIX: Final = "ready/"
_DELAYED_PREFIX: Final = "delayed/"
_FAILED_PREFIX: Final = "failed/"

_PAGE_SIZE: Final = 32
_POLL_INTERVAL_S: Final = 0.25
_ERROR_CHARACTERS_MAX: Final = 2000
_BACKOFF_DOUBLINGS_MAX: Final = 64
"""Keeps the backoff of a task with thousands of attempts from overflowing a float."""


class Queue(Generic[Value]):
    """A FIFO queue, stored in one agent, that leases each task to one worker at a time.

    A task that raises is retried with exponential backoff. If a worker dies, its task becomes
    available again when the lease expires. A task that has used up its attempts is a dead letter.

    Example:
        ```python
        queue = Queue(client, "jobs")
        queue.put({"resize": "cat.png"})
        with queue.claim() as task, client.begin_transaction() as tx:
            tx.put("images", task.value["resize"], "resized")
            task.done(tx)
        assert queue.claim() is None
        ```
    """

    @overload
    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        *,
        type: type[Value],
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
        backoff: float | timedelta = 5.0,
        backoff_max: float | timedelta = 600.0,
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[Any],
        client: Statehouse,
        agent_id: str,
        *,
        type: Any = None,
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
        backoff: float | timedelta = 5.0,
        backoff_max: float | timedelta = 600.0,
    ) -> None: ...
    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        *,
        type: Any = None,
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
        backoff: float | timedelta = 5.0,
        backoff_max: float | timedelta = 600.0,
    ) -> None:
        """Open the queue, without contacting the cluster.

        Args:
            client: The client. The queue is in its namespace.
            agent_id: The agent that stores the tasks.
            type: Return tasks as this type. An attempt at one that does not match it fails.
            ttl: The TTL of a task's lease, in seconds or as a timedelta.
            attempts: How many times a task is handed out before it becomes a dead letter.
            backoff: The longest wait after a task's first error, in seconds or as a timedelta. It
                doubles with each attempt. The actual wait is random, and at least half of it.
            backoff_max: The upper limit of the wait, in seconds or as a timedelta.

        Raises:
            InvalidRequestError: A duration is invalid, or the type is not supported.
        """
        if type is not None:
            validator_for(type)
        self.client = client
        self.agent_id = agent_id
        self._type = type
        self._ttl = ttl
        self._attempts = attempts
        self._backoff_s = checked_wait_s(backoff, "backoff")
        self._backoff_max_s = checked_wait_s(backoff_max, "backoff_max")
        self._is_layout_checked = False

    def put(self, task: Value, *, delay: float | timedelta = 0.0) -> str:
        """Add a task to the end of the queue.

        Args:
            task: JSON data, a Pydantic model or a dataclass.
            delay: Do not hand it out for this long, in seconds or as a timedelta.

        Returns:
            The key of the task. Erasing it erases the task, whatever its state.

        Raises:
            InvalidRequestError: The value or the delay is invalid, or the value is too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        prefix = _prefix_after(checked_wait_s(delay, "delay"))
        with self.client.begin_transaction() as tx:
            tx.append(self.agent_id, _TASK_PREFIX, {"task": task})
            tx.append(self.agent_id, prefix, {"attempts": 0})
        return str(tx.results[0])

    def claim(self, timeout: float | timedelta = 0.0) -> Task[Value] | None:
        """Lease the oldest available task.

        Args:
            timeout: How long to wait for one, in seconds or as a timedelta.

        Returns:
            The task, or None if none became available. Use it as a context manager.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
            TransactionError: The attempt could not be recorded. The task stays in the queue.
        """
        wait_s = checked_wait_s(timeout)
        self._check_layout()
        deadline_s = time.monotonic() + wait_s
        while (task := self._next()) is None and time.monotonic() < deadline_s:
            time.sleep(min(_POLL_INTERVAL_S, wait_s))
        return task

    def list_dead_letters(self, *, limit: int | None = None, after: str = "") -> list[DeadLetter]:
        """List the tasks that have used up their attempts.

        Args:
            limit: Return at most this many.
            after: Start after this key: the last one of the previous page.

        Returns:
            The dead letters, in the order in which the tasks were added.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        self._check_layout()
        letters: list[DeadLetter] = []
        after = after and _marker_key(_FAILED_PREFIX, after)
        # Erased tasks leave their markers, so a page may need several scans.
        while markers := self.client.scan_prefix(
            self.agent_id,
            _FAILED_PREFIX,
            limit=_PAGE_SIZE if limit is None else min(limit - len(letters), _PAGE_SIZE),
            after=after,
        ):
            keys = [_task_key(marker.key) for marker in markers]
            records = self.client.get_many(self.agent_id, keys)
            letters += [
                _dead_letter(marker, records[key])
                for marker, key in zip(markers, keys, strict=True)
                if records[key].exists
            ]
            after = markers[-1].key
        return letters

    def requeue(self, key: str) -> None:
        """Return a dead letter to its place in the queue, with a full set of attempts.

        Args:
            key: The task's key.

        Raises:
            NotFoundError: There is no such dead letter. It may have been requeued already.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        marker_key = _marker_key(_FAILED_PREFIX, key)

        def move(tx: Transaction) -> bool:
            if self._read_task(tx, marker_key) is None:
                return False
            self._move_marker(tx, marker_key, _READY_PREFIX, 0)
            return True

        is_task_key = _task_key(marker_key) == key
        if not (is_task_key and self.client.transact(move, reason="requeue a dead letter")):
            raise NotFoundError(f"queue {self.agent_id!r} has no dead letter {key!r}")

    def _read_task(self, tx: Transaction, marker_key: str) -> tuple[int, Any] | None:
        """Return a marker's attempts and its task's record, or None if either is gone.

        The transaction then conflicts with an erasure, so it cannot undo one. It deletes the marker
        of a task that was already erased.
        """
        marker, record = tx.read(
            Get(self.agent_id, marker_key), Get(self.agent_id, _task_key(marker_key))
        )
        if not marker.exists:
            tx.abort()
            return None
        if not record.exists:
            tx.delete(self.agent_id, marker_key)
            return None
        return marker.value["attempts"], record.value

    def _move_marker(self, tx: Transaction, marker_key: str, prefix: str, attempts: int) -> None:
        target = _marker_key(prefix, _task_key(marker_key))
        if target != marker_key:
            tx.delete(self.agent_id, marker_key)
        tx.put(self.agent_id, target, {"attempts": attempts})

    def _check_layout(self) -> None:
        """Reject a queue whose tasks have no markers, rather than report that it is empty."""
        if self._is_layout_checked:
            return
        prefixes = _TASK_PREFIX, _DELAYED_PREFIX, _FAILED_PREFIX
        for rows in self.client.read(*(Scan(self.agent_id, p, limit=1) for p in prefixes)):
            if (
                rows
                and isinstance(rows[0].value, dict)
                and rows[0].value.keys() >= {"task", "attempts"}
            ):
                raise InvalidRequestError(
                    f"queue {self.agent_id!r} has tasks in an earlier format; nothing was changed:"
                    " finish them with the client that added them, or use another agent"
                )
        self._is_layout_checked = True

    def _promote_due_tasks(self) -> None:
        now = _prefix_at(time.time_ns() // 1000)
        for marker_key in self.client.list_keys(
            self.agent_id, prefix=_DELAYED_PREFIX, limit=_PAGE_SIZE
        ):
            if marker_key > now:
                break
            self.client.transact(partial(self._promote, marker_key), reason="a delayed task is due")

    def _promote(self, marker_key: str, tx: Transaction) -> None:
        marker = tx.get(self.agent_id, marker_key)
        if marker is None:
            tx.abort()
            return
        self._move_marker(tx, marker_key, _READY_PREFIX, marker["attempts"])

    def _record_failure(self, key: str, attempt: int, lease: Lease, error: Exception) -> None:
        """Store the error, and delay the task or make it a dead letter, unless it is done."""
        # "Equal jitter", from Marc Brooker's "Exponential Backoff and Jitter" (AWS, 2015).
        ceiling_s = min(
            self._backoff_s * 2 ** min(attempt - 1, _BACKOFF_DOUBLINGS_MAX), self._backoff_max_s
        )
        wait_s = SystemRandom().uniform(ceiling_s / 2, ceiling_s)
        prefix = _FAILED_PREFIX if attempt >= self._attempts else _prefix_after(wait_s)
        text = "".join(format_exception_only(error)).strip()[:_ERROR_CHARACTERS_MAX]
        text = text.encode(errors="backslashreplace").decode()
        marker_key = _marker_key(_READY_PREFIX, key)

        def move(tx: Transaction) -> None:
            tx.require(lease)
            if stored := self._read_task(tx, marker_key):
                attempts, record = stored
                # The error may quote the task, so it must be erased with it.
                tx.put(self.agent_id, key, record | {"error": text})
                self._move_marker(tx, marker_key, prefix, attempts)

        try:
            self.client.transact(move, reason=f"attempt {attempt} failed")
        except StatehouseError as failure:
            # Raising would replace the task's own exception. The task is retried without a wait.
            _LOG.warning("could not record the error of task %r: %s", key, failure)

    def _next(self) -> Task[Value] | None:
        self._promote_due_tasks()
        leased_keys = {lease.name for lease in self.client.leases.list(self.agent_id)}
        after = ""
        while page := self.client.list_keys(
            self.agent_id, prefix=_READY_PREFIX, limit=_PAGE_SIZE, after=after
        ):
            for key in map(_task_key, page):
                if key not in leased_keys and (task := self._try_claim(key)) is not None:
                    return task
            after = page[-1]
        return None

    def _try_claim(self, key: str) -> Task[Value] | None:
        lease = self.client.lease(self.agent_id, key, ttl=self._ttl, timeout=0)
        try:
            lease.acquire()
        except LeaseHeldError:
            return None
        task = None
        try:
            task = self._start_attempt(key, lease)
        finally:
            if task is None:
                # Otherwise this process would keep renewing the lease and block the task.
                with suppress(StatehouseError):
                    lease.release()
        return task

    def _start_attempt(self, key: str, lease: Lease) -> Task[Value] | None:
        """Count the attempt. Return None if the task is gone, out of attempts or invalid."""
        marker_key = _marker_key(_READY_PREFIX, key)

        def count(tx: Transaction) -> tuple[int, Any, Transaction] | None:
            tx.require(lease)
            if (stored := self._read_task(tx, marker_key)) is None:
                return None
            attempts, record = stored
            if attempts >= self._attempts:
                self._move_marker(tx, marker_key, _FAILED_PREFIX, attempts)
                return None
            self._move_marker(tx, marker_key, _READY_PREFIX, attempts + 1)
            return attempts + 1, record, tx

        if (started := self.client.transact(count)) is None:
            return None
        attempts, record, tx = started
        try:
            value = from_json(record["task"], self._type, "the task")
        except TypeMismatchError as error:
            self._record_failure(key, attempts, lease, error)
            return None
        return Task(self, key, value, attempts, lease, tx.commit_ts, record.get("error", ""))


class Task(Generic[Value]):
    """A task that is leased to this worker, returned by `Queue.claim`.

    As a context manager it releases the lease, so that a task that is not done can be retried.
    If the block raises an exception, it also stores the error and delays the next attempt.
    """

    def __init__(
        self,
        queue: Queue[Value],
        key: str,
        value: Value,
        attempt: int,
        lease: Lease,
        claimed_at: int,
        last_error: str,
    ) -> None:
        self.key = key
        """Identifies the task in its queue. It is the same at every attempt."""
        self.value = value
        """What was passed to `Queue.put`: as the queue's type, or else as plain JSON."""
        self.attempt = attempt
        """The number of this attempt, starting at 1."""
        self.last_error = last_error
        """The last exception that an earlier attempt raised, or empty."""
        self._claimed_at = claimed_at
        self._queue = queue
        self.lease = lease
        """Require this lease in any transaction that writes before the task is done."""

    def done(self, tx: Transaction) -> None:
        """Remove the task from the queue, atomically with the transaction's other writes.

        Args:
            tx: The transaction. It commits only while the task's lease is held, and raises
                ConflictError if the task was erased.

        Raises:
            LeaseLostError: The lease is known to be lost.
        """
        tx.require(self.lease)
        # A commit that timed out must not succeed after the task was moved for a retry.
        tx.delete(self._queue.agent_id, self.key, if_unchanged_since=self._claimed_at)
        tx.delete(self._queue.agent_id, _marker_key(_READY_PREFIX, self.key))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, Exception):
                self._queue._record_failure(self.key, self.attempt, self.lease, error)
        finally:
            # Even if the lease was lost, the task is now either done or available again.
            with suppress(StatehouseError):
                self.lease.release()


def _marker_key(prefix: str, task_key: str) -> str:
    """Return a marker's key. `put` appends both keys, which differ in the operation's position."""
    return f"{prefix}{task_key.removeprefix(_TASK_PREFIX).partition('-')[0]}-0001"


def _task_key(marker_key: str) -> str:
    return f"{_TASK_PREFIX}{marker_key.rpartition('/')[2].partition('-')[0]}-0000"


def _dead_letter(marker: Any, record: Any) -> DeadLetter:
    return DeadLetter(
        key=record.key,
        value=record.value["task"],
        attempts=marker.value["attempts"],
        error=record.value.get("error", ""),
        failed_at=marker.committed_at,
    )


def _prefix_after(delay_s: float) -> str:
    """Return the marker's prefix for a task that is due after this delay."""
    return _prefix_at(time.time_ns() // 1000 + round(delay_s * 1e6)) if delay_s else _READY_PREFIX


def _prefix_at(due_us: int) -> str:
    return f"{_DELAYED_PREFIX}{due_us:016}/"
