"""An outgoing link: dials a peer, performs the handshake, sends messages, and redials on failure.

The only thing ever received on it is the reply to the hello. Its phases are: waiting (backoff),
resolving, connecting, TLS handshake (if enabled), hello sent, connected.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from random import Random
from typing import Final, Protocol

import msgspec
from statehouse_platform import tcp

from statehouse_cluster.addresses import AddressError, parse
from statehouse_cluster.interfaces import Certificates
from statehouse_cluster.network.connection import Connection, is_connected_to_itself, set_options
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    TRANSIENT_CODES,
    Hello,
    HelloReply,
    Purpose,
    decode_reply,
    encode_hello,
    verify,
)
from statehouse_cluster.network.poller import WRITE, BackgroundJobs, Poller
from statehouse_cluster.network.resolver import Endpoint, resolve
from statehouse_cluster.network.tls import Handshake, Tls, TlsError
from statehouse_cluster.network.wire import WireError, encode

_log = logging.getLogger("statehouse.cluster.network")

DIAL_TIMEOUT_S: Final = 1.0
HELLO_TIMEOUT_S: Final = 2.0
UNACKNOWLEDGED_TIMEOUT_S: Final = 5.0
"""How long sent data may remain unacknowledged. Without it, retransmission
backoff would stall a link for up to a minute after a network partition has healed."""

BACKOFF_MIN_S: Final = 0.05
BACKOFF_MAX_S: Final = 1.0
REJECTED_BACKOFF_MAX_S: Final = 30.0
"""Backoff limit after a non-transient rejection, which is unlikely to clear soon."""
_BACKOFF_DOUBLINGS_MAX: Final = 10
_TRANSIENT_ATTEMPTS: Final = 8
"""Number of failed attempts after which a transient rejection is logged."""


class OutgoingCallbacks(Protocol):
    """Callbacks of outgoing links, invoked from a poll, tick or reset but never from a send."""

    def on_connected(self, name: str) -> None:
        """The peer accepted the hello, so messages can be sent."""

    def on_disconnected(self, name: str) -> None:
        """A connected link has closed and is being redialed."""

    def on_rejected(self, name: str, reply: HelloReply) -> None:
        """The peer rejected this node, or the wrong node replied. The link retries later."""


class Report(Protocol):
    """Receives a log line. Lines with the same `key` (by default the text) are duplicates."""

    def __call__(self, text: str, key: str = "") -> None: ...


@dataclass
class LinkContext:
    """State shared by all links of a node. `me` is replaced when the node joins a cluster."""

    me: Hello
    poller: Poller
    jobs: BackgroundJobs
    clock: Callable[[], float]
    """Monotonic time in seconds."""
    random: Random
    report: Report
    certificates: Certificates | None
    """None disables TLS."""


class _Phase(Enum):
    WAITING = "waiting"
    RESOLVING = "resolving"
    CONNECTING = "connecting"
    TLS_HANDSHAKE = "TLS handshake"
    HELLO_SENT = "hello sent"
    CONNECTED = "connected"
    CLOSED = "closed"


class OutgoingLink:
    """The link to one peer. From the first tick until `close`, it dials its addresses in turn."""

    def __init__(
        self,
        name: str,
        addresses: Sequence[str],
        uuid: str,
        context: LinkContext,
        callbacks: OutgoingCallbacks,
        purpose: Purpose = "raft",
    ) -> None:
        self.name = name
        self.addresses = addresses
        self.address = addresses[0]
        """The address of the current or latest attempt."""
        self.uuid = uuid
        """The peer's expected UUID; empty matches any."""
        self._purpose = purpose
        self._context = context
        self._callbacks = callbacks
        self._phase = _Phase.WAITING
        self._deadline = context.clock()
        self._failures = 0
        self._attempt = 0
        self._last_reason = ""
        self._connecting_socket: socket.socket | None = None
        self._handshake: Handshake | None = None
        self._connection: Connection | None = None
        self._accepted_connection: Connection | None = None
        """The last one that completed its handshake. Other threads may use only this one."""

    @property
    def is_connected(self) -> bool:
        """Whether messages can be sent."""
        return self._phase is _Phase.CONNECTED

    @property
    def is_full(self) -> bool:
        """Whether the send queue is full."""
        return self._connection is not None and self._connection.is_full

    def send(self, message: Mapping[str, object]) -> bool:
        """Send a message. Return False if not connected or the send queue has no space for it."""
        connection = self._connection
        if connection is None or self._phase is not _Phase.CONNECTED or connection.is_full:
            return False
        return connection.send(encode(message))

    def send_now(self, message: Mapping[str, object]) -> bool:
        """Like `send`, but from any thread and without a queue. A link uses only one of the two."""
        connection = self._accepted_connection
        return connection is not None and connection.send_now(encode(message))

    def tick(self, now: float) -> None:
        """Start the next attempt, or abort one that has timed out."""
        if now < self._deadline:
            return
        if self._phase is _Phase.WAITING:
            self._start()
        elif self._phase is _Phase.CONNECTING:
            self._retry("connect timed out")
        elif self._phase in (_Phase.TLS_HANDSHAKE, _Phase.HELLO_SENT):
            self._retry("handshake timed out")

    def reset_backoff(self) -> None:
        """Redial on the next tick, because the peer is known to be up again."""
        self._failures = 0
        if self._phase is _Phase.WAITING:
            self._deadline = self._context.clock()

    def reset(self, reason: str) -> None:
        """Discard everything unsent by resetting the connection, if there is one, and redial."""
        if self._connection is not None and self.is_connected:
            self._connection.abort()
            self._retry(reason)

    def close(self) -> None:
        """Close the link without invoking callbacks."""
        self._drop_socket()
        self._phase = _Phase.CLOSED

    def _start(self) -> None:
        rounds, turn = divmod(self._attempt, len(self.addresses))
        self.address = self.addresses[turn]
        self._attempt += 1
        attempt = self._attempt
        _log.debug("dialing %s at %s (attempt %d)", self.name, self.address, attempt)
        try:
            address = parse(self.address)
        except AddressError as error:
            self._retry(str(error))
            return
        self._phase = _Phase.RESOLVING

        def resolved(endpoints: list[Endpoint], reason: str) -> None:
            # The link may have been closed, or started another attempt, during the lookup.
            if self._phase is _Phase.RESOLVING and self._attempt == attempt:
                if endpoints:
                    self._connect(endpoints[(rounds + 1) % len(endpoints)])
                else:
                    self._retry(reason)

        resolve(self._context.jobs, address, resolved)

    def _connect(self, endpoint: Endpoint) -> None:
        sock = None
        try:
            sock = socket.socket(endpoint.family, socket.SOCK_STREAM)
            sock.setblocking(False)
            set_options(sock)
            tcp.limit_retransmission(sock, UNACKNOWLEDGED_TIMEOUT_S)
            result = sock.connect_ex(endpoint.sockaddr)
        except OSError as error:
            if sock is not None:
                sock.close()
            self._retry(str(error))
            return
        self._connecting_socket = sock
        if result not in (0, errno.EINPROGRESS):
            self._retry(os.strerror(result))
            return
        self._phase = _Phase.CONNECTING
        self._deadline = self._context.clock() + DIAL_TIMEOUT_S
        self._context.poller.subscribe(sock.fileno(), self._on_dialed, WRITE)

    def _on_dialed(self, descriptor: int, _mask: int) -> None:
        sock, self._connecting_socket = self._connecting_socket, None
        if sock is None:
            return
        self._context.poller.unsubscribe(descriptor)
        error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error or is_connected_to_itself(sock):
            sock.close()
            self._retry(os.strerror(error) if error else "nothing is listening on that port")
            return
        self._deadline = self._context.clock() + HELLO_TIMEOUT_S
        certificates = self._context.certificates
        if certificates is None:
            self._send_hello(sock, None)
            return
        self._phase = _Phase.TLS_HANDSHAKE
        self._handshake = Handshake(sock, certificates, HELLO_TIMEOUT_S, server_side=False)
        done = partial(self._on_handshake, self._handshake, sock)
        try:
            self._context.jobs.run("peer-handshake", self._handshake.run, done)
        except RuntimeError as error:  # There are too many threads.
            self._handshake = None
            sock.close()
            self._retry(str(error))

    def _on_handshake(self, handshake: Handshake, sock: socket.socket, tls: Tls | str) -> None:
        if self._handshake is not handshake:
            return  # The attempt was aborted during the handshake.
        try:
            if isinstance(tls, str):
                self._retry(tls)
            elif tls.node != self.name:
                self._retry(f"the peer has the certificate of node {tls.node}")
            else:
                _log.debug("TLS handshake with %s at %s completed", tls.peer, self.address)
                self._handshake = None
                sock.setblocking(False)
                self._send_hello(sock, tls)
        except TlsError as error:
            self._retry(str(error))

    def _send_hello(self, sock: socket.socket, tls: Tls | None) -> None:
        self._connection = Connection(
            sock,
            self._context.poller,
            self._on_payload,
            self._retry,
            payload_bytes_max=HELLO_BYTES_MAX,
            tls=tls,
        )
        self._phase = _Phase.HELLO_SENT
        hello = msgspec.structs.replace(
            self._context.me, purpose=self._purpose, target_name=self.name
        )
        self._connection.send(encode_hello(hello))

    def _on_payload(self, payload: bytes) -> None:
        if self._phase is not _Phase.HELLO_SENT:
            self._retry("the peer sent data on a send-only link")
            return
        try:
            reply = decode_reply(payload)
        except WireError as error:
            self._retry(str(error))
            return
        reply = verify(reply, self.name, self.uuid, self._context.me.cluster_id)
        if not reply.ok:
            self._retry(reply.text, reply.code)
            self._callbacks.on_rejected(self.name, reply)
            return
        _log.debug(
            "%s accepted the hello (%s, feature level %d)", self.name, reply.state, reply.level
        )
        self._phase = _Phase.CONNECTED
        self._accepted_connection = self._connection
        self._failures = 0
        self._last_reason = ""
        self._callbacks.on_connected(self.name)

    def _retry(self, reason: str, code: str = "") -> None:
        """Schedule the next attempt and log the reason if it is new. `code` is a rejection code."""
        was_connected = self._phase is _Phase.CONNECTED
        self._drop_socket()
        backoff_s = BACKOFF_MIN_S * 2 ** min(self._failures, _BACKOFF_DOUBLINGS_MAX)
        # A rejection at one address says nothing about the next.
        is_lasting = code and code not in TRANSIENT_CODES and len(self.addresses) == 1
        backoff_max_s = REJECTED_BACKOFF_MAX_S if is_lasting else BACKOFF_MAX_S
        self._failures += 1
        self._phase = _Phase.WAITING
        jitter = self._context.random.uniform(0.5, 1.0)
        delay_s = min(backoff_s, backoff_max_s) * jitter
        self._deadline = self._context.clock() + delay_s
        _log.debug("link to %s failed: %s; retrying in %.2f s", self.name, reason, delay_s)
        is_transient = code in TRANSIENT_CODES and self._failures < _TRANSIENT_ATTEMPTS
        if reason != self._last_reason and not is_transient:
            self._last_reason = reason
            self._context.report(f"link to {self.name} at {self.address}: {reason}; retrying")
        if was_connected:
            self._callbacks.on_disconnected(self.name)

    def _drop_socket(self) -> None:
        if self._connecting_socket is not None:
            self._context.poller.unsubscribe(self._connecting_socket.fileno())
            self._connecting_socket.close()
            self._connecting_socket = None
        if self._handshake is not None:
            self._handshake.cancel()
            self._handshake = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None
