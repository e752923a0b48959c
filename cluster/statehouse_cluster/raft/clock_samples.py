"""Measures the followers' wall clocks, for the application. No Raft decision depends on them.

A response carries the follower's time, but may have waited for a disk or the network since. As in
NTP, the round trip bounds that error. A response names no request, but it echoes the ReadIndex
round, so the leader starts a round every second and remembers when.
"""

from collections import deque
from typing import Final, NamedTuple

from statehouse_cluster.interfaces import ClockOffset

_ROUND_INTERVAL_S: Final = 1.0
_ROUNDS_MAX: Final = 64


class ClockSample(NamedTuple):
    """A follower's wall clock, read between two times of the leader's monotonic clock."""

    clock_us: int
    requested_at: float
    received_at: float

    def offset(self, own_us: int, now: float) -> ClockOffset:
        """Compare it with the leader's wall clock, which is `own_us` at `now`."""
        ahead_s = (self.clock_us - own_us) / 1e6 + now
        return ClockOffset(ahead_s - self.received_at, ahead_s - self.requested_at)

    def improves_on(self, earlier: "ClockSample") -> bool:
        """Whether this sample is more precise than an earlier one, or contradicts it.

        A response that waited for 20 s on a slow link allows for a clock that is 20 s off. It must
        not replace a precise sample which it agrees with.
        """
        if self.received_at - self.requested_at <= earlier.received_at - earlier.requested_at:
            return True
        elapsed_s = (self.clock_us - earlier.clock_us) / 1e6
        elapsed_s_min = self.requested_at - earlier.received_at
        elapsed_s_max = self.received_at - earlier.requested_at
        return not elapsed_s_min <= elapsed_s <= elapsed_s_max


class TimedRounds:
    """When recent rounds of one leader's term began."""

    def __init__(self) -> None:
        self._starts: deque[tuple[int, float]] = deque(maxlen=_ROUNDS_MAX)
        """Round numbers and monotonic times, newest first."""

    def is_due(self, now: float) -> bool:
        return not self._starts or now >= self._starts[0][1] + _ROUND_INTERVAL_S

    def add(self, round_number: int, now: float) -> None:
        """Record a round that no message has carried before `now`."""
        self._starts.appendleft((round_number, now))

    def sample(self, round_number: int, clock_us: int, now: float) -> ClockSample | None:
        """Return the sample in a response, or None if its round is too old to tell its delay."""
        for number, started_at in self._starts:
            if number <= round_number:
                return ClockSample(clock_us, started_at, now)
        return None
