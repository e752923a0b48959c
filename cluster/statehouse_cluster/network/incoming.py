"""Accepts what peers open to this node: the listener, hellos, and one link for each name.

Nothing but the reply to a hello is ever sent on an accepted connection. Until its hello is accepted
a connection is pending; pending ones are few and have little time. The newest accepted connection
of a name closes the one before it, so no late frame of an older connection is ever handed on. It
must not know what messages mean, nor who may connect: `admit` decides.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

from statehouse_cluster.network.addresses import Address, look_up
from statehouse_cluster.network.connection import Connection, set_options
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    PASSING,
    decode_hello,
    encode_reply,
)
from statehouse_cluster.network.outgoing import HELLO_TIMEOUT_S
from statehouse_cluster.network.poller import READ
from statehouse_cluster.network.tls import Handshake, TlsError
from statehouse_cluster.network.wire import FRAME_BYTES_MAX, WireError, decode

if TYPE_CHECKING:
    from typing import Final

    from statehouse_cluster.network.handshake import Hello, HelloReply
    from statehouse_cluster.network.outgoing import LinkContext
    from statehouse_cluster.network.tls import Stream, Tls


PENDING_MAX: Final = 64
"""Connections that have not completed their hello; one more closes the oldest."""

ACCEPTS_MAX: Final = 16
"""Connections accepted for one readiness of the listener."""

ACCEPT_PAUSE_S: Final = 0.1
"""How long the listener rests after an accept failed for want of descriptors or memory."""

_BACKLOG: Final = 128
_SCARCE: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class IncomingCallbacks(Protocol):
    """What accepted connections call, always from within a poll."""

    def admit(self, hello: Hello) -> HelloReply:
        """Decides about a hello of any purpose; the reply of a refusal is sent, too."""

    def on_message(self, name: str, message: dict[str, object]) -> None:
        """A message of an admitted peer; WireError if no honest peer sends it."""

    def on_peer_closed(self, name: str) -> None:
        """The peer's connection to us ended, and no newer one stands in for it."""

    def on_snapshot_request(self, connection: Stream, hello: Hello) -> None:
        """The stream of an admitted fetcher: blocking, its reply sent, and the owner's now."""


Message = dict[str, object]
Peek = Callable[[str, Message], None]
"""Sees a peer's name and message before its turn comes; must change nothing that the log says."""


@dataclass(eq=False)
class _Pending:
    address: str
    deadline: float
    handshake: Handshake | None = None
    """Under way, without a connection yet."""
    connection: Connection | None = None
    node: str = ""
    """Whose certificate it has; empty without TLS."""
    answered: bool = False
    """It was refused or a probe: it has its reply and should close."""

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()
        elif self.handshake is not None:
            self.handshake.cancel()


