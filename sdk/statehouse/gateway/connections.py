"""Limits on what a connection can hold before it has shown a token. uvicorn has none."""

import asyncio
import socket
from collections import OrderedDict
from importlib.util import find_spec
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, cast

import uvicorn
from uvicorn.server import ServerState

from statehouse import StatehouseError

if TYPE_CHECKING or find_spec("httptools"):
    import httptools
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol as _Protocol

    _LIMITS_HEADERS = False
else:
    from uvicorn.protocols.http.h11_impl import H11Protocol as _Protocol

    _LIMITS_HEADERS = True

CONNECTIONS_MAX: Final = 8192
HEADER_BYTES_MAX: Final = 64 * 1024
PIPELINED_MAX: Final = 16

_INTERNALS: Final = (
    "cycle.more_body",
    "cycle.response_complete",
    "flow.write_paused",
    "on_response_complete",
    "transport",
)
"""What this module uses of uvicorn's protocols, none of which is public."""
_HTTPTOOLS_INTERNALS: Final = (
    "headers",
    "on_body",
    "on_headers_complete",
    "on_message_complete",
    "parser",
    "pipeline",
    "url",
)


async def check_uvicorn() -> None:
    """Begin a request on uvicorn's own protocol, and check that it has what the limits need.

    Raises:
        StatehouseError: It has changed, so that requests would fail or the limits would not hold.
    """

    async def wait_for_disconnect(scope: Any, receive: Any, send: Any) -> None:
        await receive()

    config = uvicorn.Config(wait_for_disconnect, interface="asgi3", ws="none", log_config=None)
    state = ServerState()
    ours, peer = socket.socketpair()
    with peer:
        transport, protocol = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Protocol(config=config, server_state=state, app_state={}), ours
        )
        try:
            protocol.data_received(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n")
            attrgetter(*_INTERNALS, *(() if _LIMITS_HEADERS else _HTTPTOOLS_INTERNALS))(protocol)
        except AttributeError as error:
            version = uvicorn.__version__
            raise StatehouseError(
                f"Statehouse cannot limit the connections of uvicorn {version} ({error}), so it did"
                f" not start. Upgrade Statehouse, or install 'uvicorn<{version}'"
            ) from error
        finally:
            transport.abort()
            await asyncio.gather(*state.tasks)


def limited_protocol(connections_max: int) -> type[asyncio.Protocol]:
    """Return the protocol class for one server."""
    # Those that have waited longest since a response, or a part of a body, come first.
    connections: OrderedDict[Any, None] = OrderedDict()

    class Connection(_HeaderLimit, _IgnoreUpgrade):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            connections[self] = None
            if len(connections) > connections_max:
                # Refusing the new one would let silent connections shut everyone out.
                idle = next(each for each in connections if not each.is_busy())
                del connections[idle]
                idle.transport.abort()

        def data_received(self, data: bytes) -> None:
            if self in connections and self.is_responding():
                connections.move_to_end(self)
            super().data_received(data)

        def on_response_complete(self) -> None:
            if self in connections:
                connections.move_to_end(self)
            super().on_response_complete()

        def connection_lost(self, exc: Exception | None) -> None:
            connections.pop(self, None)
            super().connection_lost(exc)

        def is_busy(self) -> bool:
            """Whether it has sent a whole request, and reads what it is sent."""
            return self.is_responding() and not (self.cycle.more_body or self.flow.write_paused)

        def is_responding(self) -> bool:
            return bool(self.cycle) and not self.cycle.response_complete

    return Connection


class _HeaderLimit(_Protocol):
    """Disconnects a client whose headers, trailers or queued requests httptools keeps unbounded."""

    _header_bytes = 0

    def data_received(self, data: bytes) -> None:
        self._header_bytes += len(data)
        super().data_received(data)
        if not _LIMITS_HEADERS and (
            self._header_bytes > HEADER_BYTES_MAX or len(self.pipeline) > PIPELINED_MAX
        ):
            self.pipeline.clear()
            self.transport.abort()

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._header_bytes = 0
        super().on_message_complete()


class _IgnoreUpgrade(_Protocol):
    """Serves a request that offers another protocol, such as h2c, as if it did not.

    httptools ends such a request at its headers, and parses the body as the next request. So the
    request is parsed again without the offer. h11 needs no help.
    """

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        if not _LIMITS_HEADERS:
            self.parser = cast("Any", _Parser(self))

    def on_headers_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_headers_complete()

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_message_complete()


class _Parser:
    """httptools' parser, except that it starts over after an offer to upgrade."""

    def __init__(self, protocol: _Protocol) -> None:
        self._protocol = protocol
        self._start()

    def _start(self) -> None:
        self._parser = parser = httptools.HttpRequestParser(self._protocol)
        if hasattr(parser, "set_dangerous_leniencies"):
            parser.set_dangerous_leniencies(lenient_data_after_close=True)  # As uvicorn does.
        self.get_http_version, self.get_method = parser.get_http_version, parser.get_method
        self.should_keep_alive = parser.should_keep_alive
        self.should_upgrade = parser.should_upgrade

    def feed_data(self, data: bytes) -> None:
        while len(self._protocol.pipeline) <= PIPELINED_MAX:
            try:
                self._parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as offer:
                data = self._head_without_offer() + data[offer.args[0] :]
                self._start()

    def _head_without_offer(self) -> bytes:
        headers = [pair for pair in self._protocol.headers if pair[0] != b"upgrade"]
        if len(headers) == len(self._protocol.headers):
            raise httptools.HttpParserError("CONNECT is not supported")
        version = self.get_http_version().encode()
        request_line = b"%b %b HTTP/%b" % (self.get_method(), self._protocol.url, version)
        return b"\r\n".join([request_line, *map(b": ".join, headers), b"", b""])
