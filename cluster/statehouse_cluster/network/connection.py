"""Reads and writes frames on one non-blocking socket.

Bytes that cannot be written at once wait in a bounded queue until the socket is writable again. A
send never calls back: the next poll reports its failure. It must not know what a payload means, nor
who is at the other side.
"""

from __future__ import annotations

import socket
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING

from statehouse_cluster.network.poller import READ, WRITE
from statehouse_cluster.network.tls import TlsError, TlsStream
from statehouse_cluster.network.wire import FrameReader, WireError, frame

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Final

    from statehouse_cluster.network.poller import Poller
    from statehouse_cluster.network.tls import Stream, Tls


RECEIVE_BYTES_MAX: Final = 256 * 1024
"""Bytes taken from a socket for one readiness, so that no peer holds the thread for long."""

WINDOW_BYTES_MAX: Final = 32 * 1024 * 1024
"""Bytes that may wait to be written to one socket."""

_BUFFERS_MAX: Final = 64
"""Frames handed to the kernel in one call."""

_KEEPALIVE_IDLE_S: Final = 10
_KEEPALIVE_INTERVAL_S: Final = 5
_KEEPALIVE_COUNT: Final = 3


class Connection:
    """A connected socket, owned by the thread that polls.

    `on_payload` gets each whole payload. `on_end` is called once, with the reason, when the other
    side or an error ends the connection; not when the owner closes it.
    """

    def __init__(
        self,
        connected: socket.socket,
        poller: Poller,
        on_payload: Callable[[bytes], None],
        on_end: Callable[[str], None],
        *,
        payload_bytes_max: int,
        tls: Tls | None = None,
    ) -> None:
        self._socket = connected
        self._tls = tls
        self._poller = poller
        self._on_payload = on_payload
        self._on_end = on_end
        self._reader = FrameReader(payload_bytes_max)
        # The system makes its pages when they are used. To make so large a buffer for each read
        # costs more than the read.
        self._received = memoryview(bytearray(RECEIVE_BYTES_MAX))
        self._queue: deque[memoryview] = deque()
        self._payloads_left = 0
        self._failure = ""
        self.queued_bytes = 0
        """Bytes that wait to be written."""
        self.closed = False
        poller.subscribe(connected.fileno(), self._on_event, READ)

    @property
    def is_full(self) -> bool:
        """Whether the window takes nothing more, however small."""
        return self.queued_bytes >= WINDOW_BYTES_MAX

    @property
    def is_between_frames(self) -> bool:
        """Whether nothing was received beyond the payload that is being handled."""
        return self._reader.buffered_bytes == 0 and self._payloads_left == 0

    def allow_payloads(self, bytes_max: int) -> None:
        """Sets the size of the largest payload accepted from now on."""
        self._reader.bytes_max = bytes_max

    def rebind(self, on_payload: Callable[[bytes], None], on_end: Callable[[str], None]) -> None:
        """Replaces the callbacks."""
        self._on_payload = on_payload
        self._on_end = on_end

    def send(self, payload: bytes) -> bool:
        """Writes or queues a payload; False, and nothing is sent, when the window has no room."""
        if self.closed or self._failure:
            return False
        framed = frame(payload)
        if self.queued_bytes + len(framed) > WINDOW_BYTES_MAX:
            return False
        try:
            framed = framed if self._tls is None else self._tls.encrypt(framed)
        except TlsError as error:
            # The next poll reports it, for a socket can nearly always be written.
            self._failure = str(error)
            self._poller.modify(self._socket.fileno(), READ | WRITE)
            return False
        self._queue.append(memoryview(framed))
        self.queued_bytes += len(framed)
        if len(self._queue) == 1:
            self._write()
        return True

    def fail(self, reason: str) -> None:
        """Closes the connection as the other side's doing; call it from a callback of the poll."""
        if not self.closed:
            on_end = self._on_end
            self.close()
            on_end(reason)

    def close(self) -> None:
        """Closes the socket; what is queued is lost. A second call does nothing."""
        if not self.closed:
            self._leave().close()

    def detach(self) -> Stream:
        """Gives the socket away, blocking from now on; the connection counts as closed."""
        connected, tls = self._leave(), self._tls
        connected.setblocking(True)
        return connected if tls is None else TlsStream(connected, tls)

    def read_early(self) -> None:
        """Handles what arrived with the end of the TLS handshake: no event tells of it."""
        if self._tls is not None:
            self._receive(b"")

    def _leave(self) -> socket.socket:
        self.closed = True
        self._poller.unsubscribe(self._socket.fileno())
        self._queue.clear()
        self.queued_bytes = 0
        # The callbacks hold whoever holds this connection. The collector of cycles runs rarely, and
        # the buffers are large.
        self._on_payload = self._on_end = _ignore
        self._received = memoryview(b"")
        self._reader = FrameReader(0)
        return self._socket

    def _on_event(self, _descriptor: int, mask: int) -> None:
        if mask & WRITE and self._queue:
            self._write()
        if self._failure:
            self.fail(self._failure)
        elif mask & ~WRITE:
            self._read()

    def _read(self) -> None:
        try:
            received_bytes = self._socket.recv_into(self._received)
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self.fail(str(error))
            return
        if received_bytes:
            self._receive(self._received[:received_bytes])
        else:
            self.fail("the other side closed the connection")

    def _receive(self, data: bytes | memoryview) -> None:
        try:
            payloads = self._reader.feed(data if self._tls is None else self._tls.decrypt(data))
        except (TlsError, WireError) as error:
            self.fail(str(error))
            return
        self._payloads_left = len(payloads)
        for payload in payloads:
            self._payloads_left -= 1
            self._on_payload(payload)
            if self.closed:
                return

    def _write(self) -> None:
        try:
            while self._queue:
                self._forget(self._socket.sendmsg(list(islice(self._queue, _BUFFERS_MAX))))
        except (BlockingIOError, InterruptedError):
            pass
        except OSError as error:
            # The next poll reports it: a socket that failed is always ready.
            self._failure = str(error)
        waits = bool(self._queue)
        self._poller.modify(self._socket.fileno(), READ | WRITE if waits else READ)

    def _forget(self, sent_bytes: int) -> None:
        self.queued_bytes -= sent_bytes
        while sent_bytes:
            first = self._queue[0]
            if sent_bytes < len(first):
                self._queue[0] = first[sent_bytes:]
                return
            sent_bytes -= len(first)
            self._queue.popleft()


def _ignore(_: object) -> None:
    """A closed connection calls nobody."""


def set_options(peer: socket.socket) -> None:
    """Sends small frames without delay, and finds dead peers by probes."""
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_S)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_INTERVAL_S)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVE_COUNT)


def is_connected_to_itself(peer: socket.socket) -> bool:
    """True for a socket that dialed a port without a listener and was given that very port.

    The kernel picks ports from a range in which nodes may listen, too. Such a connection would keep
    the port from the node it belongs to.
    """
    try:
        return bool(peer.getsockname() == peer.getpeername())
    except OSError:
        return False
