"""A local connection applies flow control, cancels calls, and survives invalid input."""

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from statehouse_proto import frames
from statehouse_server.rpc.local.connection import Connection, Route

MESSAGE = bytes(frames.ACKNOWLEDGE_BYTES - frames.window_bytes(b""))


class Client:
    """The other end of a connection whose only method streams messages forever."""

    def __init__(self):
        self.received, self.is_aborted, self.running = [], False, 0
        self._parser = frames.Parser()
        routes = {b"/stream": Route(SimpleNamespace(server_streaming=True), self._stream)}
        self.connections = {}
        hello = frames.Hello("1.0", "/data", "cluster", 1)
        self.connection = Connection("local:1", hello, routes, self)
        self.connection.connection_made(self)
        assert frames.Hello.decode(self.received.pop()) == hello

    async def _stream(self, _requests, context):
        self.running += 1
        try:
            while True:
                await context.write(MESSAGE)
        finally:
            self.running -= 1

    def head(self):
        return frames.Head()

    def write(self, data):
        self.received += self._parser.feed(data)

    def is_closing(self):
        return self.is_aborted

    def abort(self):
        self.is_aborted = True

    async def send(self, data):
        """Send byte by byte, and let the handlers run until they wait."""
        for index in range(len(data)):
            self.connection.data_received(data[index : index + 1])
        for _ in range(3):
            await asyncio.sleep(0)


def test_each_stream_has_its_own_window_and_can_be_cancelled():
    async def scenario():
        client = Client()
        for call_id in (1, 2):
            await client.send(frames.encode(call_id, frames.CALL, b"/stream\n"))
        await client.send(frames.encode(2, frames.ACKNOWLEDGE))
        assert [frame[0] for frame in client.received] == [1] * 4 + [2] * 5
        await client.send(frames.encode(1, frames.CANCEL) + frames.encode(1, frames.ACKNOWLEDGE))
        assert (client.running, list(client.connection.calls)) == (1, [2])

    asyncio.run(scenario())


def test_unknown_method_fails_only_its_call():
    async def scenario():
        client = Client()
        await client.send(frames.encode(1, frames.CALL, b"\xff"))
        ((call_id, kind, body),) = client.received
        assert (call_id, kind, body[0]) == (1, frames.END, grpc.StatusCode.UNIMPLEMENTED.value[0])
        assert not client.is_aborted

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "data", [b"PRI * HTTP/2.0\r\n", frames.encode(2, frames.CALL)[:-4] + b"\xff" * 4]
)
def test_invalid_frame_ends_the_connection_and_its_calls(data):
    async def scenario():
        client = Client()
        await client.send(frames.encode(1, frames.CALL, b"/stream\n"))
        await client.send(data)
        assert (client.is_aborted, client.running, client.connections) == (True, 0, {})

    asyncio.run(scenario())
