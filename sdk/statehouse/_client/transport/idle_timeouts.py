"""Detects a stream whose node has stopped responding, although its connection is still up."""

import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from statehouse._client.transport.deadline import LATENESS_S

_OVERDUE_AFTER_S: Final = 3.0
"""A message is overdue this long after the interval that its node has announced."""
_STALL_GRACE_S: Final = 1.0
"""The time to receive a message that arrived while the client's own event loop was blocked."""
_CHECK_INTERVAL_S_MAX: Final = 8.0
"""The shortest timeout that a node's announcement leads to. Checking this often means that a check
never has to be moved forward."""


class IdleTimeouts(NamedTuple):
    """How long a stream's reader waits for a message, in seconds."""

    first_s: float
    later_s: float
    is_promised: bool = False
    """Whether a working node sends its messages well within these times."""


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
        self._limits = limits
        self._later_s = limits.later_s
        self._call_later = call_later
        self._cancel_call = cancel_call
        self._is_stopped = False
        self._has_had_grace = False
        self._deadline_s = time.monotonic() + limits.first_s
        delay_s = min(limits.first_s, limits.later_s, _CHECK_INTERVAL_S_MAX)
        self._timer = call_later(delay_s, self._check)

    @property
    def is_overdue(self) -> bool:
        """Whether it expired although a working node would have sent a message."""
        is_announced = self._later_s < self._limits.later_s
        return self.has_expired and (self._limits.is_promised or is_announced)

    def expect_every(self, interval_s: float) -> None:
        """Record that the node has announced a message at this interval."""
        self._later_s = min(self._limits.later_s, interval_s + _OVERDUE_AFTER_S)

    def pause(self) -> None:
        """Record that a message has arrived."""
        self._deadline_s = math.inf
        self._has_had_grace = False

    def resume(self) -> None:
        """Record that the next read begins."""
        self._deadline_s = time.monotonic() + self._later_s

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()

    def _check(self) -> None:
        remaining_s = self._deadline_s - time.monotonic()
        was_client_stalled = remaining_s < -LATENESS_S
        if was_client_stalled and not self._has_had_grace:
            self._has_had_grace = True
            remaining_s = _STALL_GRACE_S
        if remaining_s <= 0:
            self.has_expired = True
            self._cancel_call()
        elif not self._is_stopped:
            delay_s = min(remaining_s, self._later_s, _CHECK_INTERVAL_S_MAX)
            self._timer = self._call_later(delay_s, self._check)
