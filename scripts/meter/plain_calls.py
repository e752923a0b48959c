"""The gets and puts that are counted. Each client waits for a reply before its next call."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from scripts.meter.shared import LOADS, Shared
from statehouse import AsyncStatehouse

_CLIENTS: Final = 64
_KEYS: Final = [f"key-{n}" for n in range(8)]
_VALUE: Final = random.Random(0).randbytes(200)
_PERIOD_S: Final = 2.0
"""Loads begin at a multiple of it, so that each includes the same periodic jobs in every run."""
_CATCH_UP_S: Final = 0.21
"""Two heartbeats, after which both followers have applied everything."""

_Call = Callable[[AsyncStatehouse, str, str], Awaitable[None]]


async def _get(client: AsyncStatehouse, agent_id: str, key: str) -> None:
    if (await client.get_state(agent_id, key)).value != _VALUE:
        raise RuntimeError("a get returned a wrong value")


async def _put(client: AsyncStatehouse, agent_id: str, key: str) -> None:
    await client.put(agent_id, key, _VALUE)


async def _repeat(call: _Call, clients: list[AsyncStatehouse], count_each: int) -> None:
    async def repeat(client: AsyncStatehouse, agent_id: str) -> None:
        for n in range(count_each):
            await call(client, agent_id, _KEYS[n % len(_KEYS)])

    await asyncio.gather(*(repeat(client, f"plain-{n}") for n, client in enumerate(clients)))


def _uses_fast_path(client: AsyncStatehouse) -> bool:
    channels = client._session._channels._channels.values()
    return any(channel.fast_path.usable() for channel in channels)


async def _connect(url: str, shared: Shared) -> list[AsyncStatehouse]:
    shared.is_booting = True  # The threads of gRPC need real time.
    clients = [AsyncStatehouse(url, credentials="", timeout=120) for _ in range(_CLIENTS)]
    await _repeat(_put, clients, len(_KEYS))
    while not all(map(_uses_fast_path, clients)):
        await asyncio.sleep(0.3)
        await _repeat(_get, clients, 1)
    shared.is_booting = False
    return clients


async def _count(load: str, call: _Call, clients: list[AsyncStatehouse], shared: Shared) -> None:
    await asyncio.sleep(2 * _PERIOD_S - shared.now_s % _PERIOD_S)
    await _repeat(call, clients, 4)
    await asyncio.sleep(_CATCH_UP_S)
    shared.counted_load = load.encode()
    await asyncio.sleep(0.001)  # A process starts to count after its next wait.
    await _repeat(call, clients, LOADS[load] // len(clients))
    if call is _put:
        await asyncio.sleep(_CATCH_UP_S)
    shared.counted_load = b""


async def run_plain_calls(url: str, shared: Shared) -> None:
    """Run every load but the turn."""
    clients = await _connect(url, shared)
    await _count("get", _get, clients[:1], shared)
    await _count("put", _put, clients[:1], shared)
    await _count("get_among_64", _get, clients, shared)
    await _count("put_among_64", _put, clients, shared)
