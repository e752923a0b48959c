"""Multiplexes the calls of many threads to one node over one stream."""

import queue
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from itertools import count
from typing import Any

import grpc
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.transport import forked_process, framing, status_codes
from statehouse.limits import EXCHANGE_CALLS_MAX


class _PendingCall:
    """A call in flight. `done` is held until the reply arrives or the exchange ends."""

    __slots__ = ("done", "reply")

    def __init__(self) -> None:
        self.done = threading.Lock()
        self.done.acquire()
        self.reply: state.Reply | None = None


class Exchange:
    """One multiplexed stream to a node. Thread-safe."""

    def __init__(self, channel: Any, metadata: Any = None) -> None:
        self._ids = count(1)
        # Looked up now, because gevent may have replaced the class since this module was imported.
        self._outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        # Reentrant, because the garbage collector may close the exchange from any thread.
        self._lock = threading.RLock()
        self._pending: dict[int, _PendingCall] = {}
        """The calls in flight, oldest first."""
        self._last_progress_s = 0.0
        """When a call last got its reply while it was the oldest in flight."""
        self.members_checksum = 0
        self.ended = False
        self.is_stalled = False
        """Whether a call has timed out, and no reply has arrived since."""
        self.error: grpc.RpcError | None = None
        self._owner: weakref.ref[object] | None = None
        forked_process.opened(self)
        self._call = self._start(channel, metadata)
        threading.Thread(target=self._wait_for_end, name="statehouse-exchange", daemon=True).start()

    def _start(self, channel: Any, metadata: Any) -> Any:
        start = channel.stream_stream(framing.METHOD.path, None, self._receive)
        return start(self._messages(), metadata=metadata)

    def call(
        self,
        field: str,
        request: Any,
        timeout_s: float,
        limit_s: float = 0.0,
        *,
        allows_large_reply: bool = True,
    ) -> state.Reply:
        """Make a call and return its reply. `field` is one of FIELDS.

        As in `AsyncExchange.call`, the timeout restarts whenever the oldest call in flight gets its
        reply, up to `limit_s` in all.

        Raises ExchangeClosed, TooLargeForExchange, ReplyLost or TimeoutError. A reply that arrives
        after a timeout is dropped.
        """
        call_id = next(self._ids)
        encoded = framing.encode(call_id, field, request, allows_large_reply)
        if len(encoded) > framing.CALL_BYTES_MAX:
            raise framing.TooLargeForExchange
        pending = _PendingCall()
        with self._lock:
            if self.ended:
                raise framing.ExchangeClosed
            self._pending[call_id] = pending
            self._outgoing.put(encoded)
        try:
            is_done = self._wait(pending, timeout_s, limit_s)
        finally:
            if pending.reply is None:
                with self._lock:
                    self._pending.pop(call_id, None)
        if pending.reply is not None:
            return pending.reply
        if is_done:
            raise framing.ReplyLost(self.error)
        self.is_stalled = True
        raise TimeoutError

    def _wait(self, pending: _PendingCall, timeout_s: float, limit_s: float) -> bool:
        """Wait until the call is done, and return False if it times out first."""
        deadline_s = time.monotonic() + limit_s
        wait_s = timeout_s
        while not pending.done.acquire(timeout=wait_s):
            wait_s = min(self._last_progress_s + timeout_s, deadline_s) - time.monotonic()
            if wait_s <= 0:
                return False
        return True

    def end_if_idle(self) -> None:
        """End the stream unless calls are in flight."""
        with self._lock:
            if not self._pending:
                self.ended = True
                self._outgoing.put(None)

    def close(self) -> None:
        """End the stream. Calls in flight fail."""
        self._call.cancel()
        self._end(None)

    def close_with(self, owner: object) -> None:
        """End the stream when `owner` is garbage-collected, or its threads would keep running."""
        self._owner = weakref.ref(owner, self._on_owner_collected)

    def _on_owner_collected(self, _owner: object) -> None:
        if not (self.ended or forked_process.is_grpc_unusable() or sys.is_finalizing()):
            self.close()

    # -- On gRPC's sending thread

    def _messages(self) -> Iterator[bytes]:
        overflow: bytes | None = None
        while True:
            first = overflow or self._next()
            if first is None:
                return
            parts, size_bytes, overflow = [first], len(first), None
            while len(parts) < EXCHANGE_CALLS_MAX:
                try:
                    part = self._outgoing.get_nowait()
                except queue.Empty:
                    break
                if part is None:
                    return
                size_bytes += len(part)
                if size_bytes > framing.FULL_BYTES:
                    overflow = part
                    break
                parts.append(part)
            yield b"".join(parts)

    def _next(self) -> bytes | None:
        """Return the next call, or None when the exchange ends."""
        while True:
            try:
                return self._outgoing.get(timeout=framing.IDLE_S)
            except queue.Empty:
                with self._lock:
                    if not self._pending and self._outgoing.empty():
                        self.ended = True
                        return None

    # -- On gRPC's receiving thread, and on the exchange's own

    def _receive(self, message: bytes) -> bool:
        """Deliver replies from the deserializer, which saves a thread switch over iterating."""
        response = state.ExchangeResponse.FromString(message)
        self.members_checksum, self.is_stalled = response.members_checksum, False
        with self._lock:
            oldest_id = next(iter(self._pending), None)
        for reply in response.replies:
            if reply.id == oldest_id:
                self._last_progress_s = time.monotonic()
            pending = self._pending.pop(reply.id, None)
            if pending is not None:
                pending.reply = reply
                pending.done.release()
        return True

    def _wait_for_end(self) -> None:
        error: grpc.RpcError | None = None
        try:
            for _ in self._call:
                pass
        except grpc.RpcError as rpc_error:
            error = status_codes.copy_of(rpc_error)
        self._end(error)

    def _end(self, error: grpc.RpcError | None) -> None:
        with self._lock:
            self.ended = True
            self.error = self.error or error
            in_flight = list(self._pending.values())
            self._pending.clear()
        self._outgoing.put(None)
        for pending in in_flight:
            pending.done.release()
        forked_process.closed(self)
