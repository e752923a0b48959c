"""Decides whether a resumed stream is getting anywhere. Performs no I/O.

Each attempt of a long read is short, because an open stream keeps the files of erased values on the
node's disk. But some work cannot be resumed in its middle, such as the search of one large commit.
The node then sends only keepalives, and the next attempt would begin the same work again. So an
attempt that follows such a *stall* gets more time, and after a few stalls the call fails.
"""

from collections.abc import Iterable
from typing import Any, Final, Protocol

from statehouse.errors import DeadlineExceededError, StatehouseError

TIME_FACTORS: Final = (1, 4, 16)
"""How long an attempt may last after 0, 1 and 2 stalls. An attempt that is too short is wasted, so
they grow quickly."""


class StreamPosition(Protocol):
    """Tracks how far a stream has been read, so that it can be resumed."""

    def next_request(self) -> Any | None:
        """Return the request for the remaining items, or None if there are none."""

    def new_items(self, response: Any) -> Iterable[Any] | None:
        """Return a message's undelivered items, and advance past them."""

    def resume_point(self) -> int | bytes:
        """Return a value that changes whenever the next request has less left to do."""

    def describe(self) -> str:
        """Return what is being read, for an error: "the replay of 'ticket-7'"."""


class Stalls:
    """Counts the consecutive attempts that a node answered without advancing the position."""

    def __init__(self, position: StreamPosition, timeout_s: float, now_s: float) -> None:
        self._position = position
        self._timeout_s = timeout_s
        self._resume_point = position.resume_point()
        self._advanced_s = now_s
        self._count = 0

    @property
    def time_factor(self) -> int:
        """How many times as long as usual the next attempt may last."""
        return TIME_FACTORS[min(self._count, len(TIME_FACTORS) - 1)]

    def record_attempt(self, error: StatehouseError, now_s: float) -> None:
        """Record an attempt that a node answered, and that then ended with a retryable error.

        Raises:
            DeadlineExceededError: The call should give up.
        """
        resume_point = self._position.resume_point()
        if resume_point != self._resume_point:
            self._resume_point, self._advanced_s, self._count = resume_point, now_s, 0
            return
        self._count += 1
        stalled_s = now_s - self._advanced_s
        # Attempts that break quickly, as in an election, get the client's timeout like any call.
        if self._count >= len(TIME_FACTORS) and stalled_s >= self._timeout_s:
            reason = "" if isinstance(error, DeadlineExceededError) else f" (last: {error})"
            raise DeadlineExceededError(
                f"{self._position.describe()} made no progress in {stalled_s:.1f} s and"
                f" {self._count} attempts, although a node responded{reason}. The results so far"
                " are incomplete, and nothing was written. Try again later, or ask for less"
            ) from None
