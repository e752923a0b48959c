"""Limits on what a connection can hold before it has shown a token. uvicorn has none."""

import asyncio
from collections import OrderedDict
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING or find_spec("httptools"):
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol as _Protocol

    _LIMITS_HEADERS = False
else:
    from uvicorn.protocols.http.h11_impl import H11Protocol as _Protocol

    _LIMITS_HEADERS = True

CONNECTIONS_MAX: Final = 8192
HEADER_BYTES_MAX: Final = 64 * 1024
PIPELINED_MAX: Final = 16


def limited_protocol(connections_max: int) -> type[asyncio.Protocol]:
    """Return the protocol class for one server."""
    # Those that have waited longest since a response come first.
    connections: OrderedDict[Any, None] = OrderedDict()

    class Connection(_HeaderLimit):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            connections[self] = None
            if len(connections) > connections_max:
                # Refusing the new one would let silent connections shut everyone out.
                idle = next(each for each in connections if not each.is_busy())
                del connections[idle]
                idle.transport.abort()

        def on_response_complete(self) -> None:
            if self in connections:
                connections.move_to_end(self)
            super().on_response_complete()

        def connection_lost(self, exc: Exception | None) -> None:
            connections.pop(self, None)
            super().connection_lost(exc)

        def is_busy(self) -> bool:
            """Whether it has a request in progress, and reads what it is sent."""
            return bool(self.cycle) and not (self.cycle.response_complete or self.flow.write_paused)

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
