"""Carries the calls of many tasks to one node on one stream."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import grpc
from statehouse_proto.v2 import state_pb2 as state

from statehouse._transport import framing
from statehouse.limits import EXCHANGE_CALLS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable


TURNS: Final = 2
"""Tasks answered together send again together, so client and servers would take turns being idle.
Replies to all calls under way are handed out in this many parts."""

TURN_COMMITS_S: Final = 0.002
"""How long the tasks of a part of commits work, at least. Each message of commits costs the servers
a round, so smaller parts do not pay."""

TURN_READS_MIN: Final = 16
"""How many reads a part has, at least. Their messages cost the servers less."""

WORK_S_MIN: Final = 0.000_001
"""The least work of a task that counts: a clock with long ticks may say 0."""

BLOCKED_S: Final = 0.1
"""With a timer this late, the event loop was blocked; it then gets this long to read replies."""

_LOCAL_ENDS: Final = (grpc.aio.BaseError, asyncio.InvalidStateError, asyncio.CancelledError)
"""What gRPC raises, besides RpcError, when a call is over on this side."""


class AsyncExchange:
    """One stream, from the first call to its end."""

    def __init__(self, channel: Any, metadata: Any = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._ids = count(1)
        self._outgoing: deque[tuple[asyncio.Future[state.Reply], bytes]] = deque()
        self._pending: dict[int, tuple[asyncio.Future[state.Reply], float]] = {}
        """The future and the deadline of each call under way."""
        self._work_s = TURN_COMMITS_S / 64
        """Processor time that a task takes after a reply: a recent mean."""
        self._wake_writer = asyncio.Event()
        self._used_s = self._loop.time()
        self._timer_s = self._used_s + framing.IDLE_S
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)
        self.ended = False
        self._call = channel.stream_stream(framing.METHOD.path)(metadata=metadata)
        self._writing = self._loop.create_task(self._write())
        self._reading = self._loop.create_task(self._read())

    def call(self, field: str, request: Any, timeout_s: float) -> asyncio.Future[state.Reply]:
        """A future of the reply to one call; `field` is one of FIELDS.

        Raises ExchangeClosed, TooLargeForExchange, ReplyLost or TimeoutError. A reply that comes
        after a time-out, or after the future was cancelled, is dropped.
        """
        if self.ended:
            raise framing.ExchangeClosed
        call_id = next(self._ids)
        encoded = framing.encode(call_id, field, request)
        if len(encoded) > framing.ALONE_BYTES:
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
        """Ends the stream; calls under way fail."""
        self._end(None)
        await asyncio.gather(self._writing, self._reading, return_exceptions=True)

    # -- Calls out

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
        except (grpc.RpcError, *_LOCAL_ENDS):
            # The reader gets the error too, and reports it.
            return

    def _next_message(self) -> bytes:
        """The waiting calls that were not cancelled; empty if all were."""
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

    # -- Replies in

    async def _read(self) -> None:
        error: grpc.RpcError | None = None
        try:
            # Not read(): after a failed write it drops the replies that are here already, and for
            # gRPC a stream with unread messages never ends.
            async for message in self._call:
                await self._receive(message)
        except grpc.RpcError as ended:
            error = ended
        except _LOCAL_ENDS:
            pass
        finally:
            self._end(error)

    async def _receive(self, message: bytes) -> None:
        pending = self._pending
        replies = state.ExchangeResponse.FromString(message).replies
        is_commits = bool(replies) and replies[0].HasField("commit")
        least = int(TURN_COMMITS_S / self._work_s) if is_commits else TURN_READS_MIN
        turn = max(least, len(pending) // TURNS, 1)
        for start in range(0, len(replies), turn):
            part = replies[start : start + turn]
            for reply in part:
                call = pending.pop(reply.id, None)
                if call is not None and not call[0].done():
                    call[0].set_result(reply)
            began_s = time.thread_time()
            await asyncio.sleep(0)
            work_s = (time.thread_time() - began_s) / len(part)
            self._work_s += (max(work_s, WORK_S_MIN) - self._work_s) / 8

    def _end(self, error: grpc.RpcError | None) -> None:
        self._refuse_calls()
        self._call.cancel()
        # A write that waits for a connection does not end with its call.
        self._writing.cancel()
        self._fail(list(self._pending), lambda: framing.ReplyLost(error))

    def _refuse_calls(self) -> None:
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
        """Fails the calls whose deadline has passed; closes the exchange after IDLE_S."""
        now_s = self._loop.time()
        if now_s > self._timer_s + BLOCKED_S:
            # Some task has kept the event loop, and replies may have arrived meanwhile.
            self._set_timer(now_s + BLOCKED_S)
            return
        late = [
            call_id for call_id, (_, deadline_s) in self._pending.items() if deadline_s <= now_s
        ]
        self._fail(late, TimeoutError)
        if self._pending:
            self._set_timer(min(deadline_s for _, deadline_s in self._pending.values()))
        elif now_s < self._used_s + framing.IDLE_S:
            self._set_timer(self._used_s + framing.IDLE_S)
        else:
            self._refuse_calls()
