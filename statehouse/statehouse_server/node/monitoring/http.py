"""A minimal HTTP server for probes and metrics, hardened against slow or hostile clients.

Each connection gets one request, of at most 8 KiB and 5 s. At the connection limit the oldest is
evicted: a probe takes milliseconds, so only stuck clients stay that long.
"""

import asyncio
import re
import ssl
from collections.abc import Callable, Collection, Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

from statehouse_cluster.network.incoming import open_listener

from statehouse_server.logs import Log

CONNECTIONS_MAX: Final = 32
REQUEST_BYTES_MAX: Final = 8 * 1024
REQUEST_TIME_S_MAX: Final = 5.0

_AUTHORIZATION: Final = re.compile(rb"\r\nauthorization:[ \t]*([^\r\n]*)", re.IGNORECASE)
_REQUEST_LINE: Final = re.compile(rb"([A-Z]+) (/[^ ?]*)(?:\?[^ ]*)? HTTP/1\.[01]\r\n")

_log = Log("http")


class Page(NamedTuple):
    """A response's status and text."""

    status: HTTPStatus
    text: str


Pages = Mapping[str, Callable[[], Page]]
"""The handler for each path. Handlers run on the event loop and must not block."""


Authenticator = Callable[[str, bytes], bool]
"""Authenticates a client for the endpoints that are not public.

Receives the `authorization` header and the verified client certificate in PEM. Either may be empty.
"""


class HttpServer:
    """An HTTP server with a few fixed endpoints. Call `bind`, then `start`."""

    def __init__(
        self,
        encryption: Callable[[], ssl.SSLContext] | None = None,
        authenticate: Authenticator | None = None,
    ) -> None:
        """Create the server.

        Args:
            encryption: Returns the current TLS context. None serves plain HTTP.
            authenticate: Authenticates clients. None makes all endpoints public.
        """
        self._tls_context = encryption
        self._authenticate = authenticate
        self._public_paths: Collection[str] = ()
        self._pages: Pages = {}
        self._writers: dict[asyncio.StreamWriter, asyncio.Timeout] = {}
        """Open connections and their deadlines, oldest first."""

    async def bind(self, host: str, port: int) -> int:
        """Bind the port (0 picks a free one) and return it. Raises OSError."""
        self._server = await asyncio.start_server(
            self._serve,
            sock=open_listener(host, port),
            limit=REQUEST_BYTES_MAX,
            backlog=CONNECTIONS_MAX,
            start_serving=False,
        )
        bound_port: int = self._server.sockets[0].getsockname()[1]
        return bound_port

    async def start(self, pages: Pages, public_paths: Collection[str] = ()) -> None:
        """Start accepting connections. The paths in `public_paths` need no authentication."""
        self._pages, self._public_paths = pages, public_paths
        await self._server.start_serving()

    def stop(self) -> None:
        """Close the port and every connection."""
        self._server.close()
        while self._writers:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        """Close a connection by expiring its deadline; `abort` would fail during a handshake."""
        deadline = self._writers.pop(next(iter(self._writers)))
        if not deadline.expired():
            deadline.reschedule(0)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._writers) >= CONNECTIONS_MAX:
            self._evict_oldest()
        try:
            async with asyncio.timeout(REQUEST_TIME_S_MAX) as deadline:
                self._writers[writer] = deadline
                if self._tls_context is not None:
                    # Started here, so that slow handshakes count towards the connection limit.
                    await writer.start_tls(self._tls_context())
                request = await reader.readuntil(b"\r\n\r\n")
                # Otherwise `drain` returns before the response has been sent.
                writer.transport.set_write_buffer_limits(high=0)
                writer.write(self._response(request, writer))
                await writer.drain()
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, OSError):
            writer.transport.abort()  # TimeoutError is an OSError
        finally:
            self._writers.pop(writer, None)
            writer.close()

    def _is_authenticated(self, request: bytes, writer: asyncio.StreamWriter) -> bool:
        if self._authenticate is None:
            return True
        header = _AUTHORIZATION.search(request)
        connection = writer.get_extra_info("ssl_object")
        encoded = connection.getpeercert(binary_form=True) if connection else None
        certificate = ssl.DER_cert_to_PEM_cert(encoded).encode() if encoded else b""
        return self._authenticate(header[1].decode("latin-1") if header else "", certificate)

    def _response(self, request: bytes, writer: asyncio.StreamWriter) -> bytes:
        match = _REQUEST_LINE.match(request)
        if match is None:
            return _encoded(Page(HTTPStatus.BAD_REQUEST, "not a valid HTTP/1.1 request\n"))
        method, path = match[1], match[2].decode("latin-1")
        if method not in (b"GET", b"HEAD"):
            page = Page(HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD are supported\n")
        elif path not in self._pages:
            page = Page(HTTPStatus.NOT_FOUND, f"not found; try {', '.join(self._pages)}\n")
        elif path not in self._public_paths and not self._is_authenticated(request, writer):
            text = "authentication required: send a valid bearer token or client certificate\n"
            page = Page(HTTPStatus.UNAUTHORIZED, text)
        else:
            page = self._page(path)
        return _encoded(page, has_body=method != b"HEAD")

    def _page(self, path: str) -> Page:
        try:
            return self._pages[path]()
        except Exception as error:
            _log.error("HTTP handler failed", cause=error, path=path)
            return Page(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error; see the node's log\n")


def _encoded(page: Page, *, has_body: bool = True) -> bytes:
    body = page.text.encode()
    lines = (
        f"HTTP/1.1 {page.status.value} {page.status.phrase}",
        "Content-Type: text/plain; version=0.0.4; charset=utf-8",
        f"Content-Length: {len(body)}",
        "Allow: GET, HEAD",
        "Cache-Control: no-store",
        *(["WWW-Authenticate: Bearer"] if page.status is HTTPStatus.UNAUTHORIZED else []),
        "Connection: close",
        "\r\n",
    )
    return "\r\n".join(lines).encode() + (body if has_body else b"")
