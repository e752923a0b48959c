"""Shares the event loop fairly between long reads and all other calls.

Long reads are time-sliced: one runs for a turn of about 2 ms, then yields to every other call.
While commits are in flight, a read that has already run for 0.2 s is throttled to a tenth of the
time, so that reading the whole history has little effect on writers. What reads leave of that tenth
is saved, up to 3 s, so an occasional long one does not wait. Users take turns in round-robin
order, and share that tenth equally, so a user gains nothing by starting more reads.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from statehouse_server.rpc.backpressure.response_budget import Account, ResponseBudget

TURN_S: Final = 0.002
"""The length of a turn: how long a read runs before it yields to other calls."""
_SHORT_TURN_SHARE: Final = 0.25
"""The length of a throttled read's turn beside writers. A commit waits for several turns, before it
is in flight and after."""
_WRITERS_REMEMBERED_S: Final = 1.0
_QUANTUM_S: Final = 0.05
"""How long a read runs, over several turns, before it goes to the back of the queue. Shorter
reads thus finish one after another, rather than all finishing late."""
THROTTLE_AFTER_S: Final = 0.2
"""CPU time after which a read is throttled, by default."""
THROTTLE_FACTOR: Final = 9.0
THROTTLE_S_MAX: Final = 1.0
_SAVED_S_MAX: Final = 3.0
"""Enough CPU time for a first search, such as a new leader's, to index about 20,000 texts."""
KEEPALIVE_INTERVAL_S: Final = 0.5
"""The longest interval between messages to a client, which times out after 5 s."""
_COMMIT_CREDIT_RATIO: Final = 0.5
"""For each second of CPU time that reads use, they pause this long for commits in flight."""
_COMMIT_WAIT_S: Final = 0.001
_COMMIT_CREDIT_S_MAX: Final = 0.01
"""The longest such pause that can accumulate."""
_UNSCHEDULED_S_MAX: Final = 0.01
"""How long short reads may run without a turn, in one iteration of the event loop."""

_Result = TypeVar("_Result")


