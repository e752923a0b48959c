"""Mutual TLS 1.3 between nodes: encrypts a connection and identifies the peer.

TLS runs over memory BIOs, so the owner of a socket reads and writes it as it would without TLS. A
handshake costs a millisecond or more of CPU time and can be stalled by the peer, so it runs
on its own thread.
"""

import contextlib
import socket
import ssl
import threading
import time
from typing import Any, Final, Protocol

from statehouse_cluster.interfaces import Certificates, Revocations
from statehouse_cluster.network.cert_identity import names_in

_RECEIVE_BYTES: Final = 64 * 1024
_LINGER_S: Final = 0.5
_NODE_OWNER_PREFIX: Final = "node/"

_ERROR_MESSAGES: Final = {
    "CERTIFICATE_VERIFY_FAILED": "the peer's certificate failed verification",
    "HTTP_REQUEST": "the peer does not use TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer presented no certificate",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer rejected this node's certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer reports that this node's certificate has expired",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the peer requires a certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the peer does not support TLS 1.3",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer does not trust the CA of this node's certificate",
    "UNSUPPORTED_PROTOCOL": "the peer does not support TLS 1.3",
    "WRONG_VERSION_NUMBER": "the peer does not use TLS",
}


class TlsError(ConnectionError):
    """The peer failed authentication or violated the TLS protocol."""


class Stream(Protocol):
    """A blocking connection: a plain socket or a `TlsStream`."""

    def sendall(self, data: bytes, /) -> None: ...
    def recv(self, size_bytes: int, /) -> bytes: ...
    def settimeout(self, timeout_s: float | None, /) -> None: ...
    def shutdown(self, how: int, /) -> None: ...
    def close(self) -> None: ...


