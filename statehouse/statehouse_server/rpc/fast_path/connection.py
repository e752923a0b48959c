"""Runs the gRPC handler of `Exchange` for one connection."""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NoReturn

import grpc
from statehouse_proto import fast_path, frames, routing

from statehouse_server.core import limits
from statehouse_server.logs import Log
from statehouse_server.rpc.auth.identity import HEADER
from statehouse_server.rpc.handlers import Serve
from statehouse_server.rpc.wire import status_codes

_log = Log("rpc")

_EOF = grpc.aio.EOF  # type: ignore[attr-defined]  # stubs lack it

_OPENING_BYTES_MAX: Final = 64 * 1024
"""What a client may send before it is authenticated: its TLS handshake and CALL."""
_UNCOUNTED_BYTES_MAX: Final = 16 * 1024
"""The most that `try_write` leaves in a connection's buffer, outside the response budget."""
_LINGER_S: Final = 1.0
"""How long a client gets to read END. Closing first could cause a reset, which loses replies."""


class _Aborted(Exception):
    """The handler has ended the stream with an error."""


class Connection(asyncio.Protocol):
    """One client's connection, and the part of gRPC's ServicerContext that the handler uses.

    Args:
        name: Takes the place of gRPC's peer name.
        process_id: The body of HELLO.
        on_open: Called once the client is authenticated.
        on_close: Called when the connection is closed.
    """

    _transport: asyncio.Transport

    def __init__(
        self,
        name: str,
        codec: fast_path.Codec,
        process_id: bytes,
        serve: Serve,
        on_open: Callable[["Connection"], None],
        on_close: Callable[["Connection"], None],
    ) -> None:
        self.name = name
        self.received_bytes = 0
        self._codec = codec
        self._process_id = process_id
        self._serve = serve
        self._on_open, self._on_close = on_open, on_close
        self._loop = asyncio.get_running_loop()
        self._metadata = [(routing.HEADER, routing.LOCAL)]
        self._task: asyncio.Task[None] | None = None
        self._requests: deque[Any] = deque()
        self._readable: asyncio.Future[None] | None = None
        """What the handler waits for in `read`."""
        self.on_request: Callable[[bytes], bytes | None] | None = None
        """Gets a small message while the handler waits in `read`, which returns its result.
        After None, the handler goes on waiting."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._is_open = self._has_all_requests = self._has_ended = False
        self._code: grpc.StatusCode | None = None
        self._status = b""

    def close(self) -> None:
        """Disconnect, which cancels the stream. Idempotent."""
        if hasattr(self, "_transport"):
            self._transport.abort()

    # -- asyncio.Protocol

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        # asyncio allocates this much for each read, and malloc would use mmap for its default.
        transport.max_size = frames.READ_BYTES
        # `write` waits until the kernel has everything, so the response budget counts the rest.
        transport.set_write_buffer_limits(0)
        self._timer = self._loop.call_later(fast_path.OPEN_TIMEOUT_S, self.close)
        if self._codec.is_established:
            self._send(frames.HELLO, self._process_id)

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._requests.clear()
        if self._task is not None:
            self._task.cancel()
        self._on_close(self)

    def eof_received(self) -> bool:
        return self._has_all_requests and not self._has_ended

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        if self._has_ended:
            return
        self.received_bytes += len(data)
        try:
            for _, kind, body in self._decode(data):
                self._receive(kind, body)
        except OSError as error:
            _log.debug("Closed a fast path connection", client=self.name, error=str(error))
            self.close()
            return
        if self._readable is None or self._readable.done():
            if self._is_open:
                # The handler has no capacity, so further requests must wait at the client.
                self._transport.pause_reading()
        elif self._requests:
            self._offer_request()
            if self._requests and not self._readable.done():
                self._readable.set_result(None)

    def _offer_request(self) -> None:
        """Waking the handler costs more than a small call. Several messages need turns, though."""
        if self.on_request is None or len(self._requests) > 1:
            return
        request = self._requests[0]
        if request is not _EOF and len(request) <= frames.READ_BYTES:
            rest = self.on_request(self._requests.pop())
            if rest is not None:
                self._requests.append(rest)

    def _decode(self, data: bytes) -> list[frames.Frame]:
        if not self._is_open and self.received_bytes > _OPENING_BYTES_MAX:
            raise ConnectionError("too much data before authentication")
        if not self._codec.is_established:
            self._transport.write(self._codec.handshake(data))
            if not self._codec.is_established:
                return []
            self._send(frames.HELLO, self._process_id)
            data = b""
        return self._codec.decode(data)

    def _receive(self, kind: int, body: bytes) -> None:
        takes_requests = self._is_open and not self._has_all_requests
        if kind == frames.MESSAGE and takes_requests and len(body) <= limits.MESSAGE_BYTES_MAX:
            self._requests.append(body)
        elif kind == frames.END and takes_requests:
            self._has_all_requests = True
            self._requests.append(_EOF)
        elif kind == frames.CALL and not self._task and len(body) <= limits.CALL_METADATA_BYTES_MAX:
            if body:
                self._metadata.append((HEADER, body.decode("ascii", "replace")))
            self._task = self._loop.create_task(self._run())
        else:
            raise ConnectionError("an unexpected frame")

    def _send(self, kind: int, body: bytes = b"") -> None:
        if not self._transport.is_closing():
            self._transport.write(self._codec.encode(kind, body))

    async def _run(self) -> None:
        try:
            await self._serve(None, self)  # type: ignore[arg-type]  # it has what the handler uses
        except _Aborted:
            pass
        except Exception as error:
            _log.error("A fast path stream failed with an internal error", cause=error)
            self.close()
        self._send(frames.END, self._status)
        self._has_ended = True
        self._requests.clear()
        self._transport.resume_reading()
        self._timer.cancel()
        self._timer = self._loop.call_later(_LINGER_S, self.close)
        if self._has_all_requests:
            self._transport.close()

    def try_write(self, message: bytes) -> bool:
        """Send a small message, unless the client has yet to read an earlier one. Never raises."""
        if len(message) > _UNCOUNTED_BYTES_MAX or not self._writable.is_set():
            return False
        try:
            self._send(frames.MESSAGE, message)
        except OSError:
            return False  # TLS has failed, which `write` reports to the stream's own task.
        return True

    # -- grpc.aio.ServicerContext

    def peer(self) -> str:
        return self.name

    def code(self) -> grpc.StatusCode | None:
        return self._code

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return self._metadata

    def peer_identities(self) -> list[bytes]:
        certificate: Any = self._codec.tls and self._codec.tls.getpeercert()
        names = (certificate or {}).get("subjectAltName", ())
        return [name.encode() for kind, name in names if kind == "URI"]

    def auth_context(self) -> dict[str, list[bytes]]:
        encoded = self._codec.tls and self._codec.tls.getpeercert(binary_form=True)
        return {"x509_pem_cert": [ssl.DER_cert_to_PEM_cert(encoded).encode()]} if encoded else {}

    async def read(self) -> Any:
        if not self._is_open:
            # The handler reads nothing before it has authenticated the client.
            self._is_open = True
            self._timer.cancel()
            self._on_open(self)
            self._send(frames.ACKNOWLEDGE)
        if self._requests:
            # One packet may hold thousands of messages, and other clients must get their turns.
            await asyncio.sleep(0)
        while not self._requests:
            self._transport.resume_reading()
            self._readable = self._loop.create_future()
            await self._readable
        return self._requests.popleft()

    async def write(self, message: bytes) -> None:
        self._send(frames.MESSAGE, message)
        if not self._writable.is_set():
            await self._writable.wait()

    async def abort(self, code: grpc.StatusCode, _text: str, trailers: Any) -> NoReturn:
        self._code = code
        self._status = bytes([code.value[0]]) + dict(trailers)[status_codes.DETAILS_KEY]
        raise _Aborted
