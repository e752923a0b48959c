"""The fast path of the synchronous client."""

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError
from statehouse_proto import frames
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._client.transport import signal_safety
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse._client.transport.fast_path.connection import Connection, error_of
from statehouse._client.transport.fast_path.dialer import Dialer

_NO_SIGPIPE: Final = getattr(socket, "MSG_NOSIGNAL", 0)
"""Command-line programs often restore the signal's default action, which ends the process."""


class _Stream:
    """The part of gRPC's streaming call that an exchange uses. A thread sends the messages."""

    def __init__(
        self, connection: Connection, messages: Iterator[bytes], receive: Callable[[bytes], object]
    ) -> None:
        self._connection = connection
        self._receive = receive
        self._codec_lock = threading.Lock()
        self._threads_left = [True, False]
        """Each thread takes one as it ends, and the last closes the socket."""
        self.cancel = connection.shut_down
        threading.Thread(None, self._send, "statehouse-exchange", (messages,), daemon=True).start()

    def _send(self, messages: Iterator[bytes]) -> None:
        with suppress(OSError):
            for message in messages:
                self._send_frame(frames.MESSAGE, message)
                del message  # The next one may never come.
            self._send_frame(frames.END, b"")
        self._leave()

    def _leave(self) -> None:
        self.cancel()
        if self._threads_left.pop():
            self._connection.close()

    def _send_frame(self, kind: int, body: bytes) -> None:
        with self._codec_lock:
            data = self._connection.codec.encode(kind, body)
        self._connection.socket.sendall(data, _NO_SIGPIPE)

    def __iter__(self) -> Iterator[None]:
        """Deliver the replies until the stream ends, and yield nothing. Raises grpc.RpcError."""
        with suppress(OSError, DecodeError):
            self._read()
        return iter(())

    def _read(self) -> None:
        try:
            while data := self._connection.socket.recv(frames.READ_BYTES):
                with self._codec_lock:
                    received = self._connection.codec.decode(data)
                for _, kind, body in received:
                    if kind == frames.MESSAGE:
                        self._receive(body)
                    elif error := error_of(kind, body):
                        raise error
                    else:
                        return
        finally:
            self._leave()


class _FastExchange(Exchange):
    def _start(self, channel: Connection, metadata: None) -> _Stream:
        return _Stream(channel, self._messages(), self._receive)


class BlockingDialer(Dialer[Exchange]):
    """See Dialer. Thread-safe."""

    def _start_dial(self, offer: cluster.FastPath) -> None:
        signal_safety.call(partial(super()._start_dial, offer))

    def _adopt_when_open(self, dial: Future[Connection | None]) -> None:
        dial.add_done_callback(self._adopt)

    def _adopt(self, dial: Future[Connection | None]) -> None:
        with self._lock, suppress(RuntimeError):  # No thread can be started.
            self._is_dialing = False
            if (connection := dial.result()) is not None and not self._is_closed:
                self._exchange = _FastExchange(connection)
                self._exchange.close_with(self)

    def close(self) -> None:
        """Close the fast path. Calls in flight fail."""
        with self._lock:
            self._is_closed = True
        if self._exchange is not None:
            self._exchange.close()
