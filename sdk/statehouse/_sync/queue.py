# Generated from _async/queue.py by scripts/tools/generate_sync.py; do not edit.
"""A task queue, built only on the public API: appends, leases and transactions."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, Self

from statehouse._sync.client import Statehouse
from statehouse._sync.leases import Lease
from statehouse._sync.transaction import Transaction
from statehouse._wire.requests import checked_wait_s
from statehouse.errors import LeaseHeldError, StatehouseError

_PAGE_SIZE: Final = 32
_POLL_INTERVAL_S: Final = 0.25


class Queue:
    """A FIFO queue, stored in one agent, that leases each task to one worker at a time.

    If a worker dies, its task becomes available again when the lease expires. A task that has used
    up its attempts is moved to the prefix `failed/`, the dead-letter queue.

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

    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        *,
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
    ) -> None:
        """Open the queue, without contacting the cluster.

        Args:
            client: The client. The queue is in its default namespace.
            agent_id: The agent that stores the tasks.
            ttl: The TTL of a task's lease, in seconds or as a timedelta.
            attempts: How many times a task is handed out before it is moved to `failed/`.
        """
        self.client = client
        self.agent_id = agent_id
        self._ttl = ttl
        self._attempts = attempts

    def put(self, task: Any) -> str:
        """Add a task to the end of the queue.

        Args:
            task: A JSON-compatible value.

        Returns:
            The key of the task.

        Raises:
            InvalidRequestError: The value is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        return self.client.append(self.agent_id, "tasks/", {"task": task, "attempts": 0})

    def claim(self, timeout: float | timedelta = 0.0) -> Task | None:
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
        while (task := self._next()) is None and time.monotonic() < deadline_s:
            time.sleep(min(_POLL_INTERVAL_S, wait_s))
        return task

    def _next(self) -> Task | None:
        held = {lease.name for lease in self.client.list_leases(self.agent_id)}
        after = ""
        while page := self.client.list_keys(
            self.agent_id, prefix="tasks/", limit=_PAGE_SIZE, after=after
        ):
            for key in page:
                if key not in held and (task := self._try_claim(key)) is not None:
                    return task
            after = page[-1]
        return None

    def _try_claim(self, key: str) -> Task | None:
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

    def _start_attempt(self, key: str, lease: Lease) -> Task | None:
        """Count the attempt. Return None if the task is already done or has no attempts left."""
        record = self.client.get(self.agent_id, key)
        if record is None:
            return None
        attempts = record["attempts"] + 1
        with self.client.begin_transaction() as tx:
            tx.require(lease)
            if attempts > self._attempts:
                tx.delete(self.agent_id, key)
                tx.put(self.agent_id, f"failed/{key}", record)
            else:
                tx.put(self.agent_id, key, record | {"attempts": attempts})
        if attempts > self._attempts:
            return None
        return Task(self, key, record["task"], attempts, lease)


class Task:
    """A task that is leased to this worker, returned by `Queue.claim`.

    As a context manager it releases the lease, so that a task that is not done can be retried.
    """

    def __init__(self, queue: Queue, key: str, value: Any, attempt: int, lease: Lease) -> None:
        self.key = key
        """The key under which the task is stored."""
        self.value = value
        """What was passed to `Queue.put`."""
        self.attempt = attempt
        """The number of this attempt, starting at 1."""
        self._queue = queue
        self.lease = lease
        """Require this lease in any transaction that writes before the task is done."""

    def done(self, tx: Transaction) -> None:
        """Remove the task from the queue, atomically with the transaction's other writes.

        Args:
            tx: The transaction. It commits only while the task's lease is held.

        Raises:
            LeaseLostError: The lease is known to be lost.
        """
        tx.require(self.lease)
        tx.delete(self._queue.agent_id, self.key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Even if the lease was lost, the task is now either done or available again.
        with suppress(StatehouseError):
            self.lease.release()
