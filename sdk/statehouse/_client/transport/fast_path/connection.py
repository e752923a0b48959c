"""Opens a connection of the fast path, and decodes how its stream ended."""

import socket
import time
import weakref
from contextlib import suppress
from typing import Final

import grpc
from statehouse_platform import tcp
from statehouse_proto import fast_path, frames
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._client.transport import status_codes
from statehouse.config import Credentials

_KEEPALIVE: Final = 5, 1, 5
"""Notices a lost node within 10 s, as gRPC does. See `tcp.enable_keepalive`."""


class Connection:
    """A connection on which the node has authenticated this client. The constructor blocks.

    Raises:
        OSError, ValueError: It cannot be opened, or does not lead to the process that offered it.
    """

    def __init__(self, host: str, offer: cluster.FastPath, credentials: Credentials | None) -> None:
        self._deadline_s = time.monotonic() + fast_path.OPEN_TIMEOUT_S
        self.socket = socket.create_connection((host, offer.port), fast_path.OPEN_TIMEOUT_S)
        self.close = weakref.finalize(self, self.socket.close)
        """Also runs if the client was closed in the meantime, and nobody takes the connection."""
        self.close.atexit = False
        try:
            self._open(host, offer.process_id, credentials)
        except BaseException:
            self.close()
            raise

    def shut_down(self) -> None:
        """Disconnect, although a thread is using the socket or a child process has inherited it."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def _open(self, host: str, process_id: bytes, credentials: Credentials | None) -> None:
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError, AttributeError):  # Some systems lack the options.
            tcp.enable_keepalive(self.socket, *_KEEPALIVE)
        context = None
        if credentials is not None:
            pems = credentials.ca, credentials.certificate, credentials.key
            context = fast_path.tls_context(*map(str.encode, pems), server_side=False)
        self.codec = fast_path.Codec(context, host)
        self.socket.sendall(self.codec.handshake(b""))
        while not self.codec.is_established:
            self.socket.sendall(self.codec.handshake(self._receive()))
        self._expect(frames.HELLO, process_id)
        header = f"Bearer {credentials.token}" if credentials and credentials.token else ""
        self.socket.sendall(self.codec.encode(frames.CALL, header.encode()))
        self._expect(frames.ACKNOWLEDGE, b"")
        self.socket.settimeout(None)

    def _expect(self, kind: int, body: bytes) -> None:
        received = self.codec.decode(b"")
        while not received:
            received = self.codec.decode(self._receive())
        if received != [(0, kind, body)]:
            raise ConnectionRefusedError("it leads to another process, or the node rejected it")

    def _receive(self) -> bytes:
        self.socket.settimeout(max(self._deadline_s - time.monotonic(), 0.001))
        data = self.socket.recv(frames.READ_BYTES)
        if not data or time.monotonic() > self._deadline_s:
            raise ConnectionResetError("the node did not complete the handshake")
        return data


def error_of(kind: int, body: bytes) -> grpc.RpcError | None:
    """Return the error in a stream's last frame, as gRPC would raise it, if there is one."""
    if kind != frames.END or not body:
        return None
    code = status_codes.CODES_BY_NUMBER.get(body[0], grpc.StatusCode.UNKNOWN)
    trailers = grpc.aio.Metadata((status_codes.DETAILS_KEY, body[1:]))
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailers, "the stream has ended", None)
