"""Decides when a call may be sent, and how long an attempt may take, from recent latencies."""

import time
from collections import defaultdict
from typing import Final

from statehouse._client.session.concurrency import ConcurrencyLimit
from statehouse._client.session.methods import TRAITS
from statehouse._client.session.retry import ATTEMPT_TIMEOUT_S, RetryState, next_attempt_timeout_s
from statehouse._client.transport.failure import FailedAttempt
from statehouse.errors import OverloadedError

_RESOURCE_QUOTAS: Final = frozenset({"watchers", "user_leases_max", "user_expiry_backlog_max"})
"""Quotas on the number of watchers, leases and pending expiries. A call that exceeds one releases
its concurrency slot while it backs off, so that it does not delay unaffected calls.
"""


class Admission:
    """The load that one client puts on the cluster."""

    def __init__(self, *, is_blocking: bool) -> None:
        self._is_blocking = is_blocking
        self._limits = _new_limits()
        """By method, so that slow scans do not hold up commits."""
        self.attempt_timeout_s = ATTEMPT_TIMEOUT_S

    def after_fork(self) -> None:
        self._limits = _new_limits()

    async def acquire(self, name: str, retry: RetryState) -> ConcurrencyLimit | None:
        """Wait until the call may be sent, and return the limit to release afterwards.

        Blocking calls need no slot, because their threads already bound them.
        """
        if self._is_blocking or retry.skips_queue:
            return None
        limit = self._limits[name]
        while not limit.try_acquire():
            now_s = time.monotonic()
            wait_s = retry.queue_time_s(now_s)
            if await limit.acquire(wait_s):
                break
            if not retry.deadline.extend_if_stalled(time.monotonic(), now_s + wait_s):
                raise retry.unsent_error(_not_sent_error(name))
        return limit

    def note_latency(self, name: str, started_s: float) -> None:
        now_s = time.monotonic()
        if not self._is_blocking:
            self._limits[name].record_response(started_s, now_s)
        self._adapt_attempt_timeout(name, now_s - started_s)

    def _adapt_attempt_timeout(self, name: str, latency_s: float) -> None:
        if TRAITS[name].is_short:
            self.attempt_timeout_s = next_attempt_timeout_s(self.attempt_timeout_s, latency_s)

    def note_overload(self, name: str, started_s: float, failure: FailedAttempt) -> None:
        if failure.timed_out:
            # As in Karn's algorithm: if every attempt times out, no response can raise the timeout.
            self._adapt_attempt_timeout(name, time.monotonic() - started_s)
        is_overload = failure.timed_out or isinstance(failure.error, OverloadedError)
        if is_overload and not (self._is_blocking or is_resource_quota_error(failure)):
            self._limits[name].record_overload(started_s, time.monotonic())


def is_resource_quota_error(failure: FailedAttempt) -> bool:
    return isinstance(failure.error, OverloadedError) and failure.error.quota in _RESOURCE_QUOTAS


def _not_sent_error(name: str) -> OverloadedError:
    return OverloadedError(
        f"the {name} call was not sent, because this client's earlier calls are still "
        "waiting for the cluster, which is overloaded or unavailable; make fewer calls"
    )


def _new_limits() -> defaultdict[str, ConcurrencyLimit]:
    """The limit of short calls may drop to 1, because hundreds of clients may share the cluster."""
    short = {name: ConcurrencyLimit(1) for name, traits in TRAITS.items() if traits.is_short}
    return defaultdict(ConcurrencyLimit, short)
