"""Carries the calls of many threads to one node on one stream."""

from __future__ import annotations

import threading
import time
from itertools import count
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

import grpc
from statehouse_proto.v2 import state_pb2 as state

from statehouse._transport import forked_process, framing
from statehouse.limits import EXCHANGE_CALLS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator


HOLD_S: Final = 0.0005
"""How long a message waits for threads that just got a reply; most of them call again."""


class _PendingCall:
    """A call under way; `done` is held until the reply is here, or will never come."""

    __slots__ = ("done", "reply")

    def __init__(self) -> None:
        self.done = threading.Lock()
        self.done.acquire()
        self.reply: state.Reply | None = None


class Exchange:
    """One stream, from the first call to its end; thread-safe."""

    def __init__(self, channel: grpc.Channel, metadata: Any = None) -> None:
        self._ids = count(1)
        self._outgoing: SimpleQueue[bytes | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._pending: dict[int, _PendingCall] = {}
        self._expected = 0
        """Threads that got a reply and have not called again; an estimate."""
        self.ended = False
        self._error: grpc.RpcError | None = None
        forked_process.opened(self)
        start = channel.stream_stream(framing.METHOD.path, None, self._receive)
        self._call: Any = start(self._messages(), metadata=metadata)
        threading.Thread(target=self._follow, name="statehouse-exchange", daemon=True).start()

    def call(self, field: str, request: Any, timeout_s: float) -> state.Reply:
        """The reply to one call; `field` is one of FIELDS.

        Raises ExchangeClosed, TooLargeForExchange, ReplyLost or TimeoutError. A reply that comes
        after a time-out is dropped.
        """
        call_id = next(self._ids)
        encoded = framing.encode(call_id, field, request)
        if len(encoded) > framing.ALONE_BYTES:
            raise framing.TooLargeForExchange
        pending = _PendingCall()
        with self._lock:
            if self.ended:
                raise framing.ExchangeClosed
            self._pending[call_id] = pending
            self._outgoing.put(encoded)
        try:
            in_time = pending.done.acquire(timeout=timeout_s)
        finally:
            self._pending.pop(call_id, None)
        if pending.reply is not None:
            return pending.reply
        if in_time:
            raise framing.ReplyLost(self._error)
        raise TimeoutError

    def close(self) -> None:
        """Ends the stream; calls under way fail."""
        self._call.cancel()
        self._end(None)

    # -- On gRPC's sending thread

    def _messages(self) -> Iterator[bytes]:
        left_over: bytes | None = None
        while True:
            first = left_over or self._next()
            if first is None:
                return
            parts, size_bytes, left_over = [first], len(first), None
            hold_until_s = time.monotonic() + HOLD_S
            while len(parts) < EXCHANGE_CALLS_MAX:
                try:
                    part = self._another(hold_until_s)
                except Empty:
                    break
                if part is None:
                    return
                size_bytes += len(part)
                if size_bytes > framing.FULL_BYTES:
                    left_over = part
                    break
                parts.append(part)
            yield b"".join(parts)

    def _another(self, hold_until_s: float) -> bytes | None:
        """A further call for this message; waits only for threads that just got a reply.

        Raises Empty when there is none.
        """
        # The thread behind the last call is no longer expected.
        self._expected = max(0, self._expected - 1)
        if not self._expected:
            return self._outgoing.get_nowait()
        try:
            return self._outgoing.get(timeout=max(0.0, hold_until_s - time.monotonic()))
        except Empty:
            self._expected = 0
            raise

    def _next(self) -> bytes | None:
        """The next call; None at the end of the exchange."""
        while True:
            try:
                return self._outgoing.get(timeout=framing.IDLE_S)
            except Empty:
                with self._lock:
                    if not self._pending and self._outgoing.empty():
                        self.ended = True
                        return None

    # -- On gRPC's receiving thread, and on the exchange's own

    def _receive(self, message: bytes) -> bool:
        """Hands out replies while they are parsed; iterating would cost another thread switch."""
        for reply in state.ExchangeResponse.FromString(message).replies:
            pending = self._pending.pop(reply.id, None)
            if pending is not None:
                pending.reply = reply
                self._expected += 1
                pending.done.release()
        return True

    def _follow(self) -> None:
        error: grpc.RpcError | None = None
        try:
            for _ in self._call:
                pass
        except grpc.RpcError as ended:
            error = ended
        self._end(error)

    def _end(self, error: grpc.RpcError | None) -> None:
        with self._lock:
            self.ended = True
            self._error = self._error or error
            unanswered = list(self._pending.values())
            self._pending.clear()
        self._outgoing.put(None)
        for pending in unanswered:
            pending.done.release()
        forked_process.closed(self)
