"""Bounds the memory used by requests that are still arriving.

gRPC buffers each message in full before delivering it, and has no limit on the total. Large
requests are therefore read a few at a time, and HTTP/2 flow control holds the others back at their
clients. A client that circumvents this is disconnected. It is detected by comparing the bytes its
socket has received with the bytes gRPC has delivered.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterable, Callable
from contextlib import aclosing, suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from statehouse_server import process
from statehouse_server.core import limits
from statehouse_server.logs import Log
from statehouse_server.ticks import next_tick

_log = Log("rpc")

_LARGE_REQUEST_SLOTS: Final = 4
_SLOTS_PER_CLIENT: Final = 3
"""Leaves one slot for others, even if a client opens thousands of calls and sends nothing."""
_SLOW_S: Final = 1.0
"""A request that takes longer to arrive releases its slot."""
_CALL_OVERHEAD_BYTES: Final = 512
"""The allowance for the headers of a call."""
_MESSAGE_OVERHEAD_BYTES: Final = 64
"""The allowance for the framing of a small message."""
_CHECK_AFTER_GROWTH_BYTES: Final = 16 * 1024 * 1024
"""Connections are checked whenever the process has grown by this much."""
_PING_BYTES_PER_SECOND: Final = 10
"""An allowance for traffic other than calls. A ping is 39 bytes with TLS."""
_INTERVAL_S: Final = 5.0
"""The longest interval between checks."""
_GROWTH_POLL_S: Final = 0.05
"""How often to measure the process while it grows by at least `_GROWTH_BYTES_MIN` each time."""
_GROWTH_BYTES_MIN: Final = 1024 * 1024


class RequestBudget:
    """The memory budget for requests that gRPC has not delivered yet.

    Args:
        received: Returns the bytes received on each connection, by gRPC peer name.
        disconnect: Closes a client's connection.
    """

    def __init__(
        self, received: Callable[[], dict[str, int]], disconnect: Callable[[str], None]
    ) -> None:
        self._received = received
        self._disconnect = disconnect
        self._slots = asyncio.Semaphore(_LARGE_REQUEST_SLOTS)
        self._client_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """The slots of each client that is sending large requests."""
        self._delivered: Counter[str] = Counter()
        self._memory_bytes = 0
        self._check_at_bytes = 0
        self._check_at_s = 0.0
        self._checked_at_s = time.monotonic()

    async def large_request(self, client: str, requests: AsyncIterable[bytes]) -> bytes:
        """Wait for a slot, then read a call's only message. Empty if there is none."""
        client_slots = self._client_slots.setdefault(client, asyncio.Semaphore(_SLOTS_PER_CLIENT))
        # Unless it is closed, gRPC's generator keeps the last message it yielded.
        messages: Any = aiter(requests)
        async with aclosing(messages):
            async with client_slots, self._slots:
                read_task = asyncio.ensure_future(anext(messages, b""))
                try:
                    await asyncio.wait((read_task,), timeout=_SLOW_S)
                except asyncio.CancelledError:
                    read_task.cancel()
                    # A generator cannot be closed while it is running.
                    await asyncio.wait((read_task,))
                    raise
            return await read_task

    def record_delivery(self, client: str, payload: bytes, *, is_call: bool = True) -> None:
        """Count a delivered message. `is_call` is false for later messages of a stream."""
        overhead_bytes = _CALL_OVERHEAD_BYTES if is_call else _MESSAGE_OVERHEAD_BYTES
        # Each 16 KiB of payload has 22 bytes of TLS overhead and a 9-byte HTTP/2 frame header.
        self._delivered[client] += len(payload) + len(payload) // 400 + overhead_bytes

    async def run(self) -> None:
        """Sweep until cancelled."""
        while True:
            previous_bytes = self._memory_bytes
            # Listing sockets fails if no file descriptor is free. Retry next time.
            with suppress(OSError):
                self.sweep()
            is_growing = self._memory_bytes >= previous_bytes + _GROWTH_BYTES_MIN
            await (asyncio.sleep(_GROWTH_POLL_S) if is_growing else next_tick())

    def sweep(self) -> None:
        """Disconnect the clients with the most unread bytes while the total exceeds the limit."""
        memory_bytes, now_s = process.memory_bytes(), time.monotonic()
        self._memory_bytes = memory_bytes
        if memory_bytes < self._check_at_bytes and now_s < self._check_at_s:
            return
        self._check_at_bytes, self._check_at_s = (
            memory_bytes + _CHECK_AFTER_GROWTH_BYTES,
            now_s + _INTERVAL_S,
        )
        received = self._received()
        self._delivered = Counter({client: self._delivered[client] for client in received})
        pings_bytes = math.ceil((now_s - self._checked_at_s) * _PING_BYTES_PER_SECOND)
        self._checked_at_s = now_s
        for client, size_bytes in (Counter(received) - self._delivered).items():
            # An unused allowance does not accumulate.
            self._delivered[client] += min(size_bytes, pings_bytes)
        buffered = Counter(received) - self._delivered
        total_bytes = buffered.total()
        for client, size_bytes in buffered.most_common():
            if total_bytes <= limits.ARRIVING_BYTES_MAX:
                return
            total_bytes -= size_bytes
            _log.warning(
                "Disconnected a client that exceeded the receive buffer limit",
                client=client,
                bytes=size_bytes,
            )
            self._disconnect(client)
