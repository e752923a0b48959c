"""Runs the gRPC handlers for the calls on one local connection. See `statehouse_proto.frames`."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn, Protocol

import grpc
from statehouse_proto import frames
from statehouse_proto.services import Method
from statehouse_proto.v2 import common_pb2

from statehouse_server.logs import Log
from statehouse_server.rpc.wire import status_codes

_log = Log("rpc")


class Route(NamedTuple):
    """A method, and the function that serves its calls."""

    method: Method
    handle: Callable[[Any, Any], Any]


class Host(Protocol):
    """What a connection needs from its server."""

    connections: dict[str, "Connection"]
    """The open connections by name, which each one joins and leaves."""

    def head(self) -> frames.Head:
        """The last applied commit."""

    def contains(self, head: frames.Head) -> bool:
        """Whether the history leads through this commit."""

    def on_finish(self, connection: "Connection", timeout_s: float, *, is_leaving: bool) -> None:
        """Called when the client sends FINISH or LEAVE."""


class _Aborted(Exception):
    """A handler has ended its call with an error."""


class _Call:
    """The part of gRPC's ServicerContext that handlers use. Clients enforce the deadlines."""

    task: asyncio.Task[None]

    def __init__(self, connection: "Connection", call_id: int, request: bytes) -> None:
        self._connection = connection
        self._id = call_id
        self._request = request
        self._is_streaming = False
        self._code: grpc.StatusCode | None = None
        self._response = b""
        self._status = b""
        self._window_bytes = frames.WINDOW_BYTES
        self._window_opened: asyncio.Future[None] | None = None

    async def run(self, route: Route | None) -> None:
        try:
            if route is None:
                await self.abort(grpc.StatusCode.UNIMPLEMENTED, "no such method")
            self._is_streaming = route.method.server_streaming
            if (response := await route.handle(self, self)) is not None:
                await self.write(response)
        except _Aborted:
            pass
        except Exception as error:
            _log.error("A local call failed with an internal error", cause=error)
            self._set_error(grpc.StatusCode.UNKNOWN, "an internal error; see the node's log")
        finally:
            self._connection.calls.pop(self._id, None)
        self._connection.send(self._response + frames.encode(self._id, frames.END, self._status))

    def acknowledge(self) -> None:
        self._window_bytes += frames.ACKNOWLEDGE_BYTES
        if self._window_opened is not None and not self._window_opened.done():
            self._window_opened.set_result(None)

    def peer(self) -> str:
        return self._connection.name

    def code(self) -> grpc.StatusCode | None:
        return self._code

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def time_remaining(self) -> None:
        return None

    async def read(self) -> bytes:
        request, self._request = self._request, b""
        return request

    async def write(self, message: bytes) -> None:
        frame = frames.encode(self._id, frames.MESSAGE, message)
        if not self._is_streaming:
            # It is sent together with END, so that the client wakes only once.
            self._response = frame
            return
        while self._window_bytes <= 0:
            self._window_opened = asyncio.get_running_loop().create_future()
            await self._window_opened
        self._window_bytes -= frames.window_bytes(message)
        self._connection.send(frame)

    async def abort(self, code: grpc.StatusCode, text: str, trailers: Any = ()) -> NoReturn:
        self._set_error(code, text, dict(trailers).get(status_codes.DETAILS_KEY))
        raise _Aborted

    def _set_error(self, code: grpc.StatusCode, text: str, details: bytes | None = None) -> None:
        self._code = code
        details = details or common_pb2.ErrorDetails(message=text).SerializeToString()
        self._status = bytes([code.value[0]]) + details


class Connection(asyncio.Protocol):
    """One client's connection.

    Args:
        name: Takes the place of gRPC's peer name.
    """

    _transport: asyncio.Transport

    def __init__(
        self,
        name: str,
        hello: frames.Hello,
        routes: Mapping[bytes, Route],
        host: Host,
    ) -> None:
        self.name = name
        self.calls: dict[int, _Call] = {}
        self._hello = hello
        self._routes = routes
        self._host = host
        self._sent_head = frames.Head()
        self._parser = frames.Parser()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        # asyncio allocates this much for each read, and malloc would use mmap for its default.
        transport.max_size = frames.READ_BYTES
        self._host.connections[self.name] = self
        transport.write(self._hello.encode())

    def connection_lost(self, exc: Exception | None) -> None:
        self.close()

    def eof_received(self) -> None:
        self.close()

    def data_received(self, data: bytes) -> None:
        try:
            received_frames = self._parser.feed(data)
        except ConnectionError:
            self.close()
            return
        for call_id, kind, body in received_frames:
            call = self.calls.get(call_id)
            if kind == frames.CALL and call is None:
                path, _, request = body.partition(b"\n")
                call = self.calls[call_id] = _Call(self, call_id, request)
                call.task = asyncio.create_task(call.run(self._routes.get(path)))
            elif kind == frames.ACKNOWLEDGE and call is not None:
                call.acknowledge()
            elif kind == frames.CANCEL and call is not None:
                self.calls.pop(call_id).task.cancel()
            elif kind == frames.CHECK:
                is_contained = self._host.contains(frames.Head.decode(body))
                self.send(frames.encode(call_id, frames.END, b"" if is_contained else b"replaced"))
            elif kind in (frames.FINISH, frames.LEAVE):
                timeout_s = int.from_bytes(body[:4], "big")
                self._host.on_finish(self, timeout_s, is_leaving=kind == frames.LEAVE)

    def send(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        if (head := self._host.head()).commit_ts != self._sent_head.commit_ts:
            self._sent_head = head
            data = head.encode(frames.HEAD) + data
        self._transport.write(data)

    def descriptor(self) -> int:
        return int(self._transport.get_extra_info("socket").fileno())

    def close(self) -> None:
        """Cancel all calls and disconnect. Idempotent."""
        self._host.connections.pop(self.name, None)
        if not self._transport.is_closing():
            self._transport.abort()
        while self.calls:
            self.calls.popitem()[1].task.cancel()
