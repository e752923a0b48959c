"""Decides whether the purge of some erasures may wait.

A purge rewrites every file that overlaps the erased keys, which can be the whole store for a chat
of one line. An integration's erasing delete waits for no disk, so it marks its commit, and the
purges of all such commits within `DEFERRAL_S` become one. Any other erasure takes them with it.

No state is stored. A node defers nothing that was committed before it started, so a restart only
brings the purge forward.
"""

import math
import time
from typing import Final

from statehouse_server.storage.state_store import StateStore

DEFERRAL_S: Final = 600.0
_MARKER: Final = "statehouse.defer_purge"
"""An entry of `extra`; the client's `markers.DEFER_PURGE`."""


class Deferral:
    """Tracks when the purge of the completed erasures must begin."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._started_us = store.now_us()
        self._after = self._examined_through = 0
        self._due_s = math.inf
        """The monotonic deadline of the erasures after `_after`, up to `_examined_through`."""

    def must_examine(self, after: int) -> bool:
        """Whether `examine` has work. `after` is the last erasure that needs no purge any more."""
        if after != self._after:
            self._after, self._examined_through, self._due_s = after, after, math.inf
        return self._store.head.erased[0] > self._examined_through and not self.is_over()

    def examine(self) -> None:
        """Read the commits of the new erasures, until one cannot wait. Blocks."""
        with self._store.view() as view:
            for erasure in view.erasures(self._examined_through):
                event = view.event(erasure.commit_ts)
                is_marked = event is not None and _MARKER in dict(event.metadata.extra)
                delay_s = self._delay_s(erasure.committed_at_us) if is_marked else 0
                self._due_s = min(self._due_s, time.monotonic() + delay_s)
                self._examined_through = erasure.commit_ts
                if not delay_s:
                    return

    def is_over(self) -> bool:
        return time.monotonic() >= self._due_s

    def _delay_s(self, committed_at_us: int) -> float:
        if committed_at_us < self._started_us:
            return 0
        # A member that catches up late has less time. A wrong clock never gives it more.
        age_s = max((self._store.now_us() - committed_at_us) / 1e6, 0)
        return max(DEFERRAL_S - age_s, 0)
