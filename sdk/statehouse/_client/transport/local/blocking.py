"""The synchronous transport for a data directory. It has no threads of its own."""

import time
from collections import deque
from contextlib import suppress

from statehouse_proto import frames

from statehouse._client.transport import signal_safety
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse._client.transport.local.transport import Connection, LocalTransport


class _Call:
    """A call that has a connection to itself until it is finished."""

    def __init__(
        self, connection: Connection, idle: list[Connection], timeout_s: float | None
    ) -> None:
        self._connection = connection
        self._idle_connections = idle
        self._id = next(connection.call_ids)
        self._deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        self._frames: deque[frames.Frame] = deque()
        self._has_ended = False
        self._is_reusable = True
        """False if an exception, such as KeyboardInterrupt, may have cut a frame in two."""

    def send(self, kind: int, body: bytes = b"") -> None:
        self._is_reusable = False
        self._apply_deadline()
        self._connection.send_all(frames.encode(self._id, kind, body))
        self._is_reusable = True

    async def read(self) -> frames.Frame:
        while not self._frames:
            self._is_reusable = False
            self._apply_deadline()
            try:
                received = self._connection.receive()
            except TimeoutError as error:
                signal_safety.reraise_if_from_handler(error)
                self._is_reusable = True
                raise
            self._is_reusable = True
            # Other frames belong to cancelled calls.
            self._frames.extend([frame for frame in received if frame[0] == self._id])
        frame = self._frames.popleft()
        self._has_ended = frame[1] == frames.END
        return frame

    def acknowledge(self) -> None:
        self.send(frames.ACKNOWLEDGE)

    def finish(self) -> None:
        if self._is_reusable and not self._has_ended:
            with suppress(OSError):
                self._deadline_s = 0.0
                self.send(frames.CANCEL)
        if self._is_reusable:
            self._idle_connections.append(self._connection)
        else:
            self._connection.shut_down()

    def _apply_deadline(self) -> None:
        deadline_s = self._deadline_s
        timeout_s = None if deadline_s is None else max(deadline_s - time.monotonic(), 0.001)
        self._connection.socket.settimeout(timeout_s)


class BlockingLocalTransport(LocalTransport):
    """A pool with one connection per concurrent call; thread-safe. Its coroutines never suspend."""

    client = "Statehouse"

    def after_fork(self) -> None:
        super().after_fork()
        self._idle_connections: list[Connection] = []

    async def start(self, request: bytes, timeout_s: float | None) -> _Call:
        while True:
            try:
                connection, is_new = self._idle_connections.pop(), False
            except IndexError:
                connection, is_new = self._connect(), True
            call = _Call(connection, self._idle_connections, timeout_s)
            try:
                call.send(frames.CALL, request)
            except BaseException as error:
                connection.shut_down()
                if not isinstance(error, OSError):
                    raise
                if isinstance(error, TimeoutError):
                    raise self._failure(error) from None
                # The node has exited, and has not received the whole request.
                if is_new:
                    raise FailedAttempt(
                        self._node_exited(), True, Certainty.NOT_APPLIED, broken=True
                    ) from None
            else:
                return call

    async def sleep(self, wait_s: float) -> None:
        time.sleep(wait_s)

    def close(self) -> None:
        """Close all connections. Calls in flight fail, and later calls are rejected."""
        self._disconnect()
        self._idle_connections.clear()
        self._leave()