def open_listener(host: str, port: int) -> socket.socket:
    """A non-blocking listening socket; port 0 lets the kernel pick. OSError if it cannot be."""
    endpoint = look_up(Address(host, port))[0]
    listener = socket.socket(endpoint.family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(endpoint.sockaddr)
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener


def _host(address: str) -> str:
    return address.rpartition(":")[0]


class IncomingLinks:
    """All accepted connections of a node."""

    def __init__(
        self,
        context: LinkContext,
        callbacks: IncomingCallbacks,
        on_linked: Callable[[str], None],
    ) -> None:
        self._context = context
        self._callbacks = callbacks
        self._on_linked = on_linked
        self._listener: socket.socket | None = None
        self._resume_at: float | None = None
        self._pending: dict[_Pending, None] = {}
        """Oldest first."""
        self._links: dict[str, Connection] = {}
        self._peek: Peek | None = None
        self._held: list[tuple[str, Connection, Message]] = []
        self.held_bytes = 0
        """The size of the messages that are held."""

    def serve(self, listener: socket.socket) -> None:
        """Accepts from a non-blocking listening socket, which stays the caller's to close."""
        self._listener = listener
        self._context.poller.subscribe(listener.fileno(), self._on_acceptable, READ)

    def drop(self, name: str) -> None:
        """Closes a peer's connection, if it has one; no callback is made."""
        connection = self._links.pop(name, None)
        if connection is not None:
            connection.close()

    def hold(self, peek: Peek) -> None:
        """Holds messages until `release`; `peek` sees each as it arrives."""
        self._peek = peek

    def release(self) -> None:
        """Hands on the messages that were held, in order."""
        held, self._held = self._held, []
        self._peek, self.held_bytes = None, 0
        for name, connection, message in held:
            if not connection.closed:
                self._hand_on(name, connection, message)

    def hang_up_all(self) -> None:
        """Ends all accepted connections; no callback is made."""
        for pending in list(self._pending):
            self._dismiss(pending, "")
        for name in list(self._links):
            self.drop(name)

    def tick(self, now: float) -> None:
        """Ends pending connections that take too long; resumes a paused listener."""
        for pending in [pending for pending in self._pending if pending.deadline <= now]:
            reason = "" if pending.answered else "no hello in time"
            self._dismiss(pending, reason)
        if self._resume_at is not None and now >= self._resume_at:
            self._resume_at = None
            if self._listener is not None:
                self.serve(self._listener)

    def close(self) -> None:
        """Ends all accepted connections and stops accepting; no callback is made."""
        if self._listener is not None:
            self._context.poller.unsubscribe(self._listener.fileno())
            self._listener = None
        self.hang_up_all()

    def _on_acceptable(self, descriptor: int, _mask: int) -> None:
        for _ in range(ACCEPTS_MAX):
            if self._listener is None:
                return
            try:
                accepted, address = self._listener.accept()
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _SCARCE:
                    continue  # That connection failed, not the listener.
                # The listener would be ready again at once, and keep the thread busy.
                self._context.poller.unsubscribe(descriptor)
                self._resume_at = self._context.clock() + ACCEPT_PAUSE_S
                self._context.report(f"a connection cannot be accepted: {error}; trying again")
                return
            self._accept(accepted, f"{address[0]}:{address[1]}")

    def _accept(self, accepted: socket.socket, address: str) -> None:
        try:
            accepted.setblocking(False)
            set_options(accepted)
        except OSError:
            accepted.close()  # It is gone already.
            return
        if len(self._pending) >= PENDING_MAX:
            # A host that floods the port displaces its own connections first.
            host = _host(address)
            rivals = [pending for pending in self._pending if _host(pending.address) == host]
            oldest = next(iter(rivals or self._pending))
            self._dismiss(oldest, "too many connections without a hello")
        pending = _Pending(address, self._context.clock() + HELLO_TIMEOUT_S)
        self._pending[pending] = None
        certificates = self._context.certificates
        if certificates is None:
            self._await_hello(pending, accepted, None)
            return
        handshake = Handshake(accepted, certificates, HELLO_TIMEOUT_S, accepts=True)
        pending.handshake = handshake
        done = partial(self._on_handshake, pending, accepted)
        try:
            self._context.jobs.run("peer-handshake", handshake.run, done)
        except RuntimeError as error:
            accepted.close()
            self._dismiss(pending, str(error))

    def _on_handshake(self, pending: _Pending, accepted: socket.socket, tls: Tls | str) -> None:
        if pending not in self._pending:
            return  # It was dismissed meanwhile.
        try:
            if isinstance(tls, str):
                self._dismiss(pending, tls)
                return
            pending.node = tls.node
        except TlsError as error:
            self._dismiss(pending, str(error))
            return
        accepted.setblocking(False)
        self._await_hello(pending, accepted, tls)

    def _await_hello(self, pending: _Pending, accepted: socket.socket, tls: Tls | None) -> None:
        pending.connection = Connection(
            accepted,
            self._context.poller,
            lambda payload: self._on_hello(pending, payload),
            lambda reason: self._dismiss(pending, "" if pending.answered else reason),
            payload_bytes_max=HELLO_BYTES_MAX,
            tls=tls,
        )
        pending.connection.read_early()

    def _dismiss(self, pending: _Pending, reason: str) -> None:
        self._pending.pop(pending, None)
        pending.close()
        if reason:
            self._context.report(
                f"connection from {pending.address}: {reason}; closed",
                f"{_host(pending.address)} {reason}",
            )

    def _on_hello(self, pending: _Pending, payload: bytes) -> None:
        connection = pending.connection
        if connection is None or pending.answered or not connection.is_between_frames:
            self._dismiss(pending, "it did not wait for the reply to its hello")
            return
        try:
            hello = decode_hello(payload)
        except WireError as error:
            self._dismiss(pending, str(error))
            return
        # Any node may ask who this is, also one that is about to make a new cluster.
        if pending.node and hello.name != pending.node and hello.purpose != "probe":
            text = f"it says that it is {hello.name}, and its certificate {pending.node}"
            self._dismiss(pending, text)
            return
        reply = self._callbacks.admit(hello)
        if not connection.send(encode_reply(reply)):
            self._dismiss(pending, "the reply to its hello could not be sent")
        elif not reply.ok or hello.purpose == "probe":
            pending.answered = True
            if not reply.ok and reply.code not in PASSING:
                self._context.report(
                    f"connection of {hello.name} from {pending.address} refused: {reply.text}",
                    f"{hello.name} {reply.code}",
                )
        elif hello.purpose == "raft":
            del self._pending[pending]
            self._link(connection, hello.name)
        elif connection.queued_bytes:
            self._dismiss(pending, "the reply to its hello could not be sent")
        else:
            del self._pending[pending]
            self._callbacks.on_snapshot_request(connection.detach(), hello)

    def _link(self, connection: Connection, name: str) -> None:
        self.drop(name)
        connection.allow_payloads(FRAME_BYTES_MAX)
        connection.rebind(
            lambda payload: self._on_payload(name, connection, payload),
            lambda reason: self._on_end(name, connection, reason),
        )
        self._links[name] = connection
        self._on_linked(name)

    def _on_payload(self, name: str, connection: Connection, payload: bytes) -> None:
        try:
            message = decode(payload)
        except WireError as error:
            connection.fail(str(error))
            return
        if self._peek is None:
            self._hand_on(name, connection, message)
        else:
            self._held.append((name, connection, message))
            self.held_bytes += len(payload)
            self._peek(name, message)

    def _hand_on(self, name: str, connection: Connection, message: Message) -> None:
        try:
            self._callbacks.on_message(name, message)
        except WireError as error:
            connection.fail(str(error))

    def _on_end(self, name: str, connection: Connection, reason: str) -> None:
        if self._links.get(name) is connection:
            del self._links[name]
            self._context.report(f"link from {name}: {reason}")
            self._callbacks.on_peer_closed(name)
