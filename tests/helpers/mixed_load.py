"""Loads of different kinds that run concurrently on Statehouse."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import grpc
from statehouse_proto.v2 import state_pb2

from scripts.bench.loads.generators import Call, Window, closed_loop
from statehouse import AsyncStatehouse, Statehouse
from tests.helpers.waiting import TIMEOUT_S

FEW, OTHER = "few keys", "other"
KEYS = {FEW: 10_000, OTHER: 64}
_KEYS_PER_COMMIT = 1000
_REPLAY = "/statehouse.v2.StateService/Replay"


def fill(url: str) -> None:
    with Statehouse(url) as client:
        for agent, count in KEYS.items():
            for first in range(0, count, _KEYS_PER_COMMIT):
                with client.begin_transaction() as tx:
                    for key in range(first, min(first + _KEYS_PER_COMMIT, count)):
                        tx.write(agent, f"k{key:06}", {"n": key})


async def _commit(client: AsyncStatehouse, number: int) -> None:
    tx = client.begin_transaction()
    tx.write(OTHER, f"k{number:06}", b"x" * 200)
    await tx.commit()


async def _get(client: AsyncStatehouse, number: int) -> None:
    await client.get_state(OTHER, f"k{number:06}")


async def _list(client: AsyncStatehouse, number: int) -> None:
    assert len(await client.list_keys(FEW)) == KEYS[FEW]


async def _blame(client: AsyncStatehouse, number: int) -> None:
    await client.blame(FEW)


_CALLS = {"commit": _commit, "get": _get, "list": _list, "blame": _blame}


class Mixed:
    """Callers that repeat one kind of call. For a watcher, a call receives one message."""

    def __init__(self, client: AsyncStatehouse, leader: grpc.aio.Channel) -> None:
        self._client = client
        self._leader = leader
        self._calls: list[Call] = []
        self._streams: list[Any] = []

    async def prepare(self, kind: str, callers: int) -> None:
        if kind != "watch":
            self._calls = [partial(_CALLS[kind], self._client, number) for number in range(callers)]
            return
        # Messages are not decoded, so that the watchers leave the CPU to the nodes.
        request = state_pb2.ReplayRequest(follow=True, namespace="default")
        request.start.commit_ts = (await self._client.head()).commit_ts
        watch = self._leader.unary_stream(_REPLAY)
        self._streams = [watch(request.SerializeToString()) for _ in range(callers)]
        self._calls = [partial(_receive, stream) for stream in self._streams]
        await asyncio.gather(*(receive() for receive in self._calls))

    async def repeat(self, window: Window) -> list[float]:
        latencies_s = await closed_loop(self._calls, window)
        for stream in self._streams:
            stream.cancel()
        return latencies_s


async def _receive(stream: Any) -> None:
    if await stream.read() is grpc.aio.EOF:
        raise RuntimeError("a watch ended")


@asynccontextmanager
async def mixed(_process: int, url: str) -> AsyncIterator[Mixed]:
    async with AsyncStatehouse(url, timeout=TIMEOUT_S) as client:
        address = (await client.cluster.status()).leader_address
        async with grpc.aio.insecure_channel(address) as leader:
            yield Mixed(client, leader)
