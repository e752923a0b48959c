"""Orders and paces expirations, so that a backlog delays no other user's calls or values."""

import asyncio
from collections import Counter, deque
from itertools import islice, takewhile
from typing import Final

from statehouse_server.core import limits
from statehouse_server.core.model import Expiration
from statehouse_server.storage.mvcc.timers import StoredTimers

_PRIORITY_VALUES_MAX: Final = 64
"""How many of a user's newly due values may overtake the backlog in each round."""
_BATCH_MIN: Final = 32
_IDLE_BATCH: Final = 128
_VALUES_PER_S_MIN: Final = 2_000
"""The rate at which a backlog drains while clients are active."""
_WRITE_RATE_FACTOR: Final = 1.25
_WRITE_RATE_WINDOW_S: Final = 0.5
_RESTART_INTERVAL_US: Final = 500_000
"""How often the search for the oldest values restarts from the beginning."""
_SCAN_ROWS_MAX: Final = 2048
"""Per batch. Nothing expires during a scan, and its counts take effect only at its end."""
_ROWS_PER_PAUSE: Final = 128
_SCAN_PAUSE_S: Final = 0.001
"""Merely yielding to the event loop would still keep the GIL from the Raft thread."""


class ExpiryPace:
    """The size of batches and the pauses between them. No I/O.

    Clients' calls wait behind each batch. While there are any, a backlog therefore drains at a
    modest rate, though faster than values with a TTL are written, and in the smallest batches that
    reach this rate.
    """

    def __init__(self, ttl_writes: int, now_s: float) -> None:
        self._window = ttl_writes, now_s
        self._values_per_s: float = _VALUES_PER_S_MIN
        self._round_s = 0.0

    def record_round(self, round_s: float, ttl_writes: int, now_s: float) -> None:
        """Record the time from when a batch was due to its commit, and the total of TTL writes."""
        self._round_s = round_s
        earlier_writes, started_s = self._window
        if now_s >= started_s + _WRITE_RATE_WINDOW_S:
            writes_per_s = (ttl_writes - earlier_writes) / (now_s - started_s)
            self._values_per_s = max(_VALUES_PER_S_MIN, _WRITE_RATE_FACTOR * writes_per_s)
            self._window = ttl_writes, now_s

    def batch_size(self, *, has_clients: bool) -> int:
        needed = int(self._round_s * self._values_per_s)
        return min(max(needed, _BATCH_MIN if has_clients else _IDLE_BATCH), limits.EXPIRATIONS_MAX)

    def pause_s(self, count: int, *, has_clients: bool) -> float:
        """Return how long to wait after the last batch, which had `count` values."""
        return max(count / self._values_per_s - self._round_s, 0.0) if has_clients else 0.0


class ExpiryBacklog:
    """Counts each user's values that are due but not yet deleted.

    Each value is examined once, when it becomes due, and a few per user overtake the backlog. All
    others expire oldest first, including any that the scan missed because their commit was slow.
    The `number` of an `Expiration` is its expiry time in microseconds.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """By user. Reduced once all the values that one scan found have been deleted."""
        self._scans: deque[tuple[Expiration, Counter[str]]] = deque()
        """The last value of each scan, and how many of its values joined the backlog."""
        self._last_scanned: Expiration | None = None
        self._resume_after: Expiration | None = None
        self._restarted_us = 0

    async def next_batch(self, timers: StoredTimers, now_us: int, count: int) -> list[Expiration]:
        """Return the values to expire next: the `count` oldest, and any that overtake them."""
        oldest = self._oldest(timers, now_us, count)
        self._drop_scans_before(oldest[0] if oldest else None)
        if len(oldest) < count:
            return oldest
        batch = dict.fromkeys(await self._scan(timers, now_us) + oldest)
        return list(batch)[: limits.EXPIRATIONS_MAX]

    def _oldest(self, timers: StoredTimers, now_us: int, count: int) -> list[Expiration]:
        """Return up to `count` due values.

        Seeking past the rows of deleted values takes milliseconds, so this usually resumes at the
        previous batch. A restart finds values whose commit was slower than their TTL.
        """
        if abs(now_us - self._restarted_us) >= _RESTART_INTERVAL_US:
            self._resume_after, self._restarted_us = None, now_us
        values = (value for value, _ in timers.expiries_with_users(self._resume_after))
        oldest = list(islice(takewhile(lambda value: value.number <= now_us, values), count))
        self._resume_after = Expiration(b"", oldest[0].number) if oldest else None
        return oldest

    async def _scan(self, timers: StoredTimers, now_us: int) -> list[Expiration]:
        """Examine the values that became due, and return those that overtake the backlog."""
        priority_values: list[Expiration] = []
        priority_counts: Counter[str] = Counter()
        backlog_counts: Counter[str] = Counter()
        rows = islice(timers.expiries_with_users(self._last_scanned), _SCAN_ROWS_MAX)
        for number, (expiration, user) in enumerate(rows, 1):
            if expiration.number > now_us:
                break
            self._last_scanned = expiration
            if (
                priority_counts[user] < _PRIORITY_VALUES_MAX
                and self.counts[user] <= limits.USER_EXPIRY_BACKLOG_MAX
            ):
                priority_counts[user] += 1
                priority_values.append(expiration)
            else:
                backlog_counts[user] += 1
            if number % _ROWS_PER_PAUSE == 0:
                await asyncio.sleep(_SCAN_PAUSE_S)
        if backlog_counts and self._last_scanned is not None:
            self._scans.append((self._last_scanned, backlog_counts))
            self.counts += backlog_counts
        return priority_values

    def _drop_scans_before(self, oldest: Expiration | None) -> None:
        while self._scans and (oldest is None or _order(self._scans[0][0]) < _order(oldest)):
            self.counts -= self._scans.popleft()[1]


def _order(expiration: Expiration) -> tuple[int, bytes]:
    return expiration.number, expiration.key
