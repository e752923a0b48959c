"""Watches that each follow one agent."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

from scripts.bench.loads.generators import run_all
from statehouse import AsyncStatehouse

WATCHES_PER_CLIENT: Final = 50


class Watches:
    """The watches of one process, each with a task that waits for its next event."""

    def __init__(self, writer: AsyncStatehouse, events: dict[str, AsyncIterator[Any]]) -> None:
        self._writer = writer
        self._events = events
        self._waiting: dict[str, asyncio.Future[Any]] = {}

    async def deliver(self) -> None:
        """Commit one event for every watch, and wait until it arrives."""
        await run_all(partial(self._deliver, agent) for agent in self._events)

    async def cancel(self) -> None:
        for task in self._waiting.values():
            task.cancel()
        await asyncio.gather(*self._waiting.values(), return_exceptions=True)

    async def _deliver(self, agent: str) -> None:
        await self._writer.put(agent, "key", 0)
        await (self._waiting.get(agent) or anext(self._events[agent]))
        self._waiting[agent] = asyncio.ensure_future(anext(self._events[agent]))


@asynccontextmanager
async def watches(process: int, url: str, count: int) -> AsyncIterator[Watches]:
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncStatehouse(url))
            for _ in range(math.ceil(count / WATCHES_PER_CLIENT))
        ]
        after = (await clients[0].head()).commit_ts
        agents = [f"agent-{process}-{number}" for number in range(count)]
        events = {
            agent: clients[number // WATCHES_PER_CLIENT].watch(agent, after=after)
            for number, agent in enumerate(agents)
        }
        load = Watches(clients[0], events)
        stack.push_async_callback(load.cancel)
        yield load
