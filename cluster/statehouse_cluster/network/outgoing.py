"""Dials one peer, says hello, sends messages, and dials again when the link ends.

Nothing but the reply to the hello is ever received on it. Its phases: waiting (for the next try),
resolving, connecting, shaking hands (with TLS only), hello sent, connected. It must not know what
messages mean.
"""

from __future__ import annotations

import errno
import os
import socket
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Protocol

import msgspec

from statehouse_cluster.network.addresses import AddressError, parse
from statehouse_cluster.network.connection import Connection, is_connected_to_itself, set_options
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    PASSING,
    decode_reply,
    encode_hello,
    verify,
)
from statehouse_cluster.network.poller import WRITE
from statehouse_cluster.network.tls import Handshake, TlsError
from statehouse_cluster.network.wire import WireError, encode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from random import Random
    from typing import Final

    from statehouse_cluster.interfaces import Certificates
    from statehouse_cluster.network.addresses import Endpoint, Resolver
    from statehouse_cluster.network.handshake import Hello, HelloReply
    from statehouse_cluster.network.poller import BackgroundJobs, Poller
    from statehouse_cluster.network.tls import Tls


DIAL_TIMEOUT_S: Final = 1.0
HELLO_TIMEOUT_S: Final = 2.0
UNACKNOWLEDGED_TIMEOUT_S: Final = 5.0
"""How long the other machine may leave what was sent without an answer. The kernel's own patience
would keep a link silent for a minute after a cut of the network has healed."""

BACKOFF_MIN_S: Final = 0.05
BACKOFF_MAX_S: Final = 1.0
REFUSED_BACKOFF_MAX_S: Final = 30.0
"""A peer that refuses this node will hardly change its mind within a second."""
_BACKOFF_DOUBLINGS_MAX: Final = 10
_PASSING_TRIES: Final = 8
"""After how many tries a refusal is reported that normally passes."""


class OutgoingCallbacks(Protocol):
    """What a link calls, always from within a poll or tick, never from a send."""

    def on_connected(self, name: str) -> None:
        """The peer took our hello: messages can be sent."""

    def on_disconnected(self, name: str) -> None:
        """A link that was connected has ended; it is being dialed again."""

    def on_refused(self, name: str, reply: HelloReply) -> None:
        """The peer refused this node, or another node answered; it is tried again later."""


class Report(Protocol):
    """Takes a line for the log. Lines with one `key` say the same, by default those of one text."""

    def __call__(self, text: str, key: str = "") -> None: ...


@dataclass
class LinkContext:
    """What all links of a node share; `me` is replaced when the node joins a cluster."""

    me: Hello
    poller: Poller
    jobs: BackgroundJobs
    clock: Callable[[], float]
    """Seconds, monotonic."""
    random: Random
    report: Report
    certificates: Certificates | None
    """None: nothing is encrypted."""


class _Phase(Enum):
    WAITING = "waiting"
    RESOLVING = "resolving"
    CONNECTING = "connecting"
    SHAKING_HANDS = "shaking hands"
    HELLO_SENT = "hello sent"
    CONNECTED = "connected"
    CLOSED = "closed"


