"""Commits and reads of single values, on any of the systems."""

import importlib
import os
import random
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

from scripts.bench.clients.interface import HISTORY_AGENT, Client
from scripts.bench.loads.generators import Window, closed_loop, elapsed_s, run_all
from scripts.bench.timing import Timer

VALUE: Final = random.Random(0).randbytes(200)
KEYS: Final = 8
"""Per caller. Each caller is one agent, so callers never write the same key."""
BEFORE_FAILURE_S: Final = 0.5


def _module(endpoint: dict[str, Any]) -> Any:
    return importlib.import_module(f"scripts.bench.clients.{endpoint['system']}")


class Caller:
    """An agent that uses its own keys."""

    def __init__(self, client: Client, agent: str) -> None:
        self.client = client
        self._agent = agent
        self._choice = random.Random(agent).choice
        self._keys = [f"key-{number}" for number in range(KEYS)]
        self._point = None

    async def prepare(self) -> None:
        """Write every key twice, so that a historical read finds a replaced value."""
        for key in self._keys:
            await self.client.commit(self._agent, key, VALUE)
        self._point = await self.client.now()
        for key in self._keys:
            await self.client.commit(self._agent, key, VALUE[::-1])

    async def commit(self) -> None:
        await self.client.commit(self._agent, self._choice(self._keys), VALUE[::-1])

    async def get(self) -> None:
        if await self.client.get(self._agent, self._choice(self._keys)) == VALUE:
            raise RuntimeError("a get returned a replaced value")

    async def get_at(self) -> None:
        if await self.client.get_at(self._agent, self._choice(self._keys), self._point) != VALUE:
            raise RuntimeError("a historical get returned the wrong value")


class Callers:
    """The callers of one process."""

    def __init__(self, callers: list[Caller]) -> None:
        self._callers = callers

    async def repeat(self, window: Window, operation: str) -> list[float]:
        """Let every caller repeat `commit`, `get` or `get_at` without pausing."""
        return await closed_loop([getattr(caller, operation) for caller in self._callers], window)

    async def add_history(self, events: int) -> None:
        commit = partial(self._callers[0].client.commit, HISTORY_AGENT)
        await run_all(partial(commit, f"key-{number % 100}", VALUE) for number in range(events))

    async def replay_per_s(self, events: int) -> float:
        with Timer() as timer:
            size_bytes = await self._callers[0].client.replay(HISTORY_AGENT)
        if size_bytes != events * len(VALUE):
            raise RuntimeError(f"the replay of {events} events returned {size_bytes} bytes")
        return events / timer.seconds


@asynccontextmanager
async def callers(process: int, endpoint: dict[str, Any], clients: int) -> AsyncIterator[Callers]:
    """Connect the clients, and write their callers' keys."""
    connect = partial(_module(endpoint).Client, endpoint)
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(connect()) for _ in range(clients)]
        agents = [
            Caller(client, f"agent-{process}-{number}") for number, client in enumerate(connections)
        ]
        await run_all(caller.prepare for caller in agents)
        yield Callers(agents)


class Failover:
    """Times a commit that starts as the leader fails."""

    async def measure(self, endpoint: dict[str, Any], leader_pid: int, signal: int) -> float:
        """Commit for a while, send the signal, and return the seconds until the next commit."""
        async with _module(endpoint).FailoverClient(endpoint) as client:
            commit = partial(client.commit, "failover", "key", VALUE)
            await commit()
            await closed_loop([commit], Window(0, time.monotonic() + BEFORE_FAILURE_S))
            os.kill(leader_pid, signal)
            return await elapsed_s(commit)


@asynccontextmanager
async def failover(_process: int) -> AsyncIterator[Failover]:
    yield Failover()
