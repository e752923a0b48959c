"""What a node with TLS reveals to a client that has only its CA."""

import socket
import ssl
from typing import Final

import grpc
from statehouse_proto import anonymous
from statehouse_proto.services import CLUSTER_SERVICE

from statehouse._client.transport.channel import channel_credentials, open_channel
from statehouse.config import Credentials

_HEALTH_METHOD: Final = "/grpc.health.v1.Health/Check"
_SERVING: Final = b"\x08\x01"
"""An encoded HealthCheckResponse, for which the SDK has no class."""
_CLUSTER_SERVICE_REQUEST: Final = bytes([0x0A, len(CLUSTER_SERVICE)]) + CLUSTER_SERVICE.encode()
"""An encoded HealthCheckRequest for the one service that serves without a leader."""


def requires_certificate(address: str, ca: str, timeout_s: float) -> bool | None:
    """Return whether the node accepts only client certificates, or None if it does not respond.

    In TLS 1.3 the client's handshake ends before the server rejects it. Such a node then closes the
    connection, whereas any other sends its HTTP/2 settings.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    try:
        context = ssl.create_default_context(cadata=ca)
        context.load_cert_chain(anonymous.FILE)
        context.set_alpn_protocols(["h2"])
        with (
            socket.create_connection((host, int(port)), timeout_s) as plain,
            context.wrap_socket(plain, server_hostname=host) as connection,
        ):
            try:
                return not connection.recv(1)
            except (ConnectionError, ssl.SSLError):
                return True
    except (OSError, ValueError):
        return None


async def is_ready(address: str, ca: str, timeout_s: float, *, needs_leader: bool = True) -> bool:
    """Ask gRPC's standard health service, which needs no token."""
    request = b"" if needs_leader else _CLUSTER_SERVICE_REQUEST
    credentials = channel_credentials(Credentials(ca))
    async with open_channel(grpc.aio, address, credentials, timeout_s) as channel:
        try:
            response: bytes = await channel.unary_unary(_HEALTH_METHOD)(request, timeout=timeout_s)
        except grpc.RpcError:
            return False
    return response == _SERVING
