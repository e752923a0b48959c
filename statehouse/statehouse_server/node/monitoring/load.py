"""Counts the recent calls of each client, so that an operator can see who loads the node."""

import time
from typing import Final

_PERIOD_S: Final = 15.0
_CLIENTS_MAX: Final = 1000
"""Per period. A busy client calls early in each, so it is counted under its own name."""
_OTHERS: Final = "(others)"


class Load:
    """The calls of the current period and of the one before. Use it only on the event loop.

    All times are monotonic.
    """

    def __init__(self) -> None:
        self._current: dict[str, list[int]] = {}
        """The number of reads and of commits, by client."""
        self._previous: dict[str, list[int]] = {}
        self._created_s = time.monotonic()
        self._period_ends_s = self._created_s + _PERIOD_S

    def count(self, client: str, is_commit: bool, now_s: float) -> None:
        """Count one call."""
        if now_s >= self._period_ends_s:
            self._advance(now_s)
        calls = self._current.get(client)
        if calls is None:
            name = client if len(self._current) < _CLIENTS_MAX else _OTHERS
            calls = self._current.setdefault(name, [0, 0])
        calls[is_commit] += 1

    def rates(self, now_s: float) -> dict[str, tuple[float, float]]:
        """Return the reads and commits per second of each client."""
        if now_s >= self._period_ends_s:
            self._advance(now_s)
        since_s = max(self._period_ends_s - 2 * _PERIOD_S, self._created_s)
        duration_s = max(now_s - since_s, 1.0)
        rates: dict[str, tuple[float, float]] = {}
        for client, (reads, commits) in (*self._previous.items(), *self._current.items()):
            read_rate, commit_rate = rates.get(client, (0.0, 0.0))
            rates[client] = read_rate + reads / duration_s, commit_rate + commits / duration_s
        return rates

    def _advance(self, now_s: float) -> None:
        idle_periods = (now_s - self._period_ends_s) // _PERIOD_S
        self._previous = {} if idle_periods else self._current
        self._current = {}
        self._period_ends_s += (idle_periods + 1) * _PERIOD_S
