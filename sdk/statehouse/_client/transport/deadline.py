"""A deadline that does not blame the cluster for the client's own stalls. Performs no I/O.

Every wait of a call ends by its deadline. So if the call wakes up later than that, the client was
not running: its event loop was blocked, its process suspended, or it was collecting garbage. The
timeout then says nothing about the cluster, and the call gets more time to learn its outcome.
"""

from typing import Final

LATENESS_S: Final = 0.1
"""A wait that ends later than this reveals a stall. The tolerance doubles with each extension, so
that the calls of a client that always lags still end.
"""

EXTENSION_S_MAX: Final = 5.0
"""The time after a stall, unless the timeout is shorter. Enough to reconnect and find a leader."""


class Deadline:
    """The monotonic time at which an operation gives up."""

    _tolerance_s = LATENESS_S

    def __init__(self, started_s: float, timeout_s: float) -> None:
        self.at_s = started_s + timeout_s
        self.timeout_s = timeout_s

    def time_left_s(self, now_s: float) -> float:
        """Return the time left, after any extension. Always positive."""
        if now_s > self.at_s:
            self.extend_if_stalled(now_s)
        return max(self.at_s - now_s, 0.001)

    def extend_if_stalled(self, now_s: float, due_s: float | None = None) -> bool:
        """Extend the deadline if a wait that was due at `due_s`, or at the deadline, ended late."""
        if now_s <= (self.at_s if due_s is None else due_s) + self._tolerance_s:
            return False
        self._tolerance_s *= 2
        self.extend(now_s, min(self.timeout_s, EXTENSION_S_MAX))
        return True

    def extend(self, now_s: float, time_left_s: float) -> None:
        """Leave at least this much time."""
        self.at_s = max(self.at_s, now_s + time_left_s)
