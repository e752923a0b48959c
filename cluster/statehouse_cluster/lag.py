"""Measures replication lag in time, because a number of entries means little at a low rate."""

import math


class LagTimer:
    """Decides whether a log index keeps up with an advancing target index. No I/O.

    It samples the target, and takes the next sample once the index has reached it. A member is
    lagging once it takes too long to reach a sample, and until it reaches a later one in time.

    Args:
        limit_s: How long reaching a sample may take.
        is_lagging: The result until the first sample is reached or overdue.
    """

    def __init__(self, limit_s: float, *, is_lagging: bool) -> None:
        self._limit_s = limit_s
        self._is_lagging = is_lagging
        self._sample = math.inf
        self._sampled_at: float | None = None

    def is_lagging(self, index: int, target: float, now: float) -> bool:
        """Record the current index and target, which is infinite while it is unknown."""
        if self._sampled_at is None:
            self._sampled_at = now
        if self._sample == math.inf:
            self._sample = target
        is_overdue = now - self._sampled_at > self._limit_s
        if index >= min(self._sample, target):
            self._is_lagging = is_overdue and index < target
            self._sample, self._sampled_at = target, now
        elif is_overdue:
            self._is_lagging = True
        return self._is_lagging
