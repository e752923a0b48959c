"""Multiplexes the calls of many asyncio tasks to one node over one stream."""

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final

import grpc
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.transport import framing
from statehouse.limits import EXCHANGE_CALLS_MAX

SHUTDOWN_S: Final = 0.01
"""How long a loop that shuts down with an open exchange waits for gRPC to finish cancelling it.
gRPC offers nothing to await, and logs an error if it finishes after the loop has closed.
"""

LOOP_BLOCKED_S: Final = 0.1
"""If a timer is this late, the event loop was blocked, and gets this long to read replies."""

_LOCAL_ERRORS: Final = (grpc.aio.BaseError, asyncio.InvalidStateError, asyncio.CancelledError)
"""What gRPC raises, besides RpcError, when a call has ended locally."""


_PendingCall = tuple["asyncio.Future[state.Reply]", float, float, float]
"""A call's future, start time, timeout and deadline."""


class AsyncExchange:
    """One multiplexed stream to a node."""

    def __init__(self, channel: Any, metadata: Any = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._ids = count(1)
        self._outgoing: deque[tuple[asyncio.Future[state.Reply], bytes]] = deque()
        self._pending: dict[int, _PendingCall] = {}
        """The calls in flight, oldest first."""
        self._last_progress_s = 0.0
        """When the oldest call in flight was sent, or the previous oldest call got its reply."""
        self.members_checksum = 0
        self._has_calls: asyncio.Future[None] | None = None
        """What the writer waits for while it is idle. A future costs less than an Event."""
        self._last_used_s = self._loop.time()
        self._timer_deadline_s = self._last_used_s + framing.IDLE_S
        self._timer = self._loop.call_at(self._timer_deadline_s, self._on_timer)
        self.ended = False
        self.is_stalled = False
        """Whether a call has timed out, and no reply has arrived since."""
        self._call = self._start(channel, metadata)
        self._writing = self._loop.create_task(self._write())
        self._reading = self._loop.create_task(self._read())

    def _start(self, channel: Any, metadata: Any) -> Any:
        return channel.stream_stream(framing.METHOD.path)(metadata=metadata)

    def call(
        self,
        field: str,
        request: Any,
        timeout_s: float,
        limit_s: float = 0.0,
        *,
        allows_large_reply: bool = True,
    ) -> asyncio.Future[state.Reply]:
        """Queue a call and return a future for its reply. `field` is one of FIELDS.

        Like TCP's retransmission timer, the timeout restarts whenever the oldest call in flight
        gets its reply, so a long queue is not mistaken for a failed node. The call still times out
        after `limit_s` in all, if that is longer than `timeout_s`.

        Raises ExchangeClosed, TooLargeForExchange, ReplyLost or TimeoutError. A reply that arrives
        after a timeout or a cancellation is dropped.
        """
        if self.ended:
            raise framing.ExchangeClosed
        call_id = next(self._ids)
        encoded = framing.encode(call_id, field, request, allows_large_reply)
        if len(encoded) > framing.CALL_BYTES_MAX:
            raise framing.TooLargeForExchange
        loop = self._loop
        future: asyncio.Future[state.Reply] = loop.create_future()
        self._last_used_s = now_s = loop.time()
        self._pending[call_id] = future, now_s, timeout_s, now_s + max(timeout_s, limit_s)
        self._wake_writer()
        self._outgoing.append((future, encoded))
        if now_s + timeout_s < self._timer_deadline_s:
            self._set_timer(now_s + timeout_s)
        return future

    def end_if_idle(self) -> None:
        """End the stream unless calls are in flight."""
        if not self._pending:
            self._reject_calls()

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
                    self._has_calls = self._loop.create_future()
                    await self._has_calls
                message = self._next_message()
                if message:
                    await self._call.write(message)
        except (grpc.RpcError, *_LOCAL_ERRORS):
            # The reader gets the error too, and reports it.
            return

    def _wake_writer(self) -> None:
        if self._has_calls is not None and not self._has_calls.done():
            self._has_calls.set_result(None)

    def _next_message(self) -> bytes:
        """Encode the queued calls that were not cancelled. Empty if all were."""
        outgoing = self._outgoing
        if len(outgoing) == len(self._pending):
            # Nothing was sent yet. Starting thousands of calls may have taken seconds.
            self._last_progress_s = self._loop.time()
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
                self._receive(message)
        except grpc.RpcError as rpc_error:
            error = rpc_error
        except _LOCAL_ERRORS:
            pass
        finally:
            self._end(error)
        if self._reading.cancelling():
            await asyncio.sleep(SHUTDOWN_S)

    def _receive(self, message: bytes) -> None:
        response, pending = state.ExchangeResponse.FromString(message), self._pending
        self.members_checksum, self.is_stalled = response.members_checksum, False
        oldest_id = next(iter(pending), None)
        for reply in response.replies:
            call = pending.pop(reply.id, None)
            if call is not None and not call[0].done():
                call[0].set_result(reply)
        if pending and oldest_id not in pending:
            self._last_progress_s = self._loop.time()

    def _end(self, error: grpc.RpcError | None) -> None:
        self._reject_calls()
        self._call.cancel()
        # A write that waits for a connection does not end with its call.
        self._writing.cancel()
        self._fail(list(self._pending), lambda: framing.ReplyLost(error))

    def _reject_calls(self) -> None:
        self.ended = True
        self._timer.cancel()
        self._wake_writer()

    def _fail(self, call_ids: list[int], error: Callable[[], Exception]) -> None:
        for call_id in call_ids:
            future = self._pending.pop(call_id)[0]
            if not future.done():
                future.set_exception(error())

    # -- Deadlines

    def _set_timer(self, at_s: float) -> None:
        self._timer.cancel()
        self._timer_deadline_s = at_s
        self._timer = self._loop.call_at(at_s, self._on_timer)

    def _on_timer(self) -> None:
        """Fail the calls whose deadline has passed, and close the exchange after IDLE_S."""
        now_s = self._loop.time()
        if now_s > self._timer_deadline_s + LOOP_BLOCKED_S:
            # A task blocked the event loop, and replies may have arrived in the meantime.
            self._set_timer(now_s + LOOP_BLOCKED_S)
            return
        deadlines_s = {
            call_id: min(max(started_s, self._last_progress_s) + timeout_s, deadline_s)
            for call_id, (_, started_s, timeout_s, deadline_s) in self._pending.items()
        }
        if expired := [call_id for call_id, at_s in deadlines_s.items() if at_s <= now_s]:
            self.is_stalled = True
            self._fail(expired, TimeoutError)
        if self._pending:
            self._set_timer(min(deadlines_s[call_id] for call_id in self._pending))
        elif now_s < self._last_used_s + framing.IDLE_S:
            self._set_timer(self._last_used_s + framing.IDLE_S)
        else:
            self._reject_calls()
