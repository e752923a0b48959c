"""Limits a client's calls in flight to what the cluster can serve promptly.

An asyncio application can start calls faster than a cluster completes them. If all were sent, they
would queue at the nodes until each timed out before its turn, and their retries would add to the
queue. Excess calls therefore wait in the client, where waiting costs the cluster nothing. The limit
adapts like TCP's congestion window (Jacobson, 1988), with queueing delay as the signal.
"""

import asyncio
import math
import threading
import time
from collections import OrderedDict
from contextlib import suppress
from typing import Final

from statehouse.limits import EXCHANGE_CALLS_MAX

LIMIT_FIRST: Final = 64
"""The initial limit on calls in flight."""
LIMIT_MIN: Final = 4
"""The lowest limit after a prompt response, so that one slow call does not block others."""
LIMIT_MAX: Final = EXCHANGE_CALLS_MAX

UNCONGESTED_S: Final = 0.2
"""With less queueing delay than this, the limit doubles with each round trip."""
CONGESTED_S: Final = 0.5
"""With more queueing delay than this, the limit halves with each round trip."""
BASELINE_AGE_S_MAX: Final = 10.0
"""A delay that lasts this long at the lowest limit is not caused by this client's calls, but for
example by a more distant leader or a slower disk. It then becomes the baseline.
"""


class ConcurrencyLimit:
    """The slots for the calls of one method. Thread-safe, and usable from several event loops.

    `minimum` is the lowest limit under congestion.
    """

    def __init__(self, minimum: int = LIMIT_MIN) -> None:
        self._minimum = minimum
        self.limit: float = LIMIT_FIRST
        self._in_flight = 0
        self._lock = threading.RLock()
        """Reentrant, because garbage collection may end an abandoned call at any time."""
        self._waiting: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        """Each waiting call, and the time at which half of its timeout has elapsed."""
        self._takes_newest = False
        self._latency_min_s = math.inf
        self._baseline_confirmed_s = math.inf
        """When a response last showed no congestion, or the limit was last above its minimum."""
        self._decreased_at_s = -math.inf

    def try_acquire(self) -> bool:
        """Take a slot if one is free."""
        with self._lock:
            is_free = self._in_flight < self.limit and not self._waiting
            self._in_flight += is_free
            return is_free

    async def acquire(self, timeout_s: float) -> bool:
        """Wait for a slot. Returns False on timeout."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        with self._lock:
            self._waiting[waiter] = time.monotonic() + timeout_s / 2
            self._admit()
        timer = loop.call_later(timeout_s, _wake, waiter)
        try:
            await waiter
        except BaseException:
            if self._leave_queue(waiter):
                self.release()
            raise
        finally:
            timer.cancel()
        return self._leave_queue(waiter)

    def release(self) -> None:
        """Free a slot."""
        with self._lock:
            self._in_flight -= 1
            if self._waiting:
                self._admit()

    def record_response(self, started_s: float, now_s: float) -> None:
        """Adapt the limit to the latency of a successful attempt."""
        latency_s = now_s - started_s
        if latency_s <= self._latency_min_s + CONGESTED_S or self.limit > LIMIT_MIN:
            self._latency_min_s = min(self._latency_min_s, latency_s)
            self._baseline_confirmed_s = now_s
        elif now_s > self._baseline_confirmed_s + BASELINE_AGE_S_MAX:
            self._latency_min_s, self._baseline_confirmed_s = latency_s, now_s
        delay_s = latency_s - self._latency_min_s
        if delay_s > CONGESTED_S:
            # If few calls are in flight, this one was probably just large, such as a long scan.
            if self._in_flight > self._minimum:
                self.record_overload(started_s, now_s)
        elif self._waiting:
            with self._lock:
                step = 1 if delay_s < UNCONGESTED_S else 1 / self.limit
                self.limit = min(self.limit + step, LIMIT_MAX)
        elif delay_s < UNCONGESTED_S and self.limit < LIMIT_MIN:
            self.limit = LIMIT_MIN

    def record_overload(self, started_s: float, now_s: float) -> None:
        """Halve the limit, unless the attempt began before the last decrease."""
        with self._lock:
            if started_s >= self._decreased_at_s:
                self._decreased_at_s = now_s
                self.limit = max(min(self.limit, self._in_flight) // 2, self._minimum)

    def _leave_queue(self, waiter: asyncio.Future[None]) -> bool:
        """Return whether the waiter was admitted, and so holds a slot."""
        with self._lock:
            return self._waiting.pop(waiter, None) is None

    def _admit(self) -> None:
        while self._waiting and self._in_flight < self.limit:
            # With a long backlog, every other slot goes to the newest call. New calls are then
            # served promptly as soon as an overload ends, and old ones do not starve.
            has_backlog = next(iter(self._waiting.values())) < time.monotonic()
            self._takes_newest = has_backlog and not self._takes_newest
            waiter, _ = self._waiting.popitem(last=self._takes_newest)
            with suppress(RuntimeError):  # Its loop is closed.
                _wake_from_any_thread(waiter)
                self._in_flight += 1


def _wake_from_any_thread(waiter: asyncio.Future[None]) -> None:
    loop = waiter.get_loop()
    if loop is asyncio._get_running_loop():
        _wake(waiter)
    else:
        loop.call_soon_threadsafe(_wake, waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