class Pacer:
    """Schedules all long reads of a node. `is_busy` returns whether commits are in flight."""

    def __init__(
        self,
        is_busy: Callable[[], bool],
        response_budget: ResponseBudget,
        *,
        now_s: Callable[[], float] = time.monotonic,
        cpu_time_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self.now_s = now_s
        self.cpu_time_s = cpu_time_s
        self.is_busy = is_busy
        self._response_budget = response_budget
        self.wait_for_capacity = response_budget.wait_for_capacity
        self.wait_for_share = response_budget.wait_for_share
        self._is_locked = False
        self._queues: dict[Account, list[tuple[int, int, asyncio.Future[None]]]] = {}
        """A heap of waiting reads for each user. The first user is served next."""
        self._positions = itertools.count()
        self._throttle_until_s = -math.inf
        self._paused_until_s: dict[Account, float] = {}
        """When the pauses of each throttled user end."""
        self._saved_s = 0.0
        """The CPU time that throttled reads were entitled to, and have not used."""
        self._commit_credit_s = 0.0
        self._unscheduled_s = 0.0

    def start(self, *, throttle_after_s: float = THROTTLE_AFTER_S) -> LongRead:
        """Start a read that is throttled after this much CPU time. Call `resume` before its use."""
        return LongRead(self, throttle_after_s)

    async def run_short(self, read: Callable[[], _Result]) -> _Result | None:
        """Run a read that cannot pause. Returns None if it has waited too long for a turn.

        It runs immediately, unless other short reads are already delaying the event loop.
        """
        if self._unscheduled_s < _UNSCHEDULED_S_MAX:
            if not self._unscheduled_s:
                asyncio.get_running_loop().call_soon(self._reset_unscheduled)
            started_s = self.now_s()
            try:
                return read()
            finally:
                self._unscheduled_s += self.now_s() - started_s
        long_read = self.start()
        if not await long_read.resume():
            return None
        try:
            return read()
        finally:
            long_read.pause()

    def _reset_unscheduled(self) -> None:
        self._unscheduled_s = 0.0

    @contextmanager
    def track_unsent(self, size_bytes: int) -> Iterator[None]:
        """Count encoded messages that wait to be sent."""
        account = self._response_budget.account()
        self._response_budget.hold(account, size_bytes)
        try:
            yield
        finally:
            self._response_budget.hold(account, -size_bytes)

    def position(self) -> int:
        """The next position in the queue."""
        return next(self._positions)

    async def acquire(self, position: int) -> bool:
        """Wait for a turn, which `release` ends. Returns False if a keepalive is due first."""
        if self._response_budget.is_share_full():
            await self.wait_for_share()
            return False
        if self._is_locked:
            future = asyncio.get_running_loop().create_future()
            queue = self._queues.setdefault(self._response_budget.account(), [])
            # A read that waits again keeps its position, so the second number breaks ties.
            heapq.heappush(queue, (position, self.position(), future))
            try:
                await asyncio.wait((future,), timeout=KEEPALIVE_INTERVAL_S)
            except asyncio.CancelledError:
                if not future.cancel():
                    self.release()
                raise
            if future.cancel():
                return False
        self._is_locked = True
        try:
            await asyncio.sleep(0)
            await self._yield_to_commits()
            await self._response_budget.wait_for_node()
        except BaseException:
            self.release()
            raise
        if not self._response_budget.is_share_full():
            return True
        # This user has used up its share of the response budget, so let other users read.
        self.release()
        await self.wait_for_share()
        return False

    async def _yield_to_commits(self) -> None:
        """While commits are in flight, wait up to half as long as reads have just run."""
        while self.is_busy() and self._commit_credit_s > 0:
            started_s = self.now_s()
            await asyncio.sleep(_COMMIT_WAIT_S)
            self._commit_credit_s -= self.now_s() - started_s

    def record_turn(self, cpu_used_s: float) -> None:
        """Count the CPU time of a turn."""
        self._commit_credit_s = min(
            self._commit_credit_s + cpu_used_s * _COMMIT_CREDIT_RATIO, _COMMIT_CREDIT_S_MAX
        )

    def release(self) -> None:
        """Pass the turn to the first read of the next user."""
        while self._queues:
            account = next(iter(self._queues))
            queue = self._queues.pop(account)
            _, _, future = heapq.heappop(queue)
            if queue:
                self._queues[account] = queue
            if not future.done():
                future.set_result(None)
                return
        self._is_locked = False

    def has_writers(self) -> bool:
        """Whether a read was throttled lately, so that another commit is likely."""
        return self.now_s() < self._throttle_until_s + _WRITERS_REMEMBERED_S

    def throttle_until_s(self, cpu_used_s: float) -> float:
        """When a throttled read that just ran for `cpu_used_s` may resume.

        A user's pauses accumulate. They also leave time for the turns of other throttled users.
        """
        now_s = self.now_s()
        if not self.is_busy() or self._spend_saved(cpu_used_s, now_s):
            return now_s
        account = self._response_budget.account()
        paused = {user: end_s for user, end_s in self._paused_until_s.items() if end_s > now_s}
        start_s = paused.setdefault(account, now_s)
        pause_s = cpu_used_s * ((THROTTLE_FACTOR + 1) * len(paused) - 1)
        paused[account] = until_s = min(start_s + pause_s, now_s + THROTTLE_S_MAX)
        self._paused_until_s = paused
        self._throttle_until_s = max(self._throttle_until_s, until_s)
        return until_s

    def _spend_saved(self, cpu_used_s: float, now_s: float) -> bool:
        """Pay for a turn with saved time, if there is enough."""
        idle_s = max(now_s - cpu_used_s - self._throttle_until_s, 0.0)
        self._throttle_until_s = max(self._throttle_until_s, now_s)
        self._saved_s = min(self._saved_s + idle_s / (THROTTLE_FACTOR + 1), _SAVED_S_MAX)
        if self._saved_s <= cpu_used_s:
            return False
        self._saved_s -= cpu_used_s
        return True


class LongRead:
    """The scheduling state of one read, which may run only between `resume` and `pause`."""

    def __init__(self, pacer: Pacer, throttle_after_s: float) -> None:
        self._pacer = pacer
        self._position = pacer.position()
        self._started_s: float | None = None
        self._throttle_after_s = throttle_after_s
        self._cpu_used_s = 0.0
        self._quantum_used_s = 0.0
        self._throttle_until_s = 0.0
        self.pause_at_s = 0.0
        """The deadline of the current turn, on the clock `pacer.now_s`."""

    async def resume(self) -> bool:
        """Wait for the next turn.

        Returns False after KEEPALIVE_INTERVAL_S without one: send a keepalive and call again.
        """
        delay_s = self._throttle_until_s - self._pacer.now_s()
        if delay_s > 0:
            await asyncio.sleep(min(delay_s, KEEPALIVE_INTERVAL_S))
            if delay_s > KEEPALIVE_INTERVAL_S:
                return False
        if not await self._pacer.acquire(self._position):
            return False
        self._started_s = self._pacer.cpu_time_s()
        is_short = self._is_throttled and self._pacer.has_writers()
        self.pause_at_s = self._pacer.now_s() + TURN_S * (_SHORT_TURN_SHARE if is_short else 1)
        return True

    @property
    def _is_throttled(self) -> bool:
        return self._cpu_used_s > self._throttle_after_s

    def has_time(self) -> bool:
        """Whether the current turn has time left."""
        return self._pacer.now_s() < self.pause_at_s

    def pause(self) -> None:
        """End the current turn, if any. Call this before every await and every yield."""
        if self._started_s is None:
            return
        cpu_used_s = self._pacer.cpu_time_s() - self._started_s
        self._started_s = None
        self._cpu_used_s += cpu_used_s
        self._pacer.record_turn(cpu_used_s)
        if self._is_throttled:
            self._throttle_until_s = self._pacer.throttle_until_s(cpu_used_s)
        self._quantum_used_s += cpu_used_s
        if self._quantum_used_s > _QUANTUM_S:
            self._quantum_used_s, self._position = 0.0, self._pacer.position()
        self._pacer.release()
