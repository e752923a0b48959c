"""Shares the event loop between requests and long background work.

Such work runs on the loop in short turns, because a thread would hold the GIL for longer.
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

from statehouse_server.storage.state_store import StateStore

_TURN_S: Final = 0.002
_PAUSE_S_MAX: Final = 1.0
_BUSY_PAUSE_FACTOR: Final = 9.0
"""While the node is in use, the work gets a tenth of the time."""
_IDLE_PAUSE_FACTOR: Final = 0.5
_BUSY_S: Final = 1.0
"""A node counts as in use for this long after it has applied a commit."""


class BackgroundPace:
    """Decides when one background job pauses, and for how long."""

    def __init__(self, store: StateStore, has_clients: Callable[[], bool]) -> None:
        self._store = store
        self._has_clients = has_clients
        self._commit_ts = store.head.commit_ts
        self._busy_until_s = -math.inf
        self._turn_started_s = time.monotonic()

    def due_pause_s(self) -> float:
        """Return how long to pause now; 0 until this turn is used up."""
        now_s = time.monotonic()
        used_s = now_s - self._turn_started_s
        if used_s < _TURN_S:
            return 0.0
        # A follower has no clients, but the leader's commits wait for it.
        if self._store.head.commit_ts != self._commit_ts:
            self._commit_ts, self._busy_until_s = self._store.head.commit_ts, now_s + _BUSY_S
        is_busy = now_s < self._busy_until_s or self._has_clients()
        return min(used_s * (_BUSY_PAUSE_FACTOR if is_busy else _IDLE_PAUSE_FACTOR), _PAUSE_S_MAX)

    async def pause(self, seconds: float) -> None:
        """Sleep, and begin the next turn."""
        await asyncio.sleep(seconds)
        self._turn_started_s = time.monotonic()
