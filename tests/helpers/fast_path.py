"""A raw client of the fast path, and a fixture that selects the transport of SDK clients."""

import asyncio
import concurrent.futures
import contextlib
from collections import deque

import grpc
import pytest
from statehouse._client.transport.fast_path import dialer
from statehouse._client.transport.fast_path.blocking import BlockingDialer
from statehouse._client.transport.fast_path.connection import Connection, error_of
from statehouse_proto import frames


@pytest.fixture(params=["grpc", "fast_path"])
def transport(request, monkeypatch):
    """Run a test over both transports. A blocking client waits for the fast path to open."""
    if request.param == "grpc":
        monkeypatch.setenv("STATEHOUSE_FAST_PATH", "0")
        yield request.param
        return
    for_call, adopted = BlockingDialer.for_call, []

    def adopt_at_once(self, dial):
        concurrent.futures.wait([dial])
        self._adopt(dial)
        adopted.append(dial.result() is not None)

    monkeypatch.setattr(dialer, "CALLS_BEFORE_DIAL", 1)
    monkeypatch.setattr(BlockingDialer, "_adopt_when_open", adopt_at_once)
    monkeypatch.setattr(BlockingDialer, "for_call", lambda self: for_call(self) or self.usable())
    yield request.param
    assert any(adopted), "no client has used the fast path"


class FastCall:
    """An exchange on the fast path, with the methods of gRPC's call. It connects on first use."""

    def __init__(self, offer, credentials=None):
        self._arguments = "127.0.0.1", offer, credentials
        self._opening = None
        self._frames = deque()
        self._end = None

    async def open(self):
        self._opening = self._opening or asyncio.ensure_future(self._open())
        await self._opening

    wait_for_connection = open

    async def _open(self):
        self.connection = await asyncio.to_thread(Connection, *self._arguments)
        self.connection.socket.setblocking(False)

    async def send_bytes(self, data):
        await self.open()
        await asyncio.get_running_loop().sock_sendall(self.connection.socket, data)

    async def send_frame(self, kind, body=b""):
        await self.open()
        await self.send_bytes(self.connection.codec.encode(kind, body))

    async def write(self, message):
        await self.send_frame(frames.MESSAGE, message)

    async def done_writing(self):
        await self.send_frame(frames.END)

    async def read(self):
        await self.open()
        while not (self._frames or self._end):
            data = b""
            with contextlib.suppress(ConnectionError):
                data = await asyncio.get_running_loop().sock_recv(self.connection.socket, 65536)
            self._frames += self.connection.codec.decode(data)
            if not data:
                self._end = frames.END, bytes([grpc.StatusCode.UNAVAILABLE.value[0]])
        if not self._end:
            _, kind, body = self._frames.popleft()
            if kind == frames.MESSAGE:
                return body
            self._end = kind, body
        self.cancel()
        if error := error_of(*self._end):
            raise error
        return grpc.aio.EOF

    async def code(self):
        error = error_of(*self._end)
        return error.code() if error else grpc.StatusCode.OK

    async def trailing_metadata(self):
        error = error_of(*self._end)
        return error and error.trailing_metadata()

    def cancel(self):
        self.connection.close()
