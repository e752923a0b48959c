"""Orders the expiration of values, so that one user's backlog does not delay another's values."""

import asyncio
from collections import Counter, deque
from itertools import islice, takewhile
from typing import Final

from statehouse_server.core import limits
from statehouse_server.core.model import Expiration
from statehouse_server.storage.mvcc.timers import StoredTimers

_PRIORITY_VALUES_MAX: Final = 64
"""How many of a user's newly due values may overtake the backlog in each round."""
_BATCH_MIN: Final = 16
_VALUES_PER_S: Final = 10_000
"""The rate at which a backlog drains."""
_RESTART_INTERVAL_US: Final = 500_000
"""How often the search for the oldest values restarts from the beginning."""
_SCAN_ROWS_MAX: Final = 16_384
_ROWS_PER_YIELD: Final = 128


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

    async def next_batch(
        self, timers: StoredTimers, now_us: int, previous_commit_s: float
    ) -> list[Expiration]:
        """Return the values to expire next.

        Clients' commits wait behind each batch, so it is only as large as the drain rate requires,
        given how long the previous batch took to commit.
        """
        count = min(max(_BATCH_MIN, int(previous_commit_s * _VALUES_PER_S)), limits.EXPIRATIONS_MAX)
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
            if number % _ROWS_PER_YIELD == 0:
                await asyncio.sleep(0)
        if backlog_counts and self._last_scanned is not None:
            self._scans.append((self._last_scanned, backlog_counts))
            self.counts += backlog_counts
        return priority_values

    def _drop_scans_before(self, oldest: Expiration | None) -> None:
        while self._scans and (oldest is None or _order(self._scans[0][0]) < _order(oldest)):
            self.counts -= self._scans.popleft()[1]


def _order(expiration: Expiration) -> tuple[int, bytes]:
    return expiration.number, expiration.key
