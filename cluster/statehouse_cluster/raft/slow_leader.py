"""Detects a leader whose disk slows down the cluster. No I/O, and no effect on safety.

A leader sends entries and then syncs them, in parallel with its followers. If a quorum of followers
acknowledges them long before the leader's own sync returns, commits would be faster under one of
those followers. Both are timed on the leader's clock and for the same entries, so disks that are
equally slow never qualify, and followers need not report anything.
"""

import math
from typing import Final

from statehouse_cluster.settings import Timing

_SLOWDOWN_MIN: Final = 4
"""The leader's sync must take this many times as long as a follower's, with its round trip."""
_SLOW_WRITES_MIN: Final = 5
_BACKOFF_DOUBLINGS_MAX: Final = 6


class SlowLeaderDetector:
    """Compares each sync of a leader with the acknowledgements that arrive during it."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._index = 0
        self._started_at = 0.0
        self._acked_after_s: dict[str, float] = {}
        self._transfers = 0
        self.reset()

    def reset(self) -> None:
        """Forget the slow writes so far."""
        self._slow_since = math.inf
        self._slow_writes = 0
        self._successors: list[str] = []

    def sync_started(self, last_index: int, now: float) -> None:
        self._index, self._started_at = last_index, now
        self._acked_after_s.clear()

    def acknowledged(self, voter: str, index: int, now: float) -> None:
        if index >= self._index:
            self._acked_after_s.setdefault(voter, now - self._started_at)

    def sync_finished(self, quorum: int, now: float) -> bool:
        """Record the end of the sync, and return whether it was slow in absolute terms."""
        duration_s, acks = now - self._started_at, self._acked_after_s
        is_slow = duration_s >= self._timing.slow_sync_s
        faster_voters = [
            name for name in acks if is_slow and acks[name] * _SLOWDOWN_MIN < duration_s
        ]
        if len(faster_voters) >= quorum:
            self._slow_since = min(self._slow_since, self._started_at)
            self._slow_writes += 1
            # Doubling prevents flapping if every leader becomes slow, as under CPU load.
            wait_s = self._timing.slow_leader_s * 2 ** min(self._transfers, _BACKOFF_DOUBLINGS_MAX)
            if self._slow_writes >= _SLOW_WRITES_MIN and now - self._slow_since >= wait_s:
                self._successors = faster_voters
        elif self._slow_writes:
            self.reset()
        return is_slow

    def take_successors(self) -> list[str]:
        """Return the voters that should lead instead, fastest first. Usually there are none."""
        successors = self._successors
        if successors:
            self._transfers += 1
            self.reset()
        return successors
