"""Per-user rate limits and watcher limits on one node."""

import math
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from statehouse_server.core.access import NO_QUOTA, Quota

_SLACK_S: Final = 0.001
"""Added to the retry delay, so that the bucket is not empty when the client retries."""


class QuotaExceeded(NamedTuple):
    """An exceeded quota. `wait_s` is the time until a retry can succeed, or 0 if unknown."""

    name: str
    maximum: int
    actual: int
    wait_s: float = 0.0


class Budget:
    """One user's recent usage of this node."""

    def __init__(self) -> None:
        self.followers = 0
        self._commits = _TokenBucket()
        self._reads = _TokenBucket()
        self._received = _TokenBucket()
        self._sent = _TokenBucket()

    def commit(self, quota: Quota, size_bytes: int) -> QuotaExceeded | None:
        """Count a transaction, unless it exceeds the quota."""
        now_s = time.monotonic()
        excess = self._commits.excess("commits_per_s", quota.commits_per_s, now_s)
        excess = excess or self._received.excess("bytes_per_s", quota.bytes_per_s, now_s)
        if excess is None:
            self._commits.left -= 1
            self._received.left -= size_bytes
        return excess

    def read(self, quota: Quota) -> QuotaExceeded | None:
        """Count a call other than a commit, unless it exceeds the quota."""
        now_s = time.monotonic()
        excess = self._reads.excess("reads_per_s", quota.reads_per_s, now_s)
        excess = excess or self._sent.excess("bytes_per_s", quota.bytes_per_s, now_s)
        if excess is None:
            self._reads.left -= 1
        return excess

    def send(self, quota: Quota, size_bytes: int) -> float:
        """Count response bytes, and return the seconds to wait before sending more."""
        self._sent.left -= size_bytes
        excess = self._sent.excess("bytes_per_s", quota.bytes_per_s, time.monotonic())
        return 0.0 if excess is None else excess.wait_s

    def follow(self, quota: Quota) -> QuotaExceeded | None:
        """Check the user's number of watchers, including the new one."""
        if not 0 < quota.followers < self.followers:
            return None
        return QuotaExceeded("followers", quota.followers, self.followers)


class _TokenBucket:
    """A token bucket. The last call may overdraw it, so a single call of any size fits."""

    def __init__(self) -> None:
        self.left = math.inf
        self._at_s = 0.0

    def excess(self, name: str, per_second: int, now_s: float) -> QuotaExceeded | None:
        if not per_second:
            self.left = math.inf
            return None
        left = self.left = min(per_second, self.left + (now_s - self._at_s) * per_second)
        self._at_s = now_s
        if left > 0:
            return None
        return QuotaExceeded(
            name, per_second, math.ceil(per_second - left), _SLACK_S - left / per_second
        )


def lowest(quotas: Iterable[Quota]) -> Quota | None:
    """Combine the quotas of a user's roles into the strictest. None means unlimited."""
    given = [quota for quota in quotas if quota != NO_QUOTA]
    if not given:
        return None
    names = Quota.__struct_fields__
    bounds = {
        name: [getattr(quota, name) for quota in given if getattr(quota, name)] for name in names
    }
    return Quota(**{name: min(numbers, default=0) for name, numbers in bounds.items()})
