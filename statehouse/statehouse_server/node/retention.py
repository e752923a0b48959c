"""Trims history on the leader. reclaimer.py then frees the disk space.

The leader proposes steps, and core/apply/retention decides what each removes. Each pass (sweep)
scans all events. A pass starts when there are half as many new events as the last one kept,
after a day, or when a cursor no longer holds history back. While a member is low on disk space,
passes run every few seconds.

For an hour after the date has jumped ahead, no pass runs on the new date. A node that is started
once a month, for less than an hour, would so never trim. It therefore first catches up: before it
accepts a commit, it runs the pass that was due at the time of its last one. A host that is never
awake for an hour does the same whenever it wakes.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

from statehouse_server.core import limits
from statehouse_server.core.apply.retention.watermarks import Sweep
from statehouse_server.core.errors import RequestError
from statehouse_server.core.model import Submission
from statehouse_server.logs import Log
from statehouse_server.node.clock import ClusterClock
from statehouse_server.node.clock_jumps import Jump
from statehouse_server.node.worker import WorkerHost
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError

_log = Log("retention")

_TRIM: Final = Submission(0, 0, b"", trims=True)
_POLL_S: Final = 5.0
_CATCH_UP_S_MAX: Final = 3.0
"""How long a pass may delay the first commit after a jump. The next pass continues it."""
_STEP_INTERVAL_FACTOR: Final = 8
"""Under write load, the interval between steps is this multiple of the last step's duration.

