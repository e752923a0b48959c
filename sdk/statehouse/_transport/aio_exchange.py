"""Multiplexes the calls of many asyncio tasks to one node over one stream."""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final

import grpc
from statehouse_proto.v2 import state_pb2 as state

from statehouse._transport import framing
from statehouse.limits import EXCHANGE_CALLS_MAX

REPLY_BATCHES: Final = 2
"""Replies to the calls in flight are delivered in this many batches. Tasks that wake together send
together, so with one batch the client and the servers would alternate being idle.
"""

COMMIT_BATCH_CPU_S: Final = 0.002
"""The minimum CPU time that the tasks of one batch of commits should use. Each message of commits
costs the servers a replication round, so smaller batches lower throughput.
"""

READ_BATCH_SIZE_MIN: Final = 16
"""The minimum size of a batch of reads, which cost the servers less than commits."""

WORK_S_MIN: Final = 0.000_001
"""A lower bound on a task's measured CPU time, because a coarse clock may report 0."""

SHUTDOWN_S: Final = 0.01
"""How long a loop that shuts down with an open exchange waits for gRPC to finish cancelling it.
gRPC offers nothing to await, and logs an error if it finishes after the loop has closed.
"""

BLOCKED_S: Final = 0.1
"""If a timer is this late, the event loop was blocked, and gets this long to read replies."""

_LOCAL_ERRORS: Final = (grpc.aio.BaseError, asyncio.InvalidStateError, asyncio.CancelledError)
"""What gRPC raises, besides RpcError, when a call has ended locally."""


class AsyncExchange:
    """One multiplexed stream to a node."""

    def __init__(self, channel: Any, metadata: Any = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._ids = count(1)
        self._outgoing: deque[tuple[asyncio.Future[state.Reply], bytes]] = deque()
        self._pending: dict[int, tuple[asyncio.Future[state.Reply], float]] = {}
        """The future and deadline of each call in flight."""
        self._work_s = COMMIT_BATCH_CPU_S / 64
        """A moving average of the CPU time that a task uses after a reply."""
        self._wake_writer = asyncio.Event()
        self._used_s = self._loop.time()
        self._timer_s = self._used_s + framing.IDLE_S
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)
        self.ended = False
        self._call = channel.stream_stream(framing.METHOD.path)(metadata=metadata)
        self._writing = self._loop.create_task(self._write())
        self._reading = self._loop.create_task(self._read())

    def call(self, field: str, request: Any, timeout_s: float) -> asyncio.Future[state.Reply]:
        """Queue a call and return a future for its reply. `field` is one of FIELDS.

        Raises ExchangeClosed, TooLargeForExchange, ReplyLost or TimeoutError. A reply that arrives
        after a timeout or a cancellation is dropped.
        """
        if self.ended:
            raise framing.ExchangeClosed
        call_id = next(self._ids)
        encoded = framing.encode(call_id, field, request)
        if len(encoded) > framing.CALL_BYTES_MAX:
            raise framing.TooLargeForExchange
        loop = self._loop
        future: asyncio.Future[state.Reply] = loop.create_future()
        self._used_s = now_s = loop.time()
        deadline_s = now_s + timeout_s
        self._pending[call_id] = future, deadline_s
        if not self._outgoing:
            self._wake_writer.set()
        self._outgoing.append((future, encoded))
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)
        return future

    async def close(self) -> None:
        """End the stream. Calls in flight fail."""
        if self._loop.is_closed():
            return
        self._end(None)
        await asyncio.gather(self._writing, self._reading, return_exceptions=True)

    # -- Sending

    async def _write(self) -> None:
        try:
            while True:
                while not self._outgoing:
                    if self.ended:
                        await self._call.done_writing()
                        return
                    self._wake_writer.clear()
                    await self._wake_writer.wait()
                message = self._next_message()
                if message:
                    await self._call.write(message)
        except (grpc.RpcError, *_LOCAL_ERRORS):
            # The reader gets the error too, and reports it.
            return

    def _next_message(self) -> bytes:
        """Encode the queued calls that were not cancelled. Empty if all were."""
        outgoing = self._outgoing
        parts: list[bytes] = []
        size_bytes = 0
        while outgoing and len(parts) < EXCHANGE_CALLS_MAX:
            future, encoded = outgoing[0]
            if not future.done():
                size_bytes += len(encoded)
                if parts and size_bytes > framing.FULL_BYTES:
                    break
                parts.append(encoded)
            outgoing.popleft()
        return b"".join(parts)

    # -- Receiving

    async def _read(self) -> None:
        error: grpc.RpcError | None = None
        try:
            # Not read(): after a failed write it drops replies that have already arrived, and gRPC
            # never ends a stream that has unread messages.
            async for message in self._call:
                await self._receive(message)
        except grpc.RpcError as ended:
            error = ended
        except _LOCAL_ERRORS:
            pass
        finally:
            self._end(error)
        if self._reading.cancelling():
            await asyncio.sleep(SHUTDOWN_S)

    async def _receive(self, message: bytes) -> None:
        pending = self._pending
        replies = state.ExchangeResponse.FromString(message).replies
        is_commits = bool(replies) and replies[0].HasField("commit")
        minimum = int(COMMIT_BATCH_CPU_S / self._work_s) if is_commits else READ_BATCH_SIZE_MIN
        batch_size = max(minimum, len(pending) // REPLY_BATCHES, 1)
        for start in range(0, len(replies), batch_size):
            batch = replies[start : start + batch_size]
            for reply in batch:
                call = pending.pop(reply.id, None)
                if call is not None and not call[0].done():
                    call[0].set_result(reply)
            started_s = time.thread_time()
            await asyncio.sleep(0)
            work_s = (time.thread_time() - started_s) / len(batch)
            self._work_s += (max(work_s, WORK_S_MIN) - self._work_s) / 8

    def _end(self, error: grpc.RpcError | None) -> None:
        self._reject_calls()
        self._call.cancel()
        # A write that waits for a connection does not end with its call.
        self._writing.cancel()
        self._fail(list(self._pending), lambda: framing.ReplyLost(error))

    def _reject_calls(self) -> None:
        self.ended = True
        self._timer.cancel()
        self._wake_writer.set()

    def _fail(self, call_ids: list[int], error: Callable[[], Exception]) -> None:
        for call_id in call_ids:
            future, _ = self._pending.pop(call_id)
            if not future.done():
                future.set_exception(error())

    # -- Deadlines

    def _set_timer(self, at_s: float) -> None:
        self._timer.cancel()
        self._timer_s = at_s
        self._timer = self._loop.call_at(at_s, self._on_timer)

    def _on_timer(self) -> None:
        """Fail the calls whose deadline has passed, and close the exchange after IDLE_S."""
        now_s = self._loop.time()
        if now_s > self._timer_s + BLOCKED_S:
            # A task blocked the event loop, and replies may have arrived in the meantime.
            self._set_timer(now_s + BLOCKED_S)
            return
        overdue = [
            call_id for call_id, (_, deadline_s) in self._pending.items() if deadline_s <= now_s
        ]
        self._fail(overdue, TimeoutError)
        if self._pending:
            self._set_timer(min(deadline_s for _, deadline_s in self._pending.values()))
        elif now_s < self._used_s + framing.IDLE_S:
            self._set_timer(self._used_s + framing.IDLE_S)
        else:
            self._reject_calls()
