"""Measures replication lag in time, because a number of entries means little at a low rate."""

import math


class LagTimer:
    """Decides whether a log index keeps up with an advancing target index. No I/O.

    It samples the target (`goal`), and takes the next sample once the position has reached it. A
    member is lagging from when it misses a sample's deadline until it meets a later one's.

    Args:
        limit_s: How long reaching a sample may take.
        is_lagging: The result until the first sample is reached or overdue.
    """

    def __init__(self, limit_s: float, *, is_lagging: bool) -> None:
        self._limit_s = limit_s
        self._is_lagging = is_lagging
        self._sample = math.inf
        self._sampled_at: float | None = None

    def is_lagging(self, position: int, goal: float, now: float) -> bool:
        """Record the current position and goal, which is infinite while it is unknown."""
        if self._sampled_at is None:
            self._sampled_at = now
        if self._sample == math.inf:
            self._sample = goal
        is_overdue = now - self._sampled_at > self._limit_s
        if position >= min(self._sample, goal):
            self._is_lagging = is_overdue and position < goal
            self._sample, self._sampled_at = goal, now
        elif is_overdue:
            self._is_lagging = True
        return self._is_lagging
