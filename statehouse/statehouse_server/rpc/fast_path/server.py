"""Accepts the connections of the fast path.

A client that is refused here still has gRPC, so the limits are strict.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from statehouse_platform import tcp
from statehouse_proto import fast_path
from statehouse_proto.v2 import cluster_pb2

from statehouse_server.logs import Log
from statehouse_server.rpc.auth.identity import BOTH, CERTIFICATES, TOKENS
from statehouse_server.rpc.backend import Counts
from statehouse_server.rpc.backpressure import sockets
from statehouse_server.rpc.channels import Certificates, Pem
from statehouse_server.rpc.fast_path.connection import Connection
from statehouse_server.rpc.handlers import Serve

_log = Log("rpc")

_ACCEPT_INTERVAL_S: Final = 0.005
"""Bounds the event loop's time in TLS handshakes, which take about a millisecond each."""
_OPENING_MAX: Final = 64
"""Connections that are not authenticated yet. Beyond it, the oldest is closed."""
_KEEPALIVE: Final = 30, 5, 2
"""Drops a silent client after 40 s, as gRPC does. See `tcp.enable_keepalive`."""
_VERIFY_MODES: Final = {
    CERTIFICATES: ssl.CERT_REQUIRED,
    TOKENS: ssl.CERT_NONE,
    BOTH: ssl.CERT_OPTIONAL,
}


class FastPathServer:
    """The fast path of a node. The constructor binds its port, and raises OSError.

    Args:
        host: The host of the gRPC listener. Of a name's addresses, only the first is used.
        port: 0 picks a free one.
        grpc_port: The port of the gRPC listener.
        certificates: Enables TLS.
        descriptors_max: Returns how many files the process may have open when a client connects.
        clients: How clients authenticate: CERTIFICATES, TOKENS or BOTH.
    """

    def __init__(
        self,
        host: str,
        port: int,
        grpc_port: int,
        certificates: Certificates | None,
        descriptors_max: Callable[[], int],
        *,
        clients: str,
    ) -> None:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        self._listener = socket.create_server(
            address,
            family=family,
            backlog=socket.SOMAXCONN,
            dualstack_ipv6=address[0] == "::" and socket.has_dualstack_ipv6(),
        )
        self._listener.setblocking(False)
        self.offer = cluster_pb2.FastPath(
            port=self._listener.getsockname()[1], grpc_port=grpc_port, process_id=os.urandom(16)
        )
        self.connections: dict[str, Connection] = {}
        self._opening: dict[str, Connection] = {}
        """The connections that are not authenticated yet, oldest first."""
        self._certificates = certificates
        self._verify_mode = _VERIFY_MODES[clients]
        self._descriptors_max = descriptors_max
        self._tls: tuple[Pem, ssl.SSLContext | None] | None = None
        self._has_no_connections = asyncio.Event()

    async def serve(self, exchange: Serve, counts: Counts) -> None:
        """Accept connections until cancelled. `exchange` serves the stream of each."""
        self._counts = counts
        while True:
            # The client may have left, or no file descriptor may be free.
            with suppress(OSError):
                accepted, address = await self._accept()
                try:
                    await self._admit(accepted, f"fast:{sockets.name_of(*address)}", exchange)
                except OSError:
                    accepted.close()
            await asyncio.sleep(_ACCEPT_INTERVAL_S)

    async def _accept(self) -> tuple[socket.socket, Any]:
        """Like `loop.sock_accept`, which leaks the socket if it is cancelled just as it accepts."""
        loop, descriptor = asyncio.get_running_loop(), self._listener.fileno()
        has_client = asyncio.Event()
        loop.add_reader(descriptor, has_client.set)
        try:
            await has_client.wait()
        finally:
            loop.remove_reader(descriptor)
        accepted, address = self._listener.accept()
        accepted.setblocking(False)
        return accepted, address

    async def _admit(self, accepted: socket.socket, name: str, exchange: Serve) -> None:
        # The system allocates the lowest free descriptor.
        if accepted.fileno() >= self._descriptors_max() or name in self.connections:
            raise ConnectionRefusedError
        codec = fast_path.Codec(self._tls_context())
        tcp.enable_keepalive(accepted, *_KEEPALIVE)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if len(self._opening) >= _OPENING_MAX:
            self._opening.pop(next(iter(self._opening))).close()
        connection = Connection(
            name, codec, self.offer.process_id, exchange, self._on_open, self._on_close
        )
        self.connections[name] = self._opening[name] = connection
        self._has_no_connections.clear()
        try:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, accepted)
        except BaseException:
            self._on_close(connection)
            raise

    def _tls_context(self) -> ssl.SSLContext | None:
        """Return the context for the current certificates. Raises OSError if there is none."""
        if self._certificates is None:
            return None
        pem = self._certificates()
        if self._tls is None or self._tls[0] != pem:
            self._tls = pem, self._load(pem)
        if self._tls[1] is None:
            raise ConnectionRefusedError
        return self._tls[1]

    def _load(self, pem: Pem) -> ssl.SSLContext | None:
        try:
            context = fast_path.tls_context(*pem, server_side=True)
        except (OSError, ValueError) as error:
            _log.warning("The fast path cannot load the certificates", error=str(error))
            return None
        context.verify_mode = self._verify_mode
        return context

    def _on_open(self, connection: Connection) -> None:
        self._opening.pop(connection.name, None)
        self._counts.count_fast_path_connection()

    def _on_close(self, connection: Connection) -> None:
        self._opening.pop(connection.name, None)
        self.connections.pop(connection.name, None)
        if not self.connections:
            self._has_no_connections.set()

    def received_bytes(self) -> dict[str, int]:
        """The bytes received from each client."""
        return {name: connection.received_bytes for name, connection in self.connections.items()}

    def disconnect_all(self) -> None:
        """Close every connection. Their clients continue over gRPC."""
        for connection in list(self.connections.values()):
            connection.close()

    async def stop(self, grace_s: float) -> None:
        """Wait `grace_s` for the streams to end, then cancel them. Cancel `serve` first."""
        self._listener.close()
        for connection in list(self._opening.values()):
            connection.close()
        if self.connections:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_no_connections.wait(), grace_s)
        if self.connections:
            self.disconnect_all()
            await self._has_no_connections.wait()
