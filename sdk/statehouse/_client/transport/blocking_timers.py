"""The timers of a synchronous client, which share one thread.

Nearly every timer is cancelled within milliseconds, when its stream ends. So neither starting nor
cancelling one wakes the thread, unless it would otherwise sleep too long. Callers hold no lock that
a signal handler could leak; see signal_safety.py.
"""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from statehouse._client.transport import signal_safety


@dataclass(eq=False, slots=True)
class _Timer:
    due_s: float
    callback: Callable[[], None]
    pending: set["_Timer"]

    def cancel(self) -> None:
        self.pending.discard(self)


class Timers:
    """Runs callbacks that do not block. Its thread ends when it wakes up and finds no timer."""

    def __init__(self) -> None:
        self._pending: set[_Timer] = set()
        self._running = threading.Lock()
        """Held by the thread. If two callers each start one, the second ends at once."""
        self._wakeup = signal_safety.Flag()
        self._wake_at_s = math.inf
        """When the thread will look at the timers again. Infinity unless it is asleep."""

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> _Timer:
        """Schedule a callback, from any thread."""
        timer = _Timer(time.monotonic() + delay_s, callback, self._pending)
        self._pending.add(timer)
        if timer.due_s < self._wake_at_s:
            self._wakeup.set()
            if not self._running.locked():
                signal_safety.start_thread(self._run, "statehouse-timer")
        return timer

    def cancel_all(self) -> None:
        """Cancel every timer, and let the thread end now."""
        self._pending.clear()
        self._wakeup.set()

    def _run(self) -> None:
        # The lock is released before each check, so a caller that found it held is not missed.
        while self._pending and self._running.acquire(blocking=False):
            try:
                self._call_due()
                self._sleep_until_due()
            finally:
                self._running.release()

    def _call_due(self) -> None:
        now_s = time.monotonic()
        for timer in self._pending.copy():
            if timer.due_s <= now_s:
                timer.cancel()
                timer.callback()

    def _sleep_until_due(self) -> None:
        # The flag comes first, so that a timer that is missing from the copy can set it.
        self._wakeup = signal_safety.Flag()
        self._wake_at_s = min((timer.due_s for timer in self._pending.copy()), default=-math.inf)
        self._wakeup.wait(self._wake_at_s - time.monotonic())
        self._wake_at_s = math.inf
