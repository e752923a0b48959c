"""Counts what each user asks of this node, and says when it is more than the quota of the roles."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse_server.core.system_records.access import NO_QUOTA, Quota

if TYPE_CHECKING:
    from collections.abc import Iterable

_SLACK_S: Final = 0.001
"""Added to the wait that a client is told, so that something is left when it returns."""


class QuotaExceeded(NamedTuple):
    """Which quota is used up, and when something is left; 0: nobody can tell."""

    name: str
    maximum: int
    actual: int
    wait_s: float = 0.0


class Budget:
    """What one user has used of this node lately."""

    def __init__(self) -> None:
        self.followers = 0
        self._commits = _Rate()
        self._reads = _Rate()
        self._received = _Rate()
        self._sent = _Rate()

    def commit(self, quota: Quota, size_bytes: int) -> QuotaExceeded | None:
        """Counts a transaction, unless there is nothing left for it."""
        now_s = time.monotonic()
        excess = self._commits.excess("commits_per_s", quota.commits_per_s, now_s)
        excess = excess or self._received.excess("bytes_per_s", quota.bytes_per_s, now_s)
        if excess is None:
            self._commits.left -= 1
            self._received.left -= size_bytes
        return excess

    def read(self, quota: Quota) -> QuotaExceeded | None:
        """Counts a call that is no commit, unless there is nothing left for it."""
        now_s = time.monotonic()
        excess = self._reads.excess("reads_per_s", quota.reads_per_s, now_s)
        excess = excess or self._sent.excess("bytes_per_s", quota.bytes_per_s, now_s)
        if excess is None:
            self._reads.left -= 1
        return excess

    def send(self, quota: Quota, size_bytes: int) -> float:
        """Counts a part of an answer; returns how many seconds the next one should wait."""
        self._sent.left -= size_bytes
        excess = self._sent.excess("bytes_per_s", quota.bytes_per_s, time.monotonic())
        return 0.0 if excess is None else excess.wait_s

    def follow(self, quota: Quota) -> QuotaExceeded | None:
        """Which quota is exceeded by the followers of the user, this one included."""
        if not 0 < quota.followers < self.followers:
            return None
        return QuotaExceeded("followers", quota.followers, self.followers)


class _Rate:
    """What is left of a rate. The last call may overdraw it, so any single one fits."""

    def __init__(self) -> None:
        self.left = math.inf
        self._at_s = 0.0

    def excess(self, name: str, a_second: int, now_s: float) -> QuotaExceeded | None:
        if not a_second:
            self.left = math.inf
            return None
        left = self.left = min(a_second, self.left + (now_s - self._at_s) * a_second)
        self._at_s = now_s
        if left > 0:
            return None
        return QuotaExceeded(name, a_second, math.ceil(a_second - left), _SLACK_S - left / a_second)


def lowest(quotas: Iterable[Quota]) -> Quota | None:
    """The quota of a user with roles that have these; None: there is no bound at all."""
    given = [quota for quota in quotas if quota != NO_QUOTA]
    if not given:
        return None
    names = Quota.__struct_fields__
    bounds = {name: [getattr(one, name) for one in given if getattr(one, name)] for name in names}
    return Quota(**{name: min(numbers, default=0) for name, numbers in bounds.items()})
