"""A task queue, built only on the public API: appends, leases and transactions.

A task's key never changes, and the task is stored in exactly one of three places:

    tasks/<id>                     ready or leased, in FIFO order
    delayed/<due time>/tasks/<id>  waiting, in order of due time, so `claim` never scans them
    failed/tasks/<id>              a dead letter

Clocks decide only when a delayed task becomes ready. Leases and transactions decide who owns it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from datetime import timedelta
from random import SystemRandom
from traceback import format_exception_only
from typing import Any, Final, Generic, Self, overload

from statehouse._async.client import AsyncStatehouse
from statehouse._async.leases import AsyncLease
from statehouse._async.transaction import AsyncTransaction
from statehouse._wire.requests import checked_wait_s
from statehouse.converter import Value, from_json, validator_for
from statehouse.errors import LeaseHeldError, NotFoundError, StatehouseError, TypeMismatchError
from statehouse.models.queue import DeadLetter

_LOG: Final = logging.getLogger("statehouse")

_READY_PREFIX: Final = "tasks/"
_DELAYED_PREFIX: Final = "delayed/"
_FAILED_PREFIX: Final = "failed/"

_PAGE_SIZE: Final = 32
_POLL_INTERVAL_S: Final = 0.25
_ERROR_CHARACTERS_MAX: Final = 2000
_BACKOFF_DOUBLINGS_MAX: Final = 64
"""Keeps the backoff of a task with thousands of attempts from overflowing a float."""


class AsyncQueue(Generic[Value]):
    """A FIFO queue, stored in one agent, that leases each task to one worker at a time.

    A task that raises is retried with exponential backoff. If a worker dies, its task becomes
    available again when the lease expires. A task that has used up its attempts is a dead letter.

    Example:
        ```python
        queue = AsyncQueue(client, "jobs")
        await queue.put({"resize": "cat.png"})
        async with await queue.claim() as task, client.begin_transaction() as tx:
            tx.put("images", task.value["resize"], "resized")
            task.done(tx)
        assert await queue.claim() is None
        ```
    """

    @overload
    def __init__(
        self,
        client: AsyncStatehouse,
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
        self: AsyncQueue[Any],
        client: AsyncStatehouse,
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
        client: AsyncStatehouse,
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
            client: The client. The queue is in its default namespace.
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

    async def put(self, task: Value, *, delay: float | timedelta = 0.0) -> str:
        """Add a task to the end of the queue.

        Args:
            task: JSON data, a Pydantic model or a dataclass.
            delay: Do not hand it out for this long, in seconds or as a timedelta.

        Returns:
            The key of the task.

        Raises:
            InvalidRequestError: The value or the delay is invalid, or the value is too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        prefix = _prefix_after(checked_wait_s(delay, "delay"))
        record = {"task": task, "attempts": 0}
        key = await self.client.append(self.agent_id, prefix + _READY_PREFIX, record)
        return key.removeprefix(prefix)

    async def claim(self, timeout: float | timedelta = 0.0) -> AsyncTask[Value] | None:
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
        deadline_s = time.monotonic() + wait_s
        while (task := await self._next()) is None and time.monotonic() < deadline_s:
            await asyncio.sleep(min(_POLL_INTERVAL_S, wait_s))
        return task

    async def list_dead_letters(
        self, *, limit: int | None = None, after: str = ""
    ) -> list[DeadLetter]:
        """List the tasks that have used up their attempts.

        Args:
            limit: Return at most this many.
            after: Start after this key: the last one of the previous page.

        Returns:
            The dead letters, in the order in which the tasks were added.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        records = await self.client.scan_prefix(
            self.agent_id,
            _FAILED_PREFIX + _READY_PREFIX,
            limit=limit,
            after=after and _FAILED_PREFIX + after,
        )
        return [
            DeadLetter(
                key=record.key.removeprefix(_FAILED_PREFIX),
                value=record.value["task"],
                attempts=record.value["attempts"],
                error=record.value.get("error", ""),
                failed_at=record.committed_at,
            )
            for record in records
        ]

    async def requeue(self, key: str) -> None:
        """Return a dead letter to its place in the queue, with a full set of attempts.

        Args:
            key: The task's key.

        Raises:
            NotFoundError: There is no such dead letter. It may have been requeued already.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        if not await self._move(_FAILED_PREFIX + key, key, "requeue a dead letter", attempts=0):
            raise NotFoundError(f"queue {self.agent_id!r} has no dead letter {key!r}")

    async def _move(
        self, source: str, target: str, reason: str, *leases: AsyncLease, **changes: Any
    ) -> bool:
        """Move and update a task's record, and return whether there was one."""

        async def move(tx: AsyncTransaction) -> bool:
            record = await tx.get(self.agent_id, source)
            if record is None:
                tx.abort()
                return False
            for lease in leases:
                tx.require(lease)
            if source != target:
                tx.delete(self.agent_id, source)
            tx.put(self.agent_id, target, record | changes)
            return True

        return await self.client.transact(move, reason=reason)

    async def _promote_due_tasks(self) -> None:
        now = _prefix_at(time.time_ns() // 1000)
        for key in await self.client.list_keys(
            self.agent_id, prefix=_DELAYED_PREFIX, limit=_PAGE_SIZE
        ):
            if key > now:
                break
            await self._move(key, key[len(now) :], "a delayed task is due")

    async def _record_failure(
        self, key: str, attempt: int, lease: AsyncLease, error: Exception
    ) -> None:
        """Store the error, and delay the task or make it a dead letter, unless it is done."""
        # "Equal jitter", from Marc Brooker's "Exponential Backoff and Jitter" (AWS, 2015).
        ceiling_s = min(
            self._backoff_s * 2 ** min(attempt - 1, _BACKOFF_DOUBLINGS_MAX), self._backoff_max_s
        )
        wait_s = SystemRandom().uniform(ceiling_s / 2, ceiling_s)
        prefix = _FAILED_PREFIX if attempt >= self._attempts else _prefix_after(wait_s)
        text = "".join(format_exception_only(error)).strip()[:_ERROR_CHARACTERS_MAX]
        text = text.encode(errors="backslashreplace").decode()
        try:
            await self._move(key, prefix + key, f"attempt {attempt} failed", lease, error=text)
        except StatehouseError as failure:
            # Raising would replace the task's own exception. The task is retried without a wait.
            _LOG.warning("could not record the error of task %r: %s", key, failure)

    async def _next(self) -> AsyncTask[Value] | None:
        await self._promote_due_tasks()
        leased_keys = {lease.name for lease in await self.client.list_leases(self.agent_id)}
        after = ""
        while page := await self.client.list_keys(
            self.agent_id, prefix=_READY_PREFIX, limit=_PAGE_SIZE, after=after
        ):
            for key in page:
                if key not in leased_keys and (task := await self._try_claim(key)) is not None:
                    return task
            after = page[-1]
        return None

    async def _try_claim(self, key: str) -> AsyncTask[Value] | None:
        lease = self.client.lease(self.agent_id, key, ttl=self._ttl, timeout=0)
        try:
            await lease.acquire()
        except LeaseHeldError:
            return None
        task = None
        try:
            task = await self._start_attempt(key, lease)
        finally:
            if task is None:
                # Otherwise this process would keep renewing the lease and block the task.
                with suppress(StatehouseError):
                    await lease.release()
        return task

    async def _start_attempt(self, key: str, lease: AsyncLease) -> AsyncTask[Value] | None:
        """Count the attempt. Return None if the task is done, out of attempts or invalid."""
        record = await self.client.get(self.agent_id, key)
        if record is None:
            return None
        attempts = record["attempts"] + 1
        async with self.client.begin_transaction() as tx:
            tx.require(lease)
            if attempts > self._attempts:
                tx.delete(self.agent_id, key)
                tx.put(self.agent_id, _FAILED_PREFIX + key, record)
            else:
                tx.put(self.agent_id, key, record | {"attempts": attempts})
        if attempts > self._attempts:
            return None
        try:
            value = from_json(record["task"], self._type, "the task")
        except TypeMismatchError as error:
            await self._record_failure(key, attempts, lease, error)
            return None
        return AsyncTask(self, key, value, attempts, lease, tx.versions[0], record.get("error", ""))


class AsyncTask(Generic[Value]):
    """A task that is leased to this worker, returned by `AsyncQueue.claim`.

    As a context manager it releases the lease, so that a task that is not done can be retried.
    If the block raises an exception, it also stores the error and delays the next attempt.
    """

    def __init__(
        self,
        queue: AsyncQueue[Value],
        key: str,
        value: Value,
        attempt: int,
        lease: AsyncLease,
        version: int,
        last_error: str,
    ) -> None:
        self.key = key
        """Identifies the task in its queue. It is the same at every attempt."""
        self.value = value
        """What was passed to `AsyncQueue.put`: as the queue's type, or else as plain JSON."""
        self.attempt = attempt
        """The number of this attempt, starting at 1."""
        self.last_error = last_error
        """The last exception that an earlier attempt raised, or empty."""
        self._version = version
        self._queue = queue
        self.lease = lease
        """Require this lease in any transaction that writes before the task is done."""

    def done(self, tx: AsyncTransaction) -> None:
        """Remove the task from the queue, atomically with the transaction's other writes.

        Args:
            tx: The transaction. It commits only while the task's lease is held.

        Raises:
            LeaseLostError: The lease is known to be lost.
        """
        tx.require(self.lease)
        # A commit that timed out must not succeed after the task was moved for a retry.
        tx.delete(self._queue.agent_id, self.key, if_version=self._version)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, Exception):
                await self._queue._record_failure(self.key, self.attempt, self.lease, error)
        finally:
            # Even if the lease was lost, the task is now either done or available again.
            with suppress(StatehouseError):
                await self.lease.release()


def _prefix_after(delay_s: float) -> str:
    """Return the key prefix for a task that is due after this delay."""
    return _prefix_at(time.time_ns() // 1000 + round(delay_s * 1e6)) if delay_s else ""


def _prefix_at(due_us: int) -> str:
    return f"{_DELAYED_PREFIX}{due_us:016}/"
