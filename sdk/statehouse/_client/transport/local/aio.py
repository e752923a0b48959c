"""The asyncio transport for a data directory: the calls of an event loop share a connection."""

import asyncio
from collections import deque
from contextlib import suppress
from weakref import WeakValueDictionary

from statehouse_proto import frames

from statehouse._client.transport import after_fork
from statehouse._client.transport.local.transport import Connection, LocalTransport
from statehouse._shared.threads import in_thread


class _SharedConnection:
    """A connection on an event loop.

    It is not an asyncio transport, which could not be released once its loop has closed.
    """

    def __init__(self, connection: Connection) -> None:
        connection.socket.setblocking(False)
        self._connection = connection
        self._descriptor = connection.socket.fileno()
        self.call_ids = connection.call_ids
        self.loop = asyncio.get_running_loop()
        self.calls: dict[int, _Call] = {}
        self.is_open = True
        self._unsent = bytearray()
        self.loop.add_reader(self._descriptor, self._on_readable)
        after_fork.register(self)

    def write(self, data: bytes) -> None:
        """Send or buffer the data. A failure ends the connection."""
        if not self.is_open:
            return
        was_empty = not self._unsent
        self._unsent += data
        if was_empty:
            self._flush()
            if self._unsent:
                self.loop.add_writer(self._descriptor, self._on_writable)

    def close(self) -> None:
        """End the connection. Calls in flight fail."""
        if not self.is_open:
            return
        self.is_open = False
        self._unsent.clear()
        self.loop.remove_reader(self._descriptor)
        self.loop.remove_writer(self._descriptor)
        self._connection.shut_down()
        self._connection.socket.close()
        for call in self.calls.values():
            call.fail(ConnectionResetError())

    def after_fork(self) -> None:
        # The loop's selector is shared with the parent, so it must not be modified.
        self.is_open = False

    def _flush(self) -> None:
        try:
            del self._unsent[: self._connection.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self.close()

    def _on_writable(self) -> None:
        self._flush()
        if self.is_open and not self._unsent:
            self.loop.remove_writer(self._descriptor)

    def _on_readable(self) -> None:
        try:
            received = self._connection.receive()
        except BlockingIOError:
            return
        except BaseException as error:
            # After KeyboardInterrupt, bytes may be missing.
            self.close()
            if isinstance(error, OSError):
                return
            raise
        for frame in received:
            if (call := self.calls.get(frame[0])) is not None:
                call.deliver(frame)


class _Call:
    """A call on the shared connection."""

    def __init__(
        self, connection: _SharedConnection, request: bytes, timeout_s: float | None
    ) -> None:
        self._connection = connection
        self._id = next(connection.call_ids)
        self._frames: deque[frames.Frame] = deque()
        self._error: OSError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._has_ended = False
        self._timer = None
        if timeout_s is not None:
            self._timer = connection.loop.call_later(timeout_s, lambda: self.fail(TimeoutError()))
        connection.calls[self._id] = self
        connection.write(frames.encode(self._id, frames.CALL, request))

    def deliver(self, frame: frames.Frame) -> None:
        self._frames.append(frame)
        self._has_ended = frame[1] == frames.END
        self._wake()

    def fail(self, error: OSError) -> None:
        self._error = self._error or error
        self._wake()

    async def read(self) -> frames.Frame:
        while not self._frames:
            if self._error is not None:
                raise self._error
            self._waiter = self._connection.loop.create_future()
            await self._waiter
        return self._frames.popleft()

    def acknowledge(self) -> None:
        self._connection.write(frames.encode(self._id, frames.ACKNOWLEDGE))

    def finish(self) -> None:
        del self._connection.calls[self._id]
        if self._timer is not None:
            self._timer.cancel()
        if not (self._has_ended or self._connection.loop.is_closed()):
            self._connection.write(frames.encode(self._id, frames.CANCEL))

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class AsyncLocalTransport(LocalTransport):
    """The connections of one client, one for each event loop that uses it; thread-safe."""

    client = "AsyncStatehouse"

    def after_fork(self) -> None:
        super().after_fork()
        # Keyed by event loop id. The references are weak, so entries are freed with their loop.
        self._shared: WeakValueDictionary[int, _SharedConnection] = WeakValueDictionary()
        self._connect_tasks: WeakValueDictionary[int, asyncio.Task[None]] = WeakValueDictionary()

    async def start(self, request: bytes, timeout_s: float | None) -> _Call:
        loop_id = id(asyncio.get_running_loop())
        while (shared := self._shared.get(loop_id)) is None or not shared.is_open:
            opening = self._connect_tasks.get(loop_id)
            if opening is None or opening.done():
                opening = self._connect_tasks[loop_id] = asyncio.create_task(self._open(loop_id))
                opening.add_done_callback(_retrieve_error)
            await asyncio.shield(opening)
        return _Call(shared, request, timeout_s)

    async def sleep(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def close(self) -> None:
        """Close all connections. Calls in flight fail, and later calls are rejected."""
        self._disconnect()
        if (shared := self._shared.get(id(asyncio.get_running_loop()))) is not None:
            shared.close()
        if self._has_connected or self._connect_tasks or self.is_node_kept:
            await in_thread(self._leave)

    async def _open(self, loop_id: int) -> None:
        connection = await in_thread(self._connect)
        self._shared[loop_id] = _SharedConnection(connection)


def _retrieve_error(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a task whose waiters were all cancelled."""
    with suppress(asyncio.CancelledError):
        task.exception()
