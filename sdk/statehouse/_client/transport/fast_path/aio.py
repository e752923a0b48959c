"""The fast path of the asyncio client."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, NoReturn, Self

import grpc
from google.protobuf.message import DecodeError
from statehouse_proto import frames

from statehouse._client.transport import forked_process
from statehouse._client.transport.aio_exchange import AsyncExchange
from statehouse._client.transport.fast_path.connection import Connection, error_of
from statehouse._client.transport.fast_path.dialer import Dialer


class _Stream(asyncio.Protocol):
    """The part of gRPC's streaming call that an exchange uses."""

    _transport: asyncio.Transport

    def __init__(self, connection: Connection) -> None:
        self.receive: Callable[[bytes], None] = lambda _message: None
        """Takes each message. That saves a task switch over iterating."""
        self._connection = connection
        self._error: grpc.RpcError | None = None
        self._has_ended, self._writable = asyncio.Event(), asyncio.Event()
        self._writable.set()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        # asyncio allocates this much for each read, and malloc would use mmap for its default.
        with suppress(AttributeError):  # uvloop's transports lack it.
            transport.max_size = frames.READ_BYTES

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended.set()

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        try:
            for _, kind, body in self._connection.codec.decode(data):
                if kind != frames.MESSAGE:
                    self._error = error_of(kind, body)
                    self.cancel()
                    return
                self.receive(body)
        except (OSError, DecodeError):
            self.cancel()

    async def write(self, message: bytes) -> None:
        self._send(frames.MESSAGE, message)
        if not self._writable.is_set():
            await self._writable.wait()

    async def done_writing(self) -> None:
        self._send(frames.END, b"")
        self.cancel()

    def _send(self, kind: int, body: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(self._connection.codec.encode(kind, body))

    def cancel(self) -> None:
        # In a forked process, the connection is still the parent's.
        if not (self._transport.is_closing() or forked_process.is_grpc_unusable()):
            self._connection.shut_down()
            self._transport.abort()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> NoReturn:
        await self._has_ended.wait()
        raise self._error or StopAsyncIteration


class _FastExchange(AsyncExchange):
    def _start(self, channel: _Stream, metadata: None) -> _Stream:
        channel.receive = self._receive
        return channel


class AsyncDialer(Dialer[AsyncExchange]):
    """See Dialer. It belongs to one event loop."""

    _adopting: asyncio.Task[None] | None = None

    def _adopt_when_open(self, dial: Future[Connection | None]) -> None:
        self._adopting = asyncio.get_running_loop().create_task(self._adopt(dial))

    async def _adopt(self, dial: Future[Connection | None]) -> None:
        try:
            if (connection := await asyncio.wrap_future(dial)) is not None:
                stream = _Stream(connection)
                loop = asyncio.get_running_loop()
                with suppress(OSError):
                    await loop.create_connection(lambda: stream, sock=connection.socket)
                    self._exchange = _FastExchange(stream)
        finally:
            self._is_dialing = False

    async def close(self) -> None:
        """Close the fast path. Calls in flight fail."""
        self._is_closed = True
        if self._adopting is not None and not self._adopting.get_loop().is_closed():
            self._adopting.cancel()
            await asyncio.wait((self._adopting,))
        if self._exchange is not None:
            await self._exchange.close()
