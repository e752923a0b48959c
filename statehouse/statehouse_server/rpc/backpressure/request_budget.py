"""Bounds the memory taken by requests that are still arriving.

gRPC reads a message whole before anybody else sees any of it, and does not bound all messages
together. So large requests are read a few at a time, and HTTP/2's windows hold the others back at
their clients. A client that goes round that is disconnected: the system counts what its connection
has received, `took` what came out of gRPC.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from contextlib import aclosing
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from statehouse_server import process
from statehouse_server.core import limits
from statehouse_server.logs import Log

if TYPE_CHECKING:
    from collections.abc import AsyncIterable, Callable
    from typing import Final

_log = Log("rpc")

_LARGE_AT_ONCE: Final = 4
_OF_CLIENT_AT_ONCE: Final = 3
"""A client that opens thousands of calls and sends nothing leaves the last place to others."""
_SLOW_S: Final = 1.0
"""A request that takes longer to arrive no longer keeps the next one waiting."""
_CALL_BYTES: Final = 512
"""What the headers of a call may take."""
_MESSAGE_BYTES: Final = 64
"""What the frames around a small message may take."""
_STEP_BYTES: Final = 16 * 1024 * 1024
"""The connections are looked at whenever the process has grown by this much."""
_PINGS_BYTES_A_SECOND: Final = 10
"""What a connection may receive besides its calls: a ping takes 39 bytes with TLS."""
_INTERVAL_S: Final = 5.0
"""How often they are looked at anyway."""
SWEEP_INTERVAL_S: Final = 0.05
"""How often to call `sweep`."""


class Inbox:
    """The requests of one node that gRPC has not handed over yet.

    received: for each client, named as gRPC names it, the bytes that its connection has received.
    disconnect: ends the connection of a client.
    """

    def __init__(
        self, received: Callable[[], dict[str, int]], disconnect: Callable[[str], None]
    ) -> None:
        self._received = received
        self._disconnect = disconnect
        self._places = asyncio.Semaphore(_LARGE_AT_ONCE)
        self._of_clients: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """The places of each client with large requests."""
        self._taken: Counter[str] = Counter()
        self._look_at_bytes = 0
        self._look_at_s = 0.0
        self._looked_at_s = time.monotonic()

    async def large_request(self, client: str, requests: AsyncIterable[bytes]) -> bytes:
        """The only message of a call, read when it is its turn; empty if there is none."""
        own = self._of_clients.setdefault(client, asyncio.Semaphore(_OF_CLIENT_AT_ONCE))
        # Unless it is closed, gRPC's generator keeps the message it gave.
        messages: Any = aiter(requests)
        async with aclosing(messages):
            async with own, self._places:
                reading = asyncio.ensure_future(anext(messages, b""))
                try:
                    await asyncio.wait((reading,), timeout=_SLOW_S)
                except asyncio.CancelledError:
                    reading.cancel()
                    # Nobody can close the generator while it runs.
                    await asyncio.wait((reading,))
                    raise
            return await reading

    def took(self, client: str, payload: bytes, *, is_call: bool = True) -> None:
        """Counts a message that has arrived; `is_call` False: a further one on the same stream."""
        around_bytes = _CALL_BYTES if is_call else _MESSAGE_BYTES
        # TLS adds 22 bytes to 16 KiB, and HTTP/2 nine.
        self._taken[client] += len(payload) + len(payload) // 400 + around_bytes

    def sweep(self) -> None:
        """Disconnects the clients with the most unread bytes while all together have too many."""
        memory_bytes, now_s = process.memory_bytes(), time.monotonic()
        if memory_bytes < self._look_at_bytes and now_s < self._look_at_s:
            return
        self._look_at_bytes, self._look_at_s = memory_bytes + _STEP_BYTES, now_s + _INTERVAL_S
        received = self._received()
        self._taken = Counter({client: self._taken[client] for client in received})
        pings_bytes = math.ceil((now_s - self._looked_at_s) * _PINGS_BYTES_A_SECOND)
        self._looked_at_s = now_s
        for client, size_bytes in (Counter(received) - self._taken).items():
            # What a connection does not need now, it cannot save up.
            self._taken[client] += min(size_bytes, pings_bytes)
        arriving = Counter(received) - self._taken
        total_bytes = arriving.total()
        for client, size_bytes in arriving.most_common():
            if total_bytes <= limits.ARRIVING_BYTES_MAX:
                return
            total_bytes -= size_bytes
            _log.warning(
                "Disconnected a client that sends too much", client=client, bytes=size_bytes
            )
            self._disconnect(client)
