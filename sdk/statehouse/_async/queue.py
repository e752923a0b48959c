"""A queue of tasks, built on appends, leases and transactions: an example of what they are for."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self

from statehouse._wire.requests import checked_wait_s
from statehouse.errors import LeaseHeldError, StatehouseError

if TYPE_CHECKING:
    from datetime import timedelta

    from statehouse._async.client import AsyncStatehouse
    from statehouse._async.leases import AsyncLease
    from statehouse._async.transaction import AsyncTransaction

_PAGE: Final = 32
_PAUSE_S: Final = 0.25


class AsyncQueue:
    """Tasks of one agent, the oldest first; each is worked on by one program at a time.

    A task whose worker dies is free again after `ttl` seconds. After `attempts` of them it is put
    aside under ``failed/``, for people to look at.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        *,
        ttl: float | timedelta = 10.0,
        attempts: int = 5,
    ) -> None:
        self.client = client
        self.agent_id = agent_id
        self._ttl = ttl
        self._attempts = attempts

    async def put(self, task: Any) -> str:
        """Adds a task; returns its key."""
        return await self.client.append(self.agent_id, "tasks/", {"task": task, "attempts": 0})

    async def claim(self, timeout: float | timedelta = 0.0) -> AsyncTask | None:
        """The oldest task that nobody works on; None if there is none within `timeout`."""
        wait_s = checked_wait_s(timeout)
        give_up_at_s = time.monotonic() + wait_s
        while (task := await self._next()) is None and time.monotonic() < give_up_at_s:
            await asyncio.sleep(min(_PAUSE_S, wait_s))
        return task

    async def _next(self) -> AsyncTask | None:
        held = {lease.name for lease in await self.client.list_leases(self.agent_id)}
        after = ""
        while page := await self.client.list_keys(
            self.agent_id, prefix="tasks/", limit=_PAGE, after=after
        ):
            for key in page:
                if key not in held and (task := await self._take(key)) is not None:
                    return task
            after = page[-1]
        return None

    async def _take(self, key: str) -> AsyncTask | None:
        lease = self.client.lease(self.agent_id, key, ttl=self._ttl, timeout=0)
        try:
            await lease.acquire()
        except LeaseHeldError:
            return None
        task = None
        try:
            task = await self._begin(key, lease)
        finally:
            if task is None:
                # Else this program would go on renewing it, and nobody could take the task.
                with suppress(StatehouseError):
                    await lease.release()
        return task

    async def _begin(self, key: str, lease: AsyncLease) -> AsyncTask | None:
        """Counts the attempt; None: the task was done just before, or has had its attempts."""
        record = await self.client.get(self.agent_id, key)
        if record is None:
            return None
        attempts = record["attempts"] + 1
        async with self.client.begin_transaction() as tx:
            tx.require(lease)
            if attempts > self._attempts:
                tx.delete(self.agent_id, key)
                tx.write(self.agent_id, f"failed/{key}", record)
            else:
                tx.write(self.agent_id, key, record | {"attempts": attempts})
        if attempts > self._attempts:
            return None
        return AsyncTask(self, key, record["task"], attempts, lease)


class AsyncTask:
    """One task in the hands of this program; ``async with`` gives it back if it is not done."""

    def __init__(
        self, queue: AsyncQueue, key: str, value: Any, attempt: int, lease: AsyncLease
    ) -> None:
        self.key = key
        self.value = value
        self.attempt = attempt
        """From 1."""
        self._queue = queue
        self.lease = lease
        """Require it in transactions that write before the task is done."""

    def done(self, tx: AsyncTransaction) -> None:
        """Ends the task together with what the transaction writes, or not at all."""
        tx.require(self.lease)
        tx.delete(self._queue.agent_id, self.key)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        # Lost or not: somebody else may take the task now, unless it is done.
        with suppress(StatehouseError):
            await self.lease.release()
