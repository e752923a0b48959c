"""Per-user quotas, which roles configure, and the fixed limits on what a user may hold."""

import math
import time
from collections.abc import Iterable
from enum import Enum
from typing import Final, NamedTuple

from statehouse_server.core import limits
from statehouse_server.core.access import NO_QUOTA, Quota

_RETRY_MARGIN_S: Final = 0.001
"""Added to the retry delay, so that the bucket is not empty when the client retries."""


_LIMIT_RETRY_S: Final = 0.1
"""The retry delay for a limit. It is unknown when the user will release a resource."""


class QuotaExceeded(NamedTuple):
    """An exceeded quota. `wait_s` is the time until a retry can succeed, or 0 if unknown."""

    name: str
    maximum: int
    actual: int
    wait_s: float = 0.0
    advice: str = ""
    """What to do, other than to wait."""


class UserLimit(Enum):
    """A resource of which each user may hold only a share. The value is the advice."""

    CALLS = "close some streams, or wait for calls to complete"
    UNSENT_BYTES = "read the responses of open calls, or cancel them"
    OPEN_TRANSACTIONS = "commit or abort some transactions"
    STAGED_BYTES = "commit or abort some large transactions"
    LEASES = "nothing was written: release some leases"
    EXPIRY_BACKLOG = "nothing was written: wait until earlier values have expired"

    def exceeded(self, actual: int) -> QuotaExceeded | None:
        """Compare an amount with this resource's entry in core/limits.py."""
        name = f"USER_{self.name}_MAX"
        maximum = getattr(limits, name)
        if actual <= maximum:
            return None
        return QuotaExceeded(name.lower(), maximum, actual, _LIMIT_RETRY_S, self.value)


class Budget:
    """One user's recent usage of this node."""

    def __init__(self) -> None:
        self.calls = 0
        self.watchers = 0
        self._commits = _TokenBucket()
        self._reads = _TokenBucket()
        self._received = _TokenBucket()
        self._sent = _TokenBucket()

    def commit(self, quota: Quota, size_bytes: int) -> QuotaExceeded | None:
        """Count a transaction, unless it exceeds the quota."""
        now_s = time.monotonic()
        exceeded = self._commits.exceeded("commits_per_s", quota.commits_per_s, now_s)
        exceeded = exceeded or self._received.exceeded("bytes_per_s", quota.bytes_per_s, now_s)
        if exceeded is None:
            self._commits.tokens -= 1
            self._received.tokens -= size_bytes
        return exceeded

    def read(self, quota: Quota) -> QuotaExceeded | None:
        """Count a call other than a commit, unless it exceeds the quota."""
        now_s = time.monotonic()
        exceeded = self._reads.exceeded("reads_per_s", quota.reads_per_s, now_s)
        exceeded = exceeded or self._sent.exceeded("bytes_per_s", quota.bytes_per_s, now_s)
        if exceeded is None:
            self._reads.tokens -= 1
        return exceeded

    def send(self, quota: Quota, size_bytes: int) -> float:
        """Count response bytes, and return the seconds to wait before sending more."""
        self._sent.tokens -= size_bytes
        exceeded = self._sent.exceeded("bytes_per_s", quota.bytes_per_s, time.monotonic())
        return 0.0 if exceeded is None else exceeded.wait_s

    def watch(self, quota: Quota) -> QuotaExceeded | None:
        """Check the user's number of watchers, including the new one."""
        if not 0 < quota.watchers < self.watchers:
            return None
        return QuotaExceeded("watchers", quota.watchers, self.watchers, 0, "close a watch first")


class _TokenBucket:
    """A token bucket. The last call may overdraw it, so a single call of any size fits."""

    def __init__(self) -> None:
        self.tokens = math.inf
        self._refilled_at_s = 0.0

    def exceeded(self, name: str, per_second: int, now_s: float) -> QuotaExceeded | None:
        if not per_second:
            self.tokens = math.inf
            return None
        tokens = self.tokens = min(
            per_second, self.tokens + (now_s - self._refilled_at_s) * per_second
        )
        self._refilled_at_s = now_s
        if tokens > 0:
            return None
        return QuotaExceeded(
            name, per_second, math.ceil(per_second - tokens), _RETRY_MARGIN_S - tokens / per_second
        )


def strictest(quotas: Iterable[Quota]) -> Quota | None:
    """Combine the quotas of a user's roles into the strictest. None means unlimited."""
    configured = [quota for quota in quotas if quota != NO_QUOTA]
    if not configured:
        return None
    bounds = {
        name: [getattr(quota, name) for quota in configured if getattr(quota, name)]
        for name in Quota.__struct_fields__
    }
    return Quota(**{name: min(numbers, default=0) for name, numbers in bounds.items()})
