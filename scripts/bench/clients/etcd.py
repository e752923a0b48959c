"""The etcd client: one gRPC connection to the leader, which is etcd's best case."""

import asyncio
from collections import deque
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from scripts.bench.clients import etcd_wire as wire

ATTEMPT_TIMEOUT_S: Final = 0.25
"""etcd's own clients wait longer before they try another node, which would worsen its result."""
RETRY_DELAY_S: Final = 0.02
OWN_CONNECTION: Final = (("grpc.use_local_subchannel_pool", 1),)
"""Without this, gRPC lets all channels of a process share one connection."""


def channel(api: Any, address: str, ca_file: str | None) -> Any:
    """Return a channel of `grpc` or `grpc.aio`."""
    if ca_file is None:
        return api.insecure_channel(address, OWN_CONNECTION)
    credentials = grpc.ssl_channel_credentials(Path(ca_file).read_bytes())
    return api.secure_channel(address, credentials, OWN_CONNECTION)


def _key(agent: str, key: str) -> bytes:
    return f"{agent}/{key}".encode()


class Client(AbstractAsyncContextManager["Client"]):
    """See interface.Client. A commit is a put, and a point is a revision."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._channel = channel(grpc.aio, endpoint["addresses"][0], endpoint["ca_file"])
        self._put = wire.unary(self._channel, wire.PUT, wire.PutRequest, wire.PutResponse)
        self._range = wire.unary(self._channel, wire.RANGE, wire.RangeRequest, wire.RangeResponse)

    async def __aexit__(self, *error: object) -> None:
        await self._channel.close()

    async def commit(
        self, agent: str, key: str, value: bytes, timeout_s: float | None = None
    ) -> None:
        await self._put(wire.PutRequest(key=_key(agent, key), value=value), timeout=timeout_s)

    async def get(self, agent: str, key: str) -> bytes:
        return (await self._range(wire.RangeRequest(key=_key(agent, key)))).kvs[0].value

    async def now(self) -> int:
        return (await self._range(wire.RangeRequest(key=b"none"))).header.revision

    async def get_at(self, agent: str, key: str, point: int) -> bytes:
        response = await self._range(wire.RangeRequest(key=_key(agent, key), revision=point))
        return response.kvs[0].value


class FailoverClient(AbstractAsyncContextManager["FailoverClient"]):
    """Tries the nodes in turn. A retry may write twice, which does not affect the measurement."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._clients = deque(
            Client(endpoint | {"addresses": [address]}) for address in endpoint["addresses"]
        )

    async def __aexit__(self, *error: object) -> None:
        for client in self._clients:
            await client.__aexit__(*error)

    async def commit(self, agent: str, key: str, value: bytes) -> None:
        while True:
            try:
                return await self._clients[0].commit(agent, key, value, ATTEMPT_TIMEOUT_S)
            except grpc.aio.AioRpcError:
                self._clients.rotate(-1)
                await asyncio.sleep(RETRY_DELAY_S)
