"""Encrypts connections between nodes by TLS 1.3, and names the node at the other side.

The bytes pass through memory, so whoever has a socket reads and writes it as without TLS. A
handshake takes a millisecond or more of processor time, and as long as the other side likes: it has
a thread of its own.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from typing import TYPE_CHECKING, Any, Final, Protocol

from statehouse_cluster.network.cert_identity import names_in

if TYPE_CHECKING:
    from statehouse_cluster.interfaces import Certificates, Revocations


_RECEIVE_BYTES: Final = 64 * 1024
_LINGER_S: Final = 0.5
_NODE: Final = "node/"

_FAULTS: Final = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate is refused",
    "HTTP_REQUEST": "it does not speak TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it shows no certificate",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it refuses the certificate of this node",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it says that the certificate of this node has expired",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it wants a certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "it does not speak TLS 1.3",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not know the authority of this node's certificate",
    "UNSUPPORTED_PROTOCOL": "it does not speak TLS 1.3",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
}


class TlsError(ConnectionError):
    """The other side is not who it must be, or speaks something else; the text says what."""


class Stream(Protocol):
    """A blocking connection: a socket, or one with TLS."""

    def sendall(self, data: bytes, /) -> None: ...
    def recv(self, size_bytes: int, /) -> bytes: ...
    def settimeout(self, timeout_s: float | None, /) -> None: ...
    def close(self) -> None: ...


class Tls:
    """The encryption of one connection; it never sees a socket."""

    def __init__(self, certificates: Certificates, *, accepts: bool) -> None:
        self._certificates = certificates
        context = certificates.context(accepts=accepts)
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(self._received, self._unsent, server_side=accepts)
        self.peer = ""
        """Whose certificate the other side has, after the handshake: "node/n1" or "user/ada"."""
        self._serial = ""
        self._began_s = 0
        self._passed: Revocations | None = None
        """Those that were looked at last, and let the other side pass."""

    @property
    def node(self) -> str:
        """The name of the node at the other side; TlsError if it is none."""
        if not self.peer.startswith(_NODE):
            raise TlsError(f"its certificate is that of {self.peer or 'nobody'}, not of a node")
        return self.peer.removeprefix(_NODE)

    def shake_hands(self, data: bytes) -> bool:
        """Takes what was received; returns whether the handshake is done. Raises TlsError.

        Whatever it returns or raises, `take_unsent` has something for the other side.
        """
        self._received.write(data)
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise TlsError(_explained(error)) from None
        facts: dict[str, Any] = self._object.getpeercert() or {}
        self.peer = self._certificates.owner_of(names_in(facts))
        self._serial = str(facts.get("serialNumber", "")).lower().lstrip("0")
        self._began_s = ssl.cert_time_to_seconds(facts["notBefore"]) if facts else 0
        self._check_ban()
        return True

    def take_unsent(self) -> bytes:
        """What is to be sent to the other side."""
        return self._unsent.read()

    def encrypt(self, data: bytes) -> bytes:
        """What to send for these bytes. Raises TlsError."""
        self._check_ban()
        rest = memoryview(data)
        while rest:
            rest = rest[self._object.write(rest) :]
        return self._unsent.read()

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """The bytes that are whole with what was received now. Raises TlsError."""
        self._check_ban()
        self._received.write(data)
        parts = []
        try:
            while part := self._object.read(_RECEIVE_BYTES):
                parts.append(part)
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass  # The end shows at the socket.
        except ssl.SSLError as error:
            raise TlsError(_explained(error)) from None
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _check_ban(self) -> None:
        bans = self._certificates.bans
        if bans is self._passed:
            return
        if self._serial in bans.serials or self._began_s < bans.began_before_s.get(self.peer, 0):
            raise TlsError(f"its certificate, number {self._serial}, is banned")
        self._passed = bans


class TlsStream:
    """A blocking socket with TLS; the handshake is done."""

    def __init__(self, connected: socket.socket, tls: Tls) -> None:
        self._socket = connected
        self._tls = tls
        self.settimeout, self.close = connected.settimeout, connected.close

    def sendall(self, data: bytes, /) -> None:
        """As that of a socket."""
        self._socket.sendall(self._tls.encrypt(data))

    def recv(self, size_bytes: int, /) -> bytes:
        """As that of a socket, but it may return more than `size_bytes`."""
        data = self._tls.decrypt(b"")
        while not data:
            received = self._socket.recv(size_bytes)
            if not received:
                return b""
            data = self._tls.decrypt(received)
        return data


class Handshake:
    """A handshake on the thread that calls `run`; it has the socket until that returns."""

    def __init__(
        self,
        connected: socket.socket,
        certificates: Certificates,
        timeout_s: float,
        *,
        accepts: bool,
    ) -> None:
        self._socket = connected
        self._certificates = certificates
        self._timeout_s = timeout_s
        self._accepts = accepts
        self._lock = threading.Lock()
        self._is_over = self._is_cancelled = False

    def run(self) -> Tls | str:
        """The connection's encryption, or why there is none; blocks for `timeout_s` at most."""
        result: Tls | str
        try:
            result = shake_hands(
                self._socket, self._certificates, self._timeout_s, accepts=self._accepts
            )
        except OSError as error:
            result = str(error)
        with self._lock:
            self._is_over = True
            if self._is_cancelled:
                self._socket.close()
        return result

    def cancel(self) -> None:
        """Ends the handshake and closes the socket; from any thread."""
        with self._lock:
            self._is_cancelled = True
            if self._is_over:
                self._socket.close()
                return
            try:
                # The thread may be about to use its number, so it closes the socket itself.
                self._socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                return  # It is not connected any more.


def shake_hands(
    connected: socket.socket, certificates: Certificates, timeout_s: float, *, accepts: bool
) -> Tls:
    """Agrees with the other side on encryption; blocks. Raises TlsError, TimeoutError or OSError.

    The socket has a time-out afterwards.
    """
    deadline = time.monotonic() + timeout_s
    tls = Tls(certificates, accepts=accepts)
    connected.settimeout(timeout_s)
    data = b""
    while True:
        try:
            is_done = tls.shake_hands(data)
        except TlsError:
            _say_why(connected, tls.take_unsent())
            raise
        connected.sendall(tls.take_unsent())
        if is_done:
            return tls
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("the TLS handshake took too long")
        connected.settimeout(left_s)
        data = connected.recv(_RECEIVE_BYTES)
        if not data:
            raise TlsError("it ended the TLS handshake; does it run without the setting `secure`?")


def _say_why(connected: socket.socket, alert: bytes) -> None:
    """Sends an alert, and waits until the other side has seen it: a reset would destroy it."""
    with contextlib.suppress(OSError):
        connected.sendall(alert)
        connected.shutdown(socket.SHUT_WR)
        connected.settimeout(_LINGER_S)
        # Even a peer that never stops sending gets no more time.
        give_up_at = time.monotonic() + _LINGER_S
        while connected.recv(_RECEIVE_BYTES) and time.monotonic() < give_up_at:
            pass


def _explained(error: ssl.SSLError) -> str:
    fault = _FAULTS.get(error.reason or "", "")
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"{fault}: {error.verify_message}; if it is a node of this cluster, copy the present "
            "files of `secure` to both"
        )
    return fault or f"TLS failed: {error.reason or error}"
