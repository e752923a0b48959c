"""Shares the event loop fairly between long reads and all other calls.

Long reads take turns: one runs for about a millisecond, then yields to every other call. While
commits are in flight, a read that has already run for 0.2 s is throttled to a tenth of the time,
so that reading the whole history has little effect on writers.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from statehouse_server.rpc.backpressure.response_budget import Outbox

TURN_S: Final = 0.002
"""How long a read works before others get the loop."""
_SHARE_S: Final = 0.05
"""How long a read runs, over several turns, before it goes to the back of the queue. Shorter
reads thus finish one after another, rather than all finishing late."""
EQUAL_S: Final = 0.2
"""CPU time after which a read is throttled."""
REST_FACTOR: Final = 9.0
REST_S_MAX: Final = 1.0
QUIET_S: Final = 0.5
"""How long a client may wait without a message; it gives up after 5 s."""
_COMMITS_SHARE: Final = 0.5
_COMMIT_WAIT_S: Final = 0.001
_OWED_S_MAX: Final = 0.01


class Pacer:
    """Schedules all long reads of a node. `is_busy` returns whether commits are in flight."""

    def __init__(
        self,
        is_busy: Callable[[], bool],
        outbox: Outbox,
        *,
        now_s: Callable[[], float] = time.monotonic,
        processor_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self.now_s = now_s
        self.processor_s = processor_s
        self.is_busy = is_busy
        self._outbox = outbox
        self.room = outbox.room
        self._is_working = False
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._rest_until_s = 0.0
        self._owed_s = 0.0

    def start(self, *, rests: bool = False) -> LongRead:
        """Start a read, throttled from the outset if `rests`. Call `resume` before using it."""
        return LongRead(self, EQUAL_S if rests else 0.0)

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Count encoded messages that wait to be sent."""
        self._outbox.unsent_bytes += size_bytes
        try:
            yield
        finally:
            self._outbox.unsent_bytes -= size_bytes

    def number(self) -> int:
        """The next position in the queue."""
        return next(self._numbers)

    async def take(self, number: int) -> bool:
        """Wait for a turn up to QUIET_S; returns whether it came. `give` ends it."""
        if self._is_working:
            future = asyncio.get_running_loop().create_future()
            # A read that waits again keeps its position, so the second number breaks ties.
            heapq.heappush(self._waiting, (number, self.number(), future))
            try:
                await asyncio.wait((future,), timeout=QUIET_S)
            except asyncio.CancelledError:
                if not future.cancel():
                    self.give()
                raise
            if future.cancel():
                return False
        self._is_working = True
        try:
            await asyncio.sleep(0)
            await self._let_commits_end()
            await self.room()
        except BaseException:
            self.give()
            raise
        return True

    async def _let_commits_end(self) -> None:
        """While commits are in flight, wait up to half as long as reads have just run."""
        while self.is_busy() and self._owed_s > 0:
            began_s = self.now_s()
            await asyncio.sleep(_COMMIT_WAIT_S)
            self._owed_s -= self.now_s() - began_s

    def worked(self, worked_s: float) -> None:
        """Count the CPU time of a turn."""
        self._owed_s = min(self._owed_s + worked_s * _COMMITS_SHARE, _OWED_S_MAX)

    def give(self) -> None:
        """Passes the turn to the read that waits longest."""
        while self._waiting:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                future.set_result(None)
                return
        self._is_working = False

    def rest_until_s(self, worked_s: float) -> float:
        """When a throttled read that just ran for `worked_s` may resume. Pauses add up."""
        now_s = self.now_s()
        if not self.is_busy():
            return now_s
        rest_until_s = max(now_s, self._rest_until_s) + worked_s * REST_FACTOR
        self._rest_until_s = min(rest_until_s, now_s + REST_S_MAX)
        return self._rest_until_s


class LongRead:
    """One read's turns: works only between `resume` and `pause`."""

    def __init__(self, pacer: Pacer, worked_s: float) -> None:
        self._pacer = pacer
        self._number = pacer.number()
        self._began_s: float | None = None
        self._worked_s = worked_s
        self._share_s = 0.0
        self._rest_until_s = 0.0
        self.pause_at_s = 0.0
        """On the clock `pacer.now_s`; pause soon after it."""

    async def resume(self) -> bool:
        """Wait for the next turn.

        Returns False if it has not come within QUIET_S: send the client a message and call again.
        """
        rest_s = self._rest_until_s - self._pacer.now_s()
        if rest_s > 0:
            await asyncio.sleep(min(rest_s, QUIET_S))
            if rest_s > QUIET_S:
                return False
        if not await self._pacer.take(self._number):
            return False
        self._began_s = self._pacer.processor_s()
        self.pause_at_s = self._pacer.now_s() + TURN_S
        return True

    def has_time(self) -> bool:
        """Whether the turn may go on."""
        return self._pacer.now_s() < self.pause_at_s

    def pause(self) -> None:
        """End the turn, if it has one; call it before every await and every yield."""
        if self._began_s is None:
            return
        worked_s = self._pacer.processor_s() - self._began_s
        self._began_s = None
        self._worked_s += worked_s
        self._pacer.worked(worked_s)
        if self._worked_s > EQUAL_S:
            self._rest_until_s = self._pacer.rest_until_s(worked_s)
        self._share_s += worked_s
        if self._share_s > _SHARE_S:
            self._share_s, self._number = 0.0, self._pacer.number()
        self._pacer.give()
