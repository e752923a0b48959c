# Generated from _async/queue.py by scripts/generate_sync.py; do not edit.
"""A queue of tasks, built on appends, leases and transactions: an example of what they are for."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self

from statehouse._wire.requests import checked_wait_s
from statehouse.errors import LeaseHeldError, StatehouseError

if TYPE_CHECKING:
    from datetime import timedelta

    from statehouse._sync.client import Statehouse
    from statehouse._sync.leases import Lease
    from statehouse._sync.transaction import Transaction

_PAGE: Final = 32
_PAUSE_S: Final = 0.25


class Queue:
    """Tasks of one agent, the oldest first; each is worked on by one program at a time.

    A task whose worker dies is free again after `ttl` seconds. After `attempts` of them it is put
    aside under ``failed/``, for people to look at.
    """

    def __init__(
        self,
        client: Statehouse,
        agent_id: str,
        *,
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
    ) -> None:
        self.client = client
        self.agent_id = agent_id
        self._ttl = ttl
        self._attempts = attempts

    def put(self, task: Any) -> str:
        """Adds a task; returns its key."""
        return self.client.append(self.agent_id, "tasks/", {"task": task, "attempts": 0})

    def claim(self, timeout: float | timedelta = 0.0) -> Task | None:
        """The oldest task that nobody works on; None if there is none within `timeout`."""
        wait_s = checked_wait_s(timeout)
        give_up_at_s = time.monotonic() + wait_s
        while (task := self._next()) is None and time.monotonic() < give_up_at_s:
            time.sleep(min(_PAUSE_S, wait_s))
        return task

    def _next(self) -> Task | None:
        held = {lease.name for lease in self.client.list_leases(self.agent_id)}
        after = ""
        while page := self.client.list_keys(
            self.agent_id, prefix="tasks/", limit=_PAGE, after=after
        ):
            for key in page:
                if key not in held and (task := self._take(key)) is not None:
                    return task
            after = page[-1]
        return None

    def _take(self, key: str) -> Task | None:
        lease = self.client.lease(self.agent_id, key, ttl=self._ttl, timeout=0)
        try:
            lease.acquire()
        except LeaseHeldError:
            return None
        task = None
        try:
            task = self._begin(key, lease)
        finally:
            if task is None:
                # Else this program would go on renewing it, and nobody could take the task.
                with suppress(StatehouseError):
                    lease.release()
        return task

    def _begin(self, key: str, lease: Lease) -> Task | None:
        """Counts the attempt; None: the task was done just before, or has had its attempts."""
        record = self.client.get(self.agent_id, key)
        if record is None:
            return None
        attempts = record["attempts"] + 1
        with self.client.begin_transaction() as tx:
            tx.require(lease)
            if attempts > self._attempts:
                tx.delete(self.agent_id, key)
                tx.write(self.agent_id, f"failed/{key}", record)
            else:
                tx.write(self.agent_id, key, record | {"attempts": attempts})
        if attempts > self._attempts:
            return None
        return Task(self, key, record["task"], attempts, lease)


class Task:
    """One task in the hands of this program; ``with`` gives it back if it is not done."""

    def __init__(self, queue: Queue, key: str, value: Any, attempt: int, lease: Lease) -> None:
        self.key = key
        self.value = value
        self.attempt = attempt
        """From 1."""
        self._queue = queue
        self.lease = lease
        """Require it in transactions that write before the task is done."""

    def done(self, tx: Transaction) -> None:
        """Ends the task together with what the transaction writes, or not at all."""
        tx.require(self.lease)
        tx.delete(self._queue.agent_id, self.key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Lost or not: somebody else may take the task now, unless it is done.
        with suppress(StatehouseError):
            self.lease.release()