A step delays commits twice, on the leader and on a follower: at most 25% of the time in total.
"""
_DAY_US: Final = 24 * 60 * 60 * 1_000_000
_LOW_SPACE_INTERVAL_US: Final = 15 * 1_000_000
"""A cluster with full disks has few new events, but more history becomes trimmable over time."""


def is_due(sweep: Sweep, trimmable_ts: int, now_us: int, *, is_low_on_space: bool = False) -> bool:
    """Whether to run a retention pass.

    Args:
        trimmable_ts: The last event that is old enough to trim.
        is_low_on_space: Whether a member is low on disk space.
    """
    if sweep.through:
        return True
    new_events = trimmable_ts - sweep.ended_through
    interval_us = _LOW_SPACE_INTERVAL_US if is_low_on_space else _DAY_US
    return new_events > sweep.kept // 2 or now_us - sweep.ended_at_us > interval_us


class RetentionWorker:
    """Background worker that proposes trimming steps."""

    def __init__(self, node: WorkerHost, store: StateStore, clock: ClusterClock) -> None:
        self._node = node
        self._store = store
        self._clock = clock
        self.trusts_date: Callable[[], bool] = lambda: True
        """Whether a pass may run on today's date, provided that the clock has no fault."""
        self.has_released_history: Callable[[], bool] = lambda: False
        """Whether a cursor that held history back from the last pass no longer does."""
        self._catch_up_until_s: float | None = None
        """None until this node has first become the leader."""
        self._before_sleep_us: int | None = None
        """Identifies the last wake after which this node began to catch up."""
        self._logged_jump: Jump | None = None
        self._wakeup = asyncio.Event()
        self._last_pass_us: int | None = None
        """See `_note_last_pass`. None without rules."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            self._note_last_pass()
            self._log_jump()
            if self._must_trim():
                await self._step()
                continue
            self._wakeup.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._wakeup.wait()

    def start_if_due(self) -> bool:
        """Start a pass now instead of at the next poll. Return whether one is due or running."""
        if must_trim := self._must_trim():
            self._wakeup.set()
        return must_trim

    def start_leading(self) -> None:
        """Begin to catch up, if this node leads for the first time and the date has jumped."""
        if self._catch_up_until_s is not None:
            return
        self._catch_up_until_s = 0.0
        if self._clock.distrusted_jump():
            self._begin_catch_up()

    def _begin_catch_up(self) -> None:
        self._catch_up_until_s = time.monotonic() + _CATCH_UP_S_MAX
        self._wakeup.set()

    def _catch_up_after_wake(self) -> None:
        before_sleep_us = self._clock.before_sleep_us()
        if before_sleep_us not in (None, self._before_sleep_us) and self.trusts_date():
            self._before_sleep_us = before_sleep_us
            self._begin_catch_up()

    def is_catching_up(self) -> bool:
        """Whether commits must wait, because their date would end the pass that catches up."""
        self._catch_up_after_wake()
        if self._catch_up_until_s and not self._must_trim_before_jump():
            self._catch_up_until_s = 0.0
        return bool(self._catch_up_until_s)

    def pass_age_s(self) -> float | None:
        """Return the time since a pass last finished. None without rules, and on a follower."""
        if self._last_pass_us is None or not self._store.head.rules or not self._node.is_leader():
            return None
        # Retention is not behind because of a jump for which it deliberately waits.
        return max(0, self._clock.trusted_us() - self._last_pass_us) / 1e6

    def _note_last_pass(self) -> None:
        """Remember when the last pass ended, also on a follower, which may become the leader.

        A change of a rule clears the stored time, so the one that is remembered stays. If there is
        none, the wait for a pass begins now.
        """
        if not self._store.head.rules:
            self._last_pass_us = None
            return
        if not self._store.has_corrupt_file:
            # A damaged node keeps serving what it can, and a metric must not stop it.
            with contextlib.suppress(CorruptBlockError), self._store.view() as view:
                self._last_pass_us = view.sweep.ended_at_us or self._last_pass_us
        if self._last_pass_us is None:
            self._last_pass_us = self._clock.now_us()

    def _log_jump(self) -> None:
        # Reading the clock also lets a follower notice a jump, which matters if it becomes leader.
        jump = self._clock.distrusted_jump()
        if jump is not None and jump != self._logged_jump and self._node.is_leader():
            self._logged_jump = jump
            _log.warning("The date has jumped ahead", detail=self._clock.jump_problem(jump))

    def _must_trim(self) -> bool:
        if self._clock.distrusted_jump():
            return self.is_catching_up()
        return self.trusts_date() and self._is_pass_due(self._clock.now_us())

    def _must_trim_before_jump(self) -> bool:
        as_of_us = self._clock.catch_up_us(self._store.head.committed_at_us)
        if as_of_us is None or not self._clock.distrusted_jump():
            return False
        has_time = time.monotonic() < (self._catch_up_until_s or 0.0)
        return has_time and self._is_pass_due(as_of_us)

    def _is_pass_due(self, now_us: int) -> bool:
        head = self._store.head
        if self._store.has_corrupt_file:
            return False
        if not head.rules or head.erasures or not self._node.is_leader():
            return False
        with self._store.view() as view:
            # A pass stops before the commits of the last timestamp, whose results are kept for
            # retries. If they counted as new events, a small store's passes would never end.
            trimmable_us = min(now_us - limits.DEDUP_WINDOW_US, head.committed_at_us - 1)
            last_trimmable_ts = view.resolve_time(trimmable_us)
            due = is_due(
                view.sweep, last_trimmable_ts, now_us, is_low_on_space=self._node.is_low_on_space()
            )
        # A clock that is or was ahead would trim history that must still be kept.
        return (due or self.has_released_history()) and not self._clock.wrong_clock_problem()

    async def _step(self) -> None:
        loop, previous_ts = asyncio.get_running_loop(), self._store.head.commit_ts
        started_s = loop.time()
        try:
            await self._node.commit(_TRIM)
        except RequestError:
            await asyncio.sleep(_POLL_S)
            return
        with self._store.view() as view:
            if not view.sweep.through:
                _log.debug("Retention finished a pass", through=view.sweep.ended_through)
        if self._store.head.commit_ts > previous_ts:
            next_s = started_s + _STEP_INTERVAL_FACTOR * self._store.trimming_s
            await asyncio.sleep(next_s - loop.time())
