"""The etcd client: one gRPC channel to the leader, with linearizable reads.

Talking to the leader is etcd's best case. A commit is one put, a point is a revision, and a replay
is a watch of the agent's key prefix from revision 1. Nothing is compacted.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from itertools import cycle
from typing import Any, ClassVar

import grpc
import grpc.aio

from scripts.bench.clients import etcd_wire as wire
from scripts.bench.clients.interface import AGENT, HISTORY_AGENT, history_key
from scripts.bench.workloads import KINDS

MESSAGE_BYTES_MAX = 64 * 1024 * 1024
TRY_TIMEOUT_S = 0.25
"""After this time a put is retried on the next node. etcd's own clients wait longer, which would
worsen its result.
"""

PAUSE_S = 0.02


def _key(agent: str, key: str) -> bytes:
    return f"{agent}/{key}".encode()


class Client(AbstractAsyncContextManager["Client"]):
    """See interface.Client."""

    kinds: ClassVar[frozenset[str]] = frozenset(KINDS)

    def __init__(self, address: str) -> None:
        limits = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX)]
        self._channel = grpc.aio.insecure_channel(address, limits)
        self._put = wire.unary(self._channel, wire.PUT, wire.PutRequest, wire.PutResponse)
        self._range = wire.unary(self._channel, wire.RANGE, wire.RangeRequest, wire.RangeResponse)
        self._watch = self._channel.stream_stream(
            wire.WATCH,
            request_serializer=wire.WatchRequest.SerializeToString,
            response_deserializer=wire.WatchResponse.FromString,
        )

    async def __aexit__(self, *error: object) -> None:
        await self._channel.close()

    async def commit(self, key: str, value: bytes) -> None:
        await self._put(wire.PutRequest(key=_key(AGENT, key), value=value))

    async def get(self, key: str) -> bytes:
        response = await self._range(wire.RangeRequest(key=_key(AGENT, key)))
        return response.kvs[0].value

    async def now(self) -> int:
        response = await self._range(wire.RangeRequest(key=b"no such key"))
        return response.header.revision

    async def get_at(self, key: str, point: int) -> bytes:
        response = await self._range(wire.RangeRequest(key=_key(AGENT, key), revision=point))
        return response.kvs[0].value

    async def add_history(self, numbers: range, value: bytes) -> None:
        for number in numbers:
            key = _key(HISTORY_AGENT, history_key(number))
            await self._put(wire.PutRequest(key=key, value=value))

    async def replay(self, events: int) -> int:
        seen = read_bytes = 0
        call = self._watch()
        await call.write(wire.WatchRequest(create_request=_from_the_beginning(HISTORY_AGENT)))
        async for message in call:
            if message.canceled:
                raise RuntimeError("etcd canceled the watch: the revision was compacted")
            for event in message.events:
                read_bytes += len(event.kv.value)
            seen += len(message.events)
            if seen >= events:
                break
        call.cancel()
        return read_bytes


def _from_the_beginning(agent: str) -> Any:
    # Incrementing the last byte of the prefix gives the end of its key range.
    prefix = _key(agent, "")
    end = prefix[:-1] + bytes([prefix[-1] + 1])
    return wire.WatchCreateRequest(key=prefix, range_end=end, start_revision=1)


class FailoverClient(AbstractAsyncContextManager["FailoverClient"]):
    """See interface.FailoverClient. Tries the nodes round-robin, like etcd's own clients.

    A retried put may write the same value twice, which does not affect the measurement.
    """

    def __init__(self, addresses: str) -> None:
        self._channels = [grpc.aio.insecure_channel(address) for address in addresses.split(",")]
        self._puts = cycle(
            wire.unary(channel, wire.PUT, wire.PutRequest, wire.PutResponse)
            for channel in self._channels
        )
        self._put = next(self._puts)

    async def __aexit__(self, *error: object) -> None:
        for channel in self._channels:
            await channel.close()

    async def commit(self, key: str, value: bytes) -> None:
        request = wire.PutRequest(key=_key(AGENT, key), value=value)
        while True:
            put = self._put
            try:
                await put(request, timeout=TRY_TIMEOUT_S)
            except grpc.aio.AioRpcError:
                # Another caller may have switched nodes already.
                if put is self._put:
                    self._put = next(self._puts)
                await asyncio.sleep(PAUSE_S)
            else:
                return


class BlockingClient(AbstractContextManager["BlockingClient"]):
    """See interface.BlockingClient."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)
        self._put = wire.unary(self._channel, wire.PUT, wire.PutRequest, wire.PutResponse)

    def __exit__(self, *error: object) -> None:
        self._channel.close()

    def commit(self, key: str, value: bytes) -> None:
        self._put(wire.PutRequest(key=_key(AGENT, key), value=value))
