"""Detects a stream whose node has stopped responding, although its connection is still up."""

import math
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol


class IdleTimeouts(NamedTuple):
    """How long a stream's reader waits for a message, in seconds."""

    first_s: float
    later_s: float


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None: ...


class IdleTimer:
    """Cancels a call if a read takes too long. The time between reads does not count.

    Reads only move the deadline, so a busy stream does not start a timer for each message.
    """

    def __init__(
        self,
        limits: IdleTimeouts,
        call_later: Callable[[float, Callable[[], None]], Timer],
        cancel_call: Callable[[], object],
    ) -> None:
        self.has_expired = False
        self._later_s = limits.later_s
        self._call_later = call_later
        self._cancel_call = cancel_call
        self._is_stopped = False
        self._deadline_s = time.monotonic() + limits.first_s
        self._timer = call_later(min(limits), self._check)

    def pause(self) -> None:
        """Record that a message has arrived."""
        self._deadline_s = math.inf

    def resume(self) -> None:
        """Record that the next read begins."""
        self._deadline_s = time.monotonic() + self._later_s

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()

    def _check(self) -> None:
        remaining_s = self._deadline_s - time.monotonic()
        if remaining_s <= 0:
            self.has_expired = True
            self._cancel_call()
        elif not self._is_stopped:
            self._timer = self._call_later(min(remaining_s, self._later_s), self._check)