class Tls:
    """The TLS state of one connection. Performs no I/O."""

    def __init__(self, certificates: Certificates, *, server_side: bool) -> None:
        self._certificates = certificates
        context = certificates.context(server_side=server_side)
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl_object = context.wrap_bio(self._received, self._unsent, server_side=server_side)
        self.peer = ""
        """After the handshake, the owner of the peer's certificate: "node/n1" or "user/ada"."""
        self._serial = ""
        self._not_before_s = 0
        self._checked_revocations: Revocations | None = None
        """The revocations against which the peer was last successfully checked."""

    @property
    def node(self) -> str:
        """The peer's node name. Raises TlsError if the peer is not a node."""
        if not self.peer.startswith(_NODE_OWNER_PREFIX):
            raise TlsError(
                f"the peer's certificate belongs to {self.peer or 'an unknown owner'}, not a node"
            )
        return self.peer.removeprefix(_NODE_OWNER_PREFIX)

    def feed_handshake(self, data: bytes) -> bool:
        """Process received handshake data, and return whether the handshake is complete.

        Send the result of `take_unsent` afterwards, even if this raised TlsError.
        """
        self._received.write(data)
        try:
            self._ssl_object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise TlsError(_describe(error)) from None
        certificate: dict[str, Any] = self._ssl_object.getpeercert() or {}
        self.peer = self._certificates.owner_of(names_in(certificate))
        self._serial = str(certificate.get("serialNumber", "")).lower().lstrip("0")
        self._not_before_s = (
            ssl.cert_time_to_seconds(certificate["notBefore"]) if certificate else 0
        )
        self._check_revocation()
        return True

    def take_unsent(self) -> bytes:
        """Return and clear the bytes that must be sent to the peer."""
        return self._unsent.read()

    def encrypt(self, data: bytes) -> bytes:
        """Return the ciphertext to send. Raises TlsError."""
        self._check_revocation()
        rest = memoryview(data)
        while rest:
            rest = rest[self._ssl_object.write(rest) :]
        return self._unsent.read()

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Process received ciphertext and return all available plaintext. Raises TlsError."""
        self._check_revocation()
        self._received.write(data)
        parts = []
        try:
            while part := self._ssl_object.read(_RECEIVE_BYTES):
                parts.append(part)
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass  # The caller detects the end of the stream on the socket.
        except ssl.SSLError as error:
            raise TlsError(_describe(error)) from None
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _check_revocation(self) -> None:
        revocations = self._certificates.revocations
        if revocations is self._checked_revocations:
            return
        if (
            self._serial in revocations.serials
            or self._not_before_s < revocations.issued_before_s.get(self.peer, 0)
        ):
            raise TlsError(f"the peer's certificate (serial {self._serial}) is revoked")
        self._checked_revocations = revocations


class TlsStream:
    """A blocking socket whose TLS handshake is complete."""

    def __init__(self, sock: socket.socket, tls: Tls) -> None:
        self._socket = sock
        self._tls = tls
        self.settimeout, self.shutdown, self.close = sock.settimeout, sock.shutdown, sock.close

    def sendall(self, data: bytes, /) -> None:
        """Like `socket.sendall`."""
        self._socket.sendall(self._tls.encrypt(data))

    def recv(self, size_bytes: int, /) -> bytes:
        """Like `socket.recv`, but may return more than `size_bytes`."""
        data = self._tls.decrypt(b"")
        while not data:
            received = self._socket.recv(size_bytes)
            if not received:
                return b""
            data = self._tls.decrypt(received)
        return data


class Handshake:
    """A cancellable TLS handshake. It owns the socket until `run` returns."""

    def __init__(
        self,
        sock: socket.socket,
        certificates: Certificates,
        timeout_s: float,
        *,
        server_side: bool,
    ) -> None:
        self._socket = sock
        self._certificates = certificates
        self._timeout_s = timeout_s
        self._server_side = server_side
        self._lock = threading.Lock()
        self._is_finished = self._is_cancelled = False

    def run(self) -> Tls | str:
        """Perform the handshake, blocking up to the timeout. Return the session or an error."""
        result: Tls | str
        try:
            result = perform_handshake(
                self._socket, self._certificates, self._timeout_s, server_side=self._server_side
            )
        except OSError as error:
            result = str(error)
        with self._lock:
            self._is_finished = True
            if self._is_cancelled:
                self._socket.close()
        return result

    def cancel(self) -> None:
        """Abort the handshake and close the socket. Thread-safe."""
        with self._lock:
            self._is_cancelled = True
            if self._is_finished:
                self._socket.close()
                return
            try:
                # The other thread may be about to use the descriptor, so let it do the closing.
                self._socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                return  # Already disconnected.


def perform_handshake(
    sock: socket.socket, certificates: Certificates, timeout_s: float, *, server_side: bool
) -> Tls:
    """Perform a blocking TLS handshake. Raises TlsError, TimeoutError or another OSError.

    Leaves a timeout set on the socket.
    """
    deadline = time.monotonic() + timeout_s
    tls = Tls(certificates, server_side=server_side)
    sock.settimeout(timeout_s)
    data = b""
    while True:
        try:
            is_done = tls.feed_handshake(data)
        except TlsError:
            _send_alert(sock, tls.take_unsent())
            raise
        sock.sendall(tls.take_unsent())
        if is_done:
            return tls
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("the TLS handshake timed out")
        sock.settimeout(remaining_s)
        data = sock.recv(_RECEIVE_BYTES)
        if not data:
            raise TlsError(
                "the peer closed the connection during the TLS handshake; is it running without "
                "--certs-dir?"
            )


def _send_alert(sock: socket.socket, alert: bytes) -> None:
    """Send an alert and wait for the peer to disconnect, because a TCP reset could discard it."""
    with contextlib.suppress(OSError):
        sock.sendall(alert)
        sock.shutdown(socket.SHUT_WR)
        sock.settimeout(_LINGER_S)
        # The deadline also bounds a peer that never stops sending.
        deadline = time.monotonic() + _LINGER_S
        while sock.recv(_RECEIVE_BYTES) and time.monotonic() < deadline:
            pass


def _describe(error: ssl.SSLError) -> str:
    message = _ERROR_MESSAGES.get(error.reason or "", "")
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"{message}: {error.verify_message}; if it is a node of this cluster, copy the current "
            "certificate files to both nodes"
        )
    return message or f"TLS failed: {error.reason or error}"