class OutgoingLink:
    """One peer's dialed link; starts to dial at once and keeps on until `close`."""

    def __init__(
        self,
        name: str,
        address: str,
        uuid: str,
        context: LinkContext,
        resolver: Resolver,
        callbacks: OutgoingCallbacks,
    ) -> None:
        self.name = name
        self.address = address
        self.uuid = uuid
        """What the peer must be; empty: not checked."""
        self._context = context
        self._resolver = resolver
        self._callbacks = callbacks
        self._phase = _Phase.WAITING
        self._deadline = context.clock()
        self._failures = 0
        self._attempt = 0
        self._last_reason = ""
        self._dialing: socket.socket | None = None
        self._handshake: Handshake | None = None
        self._connection: Connection | None = None

    @property
    def is_connected(self) -> bool:
        """Whether messages can be sent."""
        return self._phase is _Phase.CONNECTED

    @property
    def is_full(self) -> bool:
        """Whether the peer has the whole window still to read."""
        return self._connection is not None and self._connection.is_full

    @property
    def queued_bytes(self) -> int:
        """Bytes that wait to be written."""
        return 0 if self._connection is None else self._connection.queued_bytes

    def send(self, message: Mapping[str, object]) -> bool:
        """Sends a message; False when not connected or the window has no room for it."""
        connection = self._connection
        if connection is None or self._phase is not _Phase.CONNECTED or connection.is_full:
            return False
        return connection.send(encode(message))

    def tick(self, now: float) -> None:
        """Begins the next try, or gives up one that takes too long."""
        if now < self._deadline:
            return
        if self._phase is _Phase.WAITING:
            self._start()
        elif self._phase is _Phase.CONNECTING:
            self._retry("no answer to dialing")
        elif self._phase in (_Phase.SHAKING_HANDS, _Phase.HELLO_SENT):
            self._retry("no answer to the hello")

    def hurry(self) -> None:
        """Ends the rest before the next try: the peer is there again."""
        self._failures = 0
        if self._phase is _Phase.WAITING:
            self._deadline = self._context.clock()

    def close(self) -> None:
        """Ends the link; no callback is made."""
        self._drop_socket()
        self._phase = _Phase.CLOSED

    def _start(self) -> None:
        self._attempt += 1
        attempt = self._attempt
        try:
            address = parse(self.address)
        except AddressError as error:
            self._retry(str(error))
            return
        self._phase = _Phase.RESOLVING

        def resolved(endpoints: list[Endpoint], reason: str) -> None:
            # The link may have been closed or have begun anew meanwhile.
            if self._phase is _Phase.RESOLVING and self._attempt == attempt:
                if endpoints:
                    self._connect(endpoints[attempt % len(endpoints)])
                else:
                    self._retry(reason)

        self._resolver.resolve(address, resolved)

    def _connect(self, endpoint: Endpoint) -> None:
        dialing = None
        try:
            dialing = socket.socket(endpoint.family, socket.SOCK_STREAM)
            dialing.setblocking(False)
            set_options(dialing)
            dialing.setsockopt(
                socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(UNACKNOWLEDGED_TIMEOUT_S * 1000)
            )
            result = dialing.connect_ex(endpoint.sockaddr)
        except OSError as error:
            if dialing is not None:
                dialing.close()
            self._retry(str(error))
            return
        self._dialing = dialing
        if result not in (0, errno.EINPROGRESS):
            self._retry(os.strerror(result))
            return
        self._phase = _Phase.CONNECTING
        self._deadline = self._context.clock() + DIAL_TIMEOUT_S
        self._context.poller.subscribe(dialing.fileno(), self._on_dialed, WRITE)

    def _on_dialed(self, descriptor: int, _mask: int) -> None:
        dialed, self._dialing = self._dialing, None
        if dialed is None:
            return
        self._context.poller.unsubscribe(descriptor)
        error = dialed.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error or is_connected_to_itself(dialed):
            dialed.close()
            self._retry(os.strerror(error) if error else "nobody listens there")
            return
        self._deadline = self._context.clock() + HELLO_TIMEOUT_S
        certificates = self._context.certificates
        if certificates is None:
            self._say_hello(dialed, None)
            return
        self._phase = _Phase.SHAKING_HANDS
        self._handshake = Handshake(dialed, certificates, HELLO_TIMEOUT_S, accepts=False)
        done = partial(self._on_handshake, self._handshake, dialed)
        try:
            self._context.jobs.run("peer-handshake", self._handshake.run, done)
        except RuntimeError as error:  # There are too many threads.
            self._handshake = None
            dialed.close()
            self._retry(str(error))

    def _on_handshake(self, handshake: Handshake, dialed: socket.socket, tls: Tls | str) -> None:
        if self._handshake is not handshake:
            return  # It was given up meanwhile.
        try:
            if isinstance(tls, str):
                self._retry(tls)
            elif tls.node != self.name:
                self._retry(f"its certificate is that of node {tls.node}")
            else:
                self._handshake = None
                dialed.setblocking(False)
                self._say_hello(dialed, tls)
        except TlsError as error:
            self._retry(str(error))

    def _say_hello(self, dialed: socket.socket, tls: Tls | None) -> None:
        self._connection = Connection(
            dialed,
            self._context.poller,
            self._on_payload,
            self._retry,
            payload_bytes_max=HELLO_BYTES_MAX,
            tls=tls,
        )
        self._phase = _Phase.HELLO_SENT
        hello = msgspec.structs.replace(self._context.me, purpose="raft", target_name=self.name)
        self._connection.send(encode_hello(hello))

    def _on_payload(self, payload: bytes) -> None:
        if self._phase is not _Phase.HELLO_SENT:
            self._retry("it sent on a link that is ours to send on")
            return
        try:
            reply = decode_reply(payload)
        except WireError as error:
            self._retry(str(error))
            return
        reply = verify(reply, self.name, self.uuid, self._context.me.cluster_id)
        if not reply.ok:
            self._retry(reply.text, reply.code)
            self._callbacks.on_refused(self.name, reply)
            return
        self._phase = _Phase.CONNECTED
        self._failures = 0
        self._last_reason = ""
        self._callbacks.on_connected(self.name)

    def _retry(self, reason: str, code: str = "") -> None:
        """Waits for the next try; reports a new reason. `code` is that of a refusal."""
        was_connected = self._phase is _Phase.CONNECTED
        self._drop_socket()
        backoff_s = BACKOFF_MIN_S * 2 ** min(self._failures, _BACKOFF_DOUBLINGS_MAX)
        backoff_max_s = REFUSED_BACKOFF_MAX_S if code and code not in PASSING else BACKOFF_MAX_S
        self._failures += 1
        self._phase = _Phase.WAITING
        jitter = self._context.random.uniform(0.5, 1.0)
        self._deadline = self._context.clock() + min(backoff_s, backoff_max_s) * jitter
        passes = code in PASSING and self._failures < _PASSING_TRIES
        if reason != self._last_reason and not passes:
            self._last_reason = reason
            self._context.report(f"link to {self.name} at {self.address}: {reason}; trying again")
        if was_connected:
            self._callbacks.on_disconnected(self.name)

    def _drop_socket(self) -> None:
        if self._dialing is not None:
            self._context.poller.unsubscribe(self._dialing.fileno())
            self._dialing.close()
            self._dialing = None
        if self._handshake is not None:
            self._handshake.cancel()
            self._handshake = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None
