"""Lock-free counters behind the metrics. Each has one writer thread and any number of readers."""

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from typing import Final

from statehouse_server.core import limits
from statehouse_server.core.access import Quota
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.logs import Log
from statehouse_server.node.monitoring.load import Load

COMMITTED: Final = "committed"
_EXPIRY_NAMESPACES_MAX: Final = 1000
"""Clients choose the names, and each becomes a time series."""
_USER_LIMITS: Final = tuple(name.lower() for name in vars(limits) if name.startswith("USER_"))
_PREREGISTERED_REASONS: Final = (
    Reason.CONFLICT,
    Reason.OVERLOADED,
    Reason.STORAGE_FULL,
    Reason.OUTCOME_UNKNOWN,
    Reason.INTERNAL,
)
"""Exported from 0, because Prometheus misses the first increase of a series it has not seen."""

_log = Log("calls")


class Histogram:
    """A latency histogram with exponential buckets: 0.1 ms, 0.2 ms, 0.4 ms and so on."""

    BOUNDS_S: Final = tuple([0.0001 * 2**number for number in range(17)])
    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(self.BOUNDS_S) + 1)
        """The last bucket is unbounded."""
        self.sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(self.BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s

    def observe_since(self, all_started_s: Sequence[float]) -> None:
        """Record operations that finish now, given their monotonic start times.

        Optimized for a single operation, and for batches that share a start time.
        """
        now_s = time.monotonic()
        if len(all_started_s) == 1:
            self.observe(now_s - all_started_s[0])
            return
        for started_s, count in Counter(all_started_s).items():
            self.counts[bisect_left(self.BOUNDS_S, now_s - started_s)] += count
            self.sum_s += count * (now_s - started_s)


class MethodCounts:
    """Status codes and latencies of one gRPC method. At debug level, also logs each call."""

    __slots__ = ("codes", "durations", "method")

    def __init__(self, method: str = "") -> None:
        self.method = method
        self.codes = {"OK": 0, "INTERNAL": 0}
        self.durations = Histogram()

    def end(self, code: str, started_s: float, user: str) -> None:
        """Record a completed call, given its monotonic start time."""
        self.codes[code] = self.codes.get(code, 0) + 1
        self.durations.observe(time.monotonic() - started_s)
        if _log.is_debug_enabled:
            self._log_call(code, started_s, user)

    def end_all(self, all_started_s: Sequence[float], user: str) -> None:
        """Record a batch of successful calls, given their monotonic start times."""
        self.codes["OK"] += len(all_started_s)
        self.durations.observe_since(all_started_s)
        if _log.is_debug_enabled:
            for started_s in all_started_s:
                self._log_call("OK", started_s, user)

    def _log_call(self, code: str, started_s: float, user: str) -> None:
        duration_ms = round(1000 * (time.monotonic() - started_s), 3)
        _log.debug(
            "Call completed", method=self.method, code=code, duration_ms=duration_ms, user=user
        )


class Counts:
    """All counters of a node, since it started."""

    def __init__(self) -> None:
        self.commits = {
            COMMITTED: 0,
            **{outcome_of(reason): 0 for reason in _PREREGISTERED_REASONS},
        }
        """By outcome."""
        self.commit_durations = Histogram()
        self.apply_durations = Histogram()
        self.barrier_durations = Histogram()
        self.methods: dict[str, MethodCounts] = {}
        """By service and name, such as StateService/Get."""
        self.quota_rejections = dict.fromkeys((*Quota.__struct_fields__, *_USER_LIMITS), 0)
        """By the name of the quota or user limit."""
        self.load = Load()
        self.near_connection_limit = False
        self.fast_path_connections = 0
        self.leader_changes = 0
        self.history_confirmed_s: float | None = None
        """Monotonic time of the last successful consistency check."""
        self.last_backup_s = 0.0
        """Unix time at which a client last reported a backup to this node."""
        self.last_erasure_export_s = 0.0
        """The same for an update of the erasure log."""
        self.last_thread_expiry_s: dict[str, float] = {}
        """The same for an expiry of idle threads, by namespace, the most recent last."""
        self.scrubbed_bytes = 0
        self.corrupt_files = 0

    def of_method(self, path: str) -> MethodCounts:
        """Return the counters of the method /package.Service/Name."""
        method = path.rpartition(".")[2]
        return self.methods.setdefault(method, MethodCounts(method))

    def count_quota_rejection(self, name: str) -> None:
        """Count a call rejected by the named quota."""
        self.quota_rejections[name] += 1

    def count_fast_path_connection(self) -> None:
        """Count a client that has opened the fast path."""
        self.fast_path_connections += 1

    def confirm_history(self) -> None:
        """Record a successful consistency check: a quorum has the same history hash."""
        self.history_confirmed_s = time.monotonic()

    def record_backup(self) -> None:
        """Record that a client has just stored a backup."""
        self.last_backup_s = time.time()  # noqa: TID251  # only exported as a metric

    def record_erasure_export(self) -> None:
        """Record that a client has just brought the erasure log up to date."""
        self.last_erasure_export_s = time.time()  # noqa: TID251  # only exported as a metric

    def record_thread_expiry(self, namespace: str) -> None:
        """Record that a client has just expired the idle threads of a namespace."""
        times = self.last_thread_expiry_s
        times.pop(namespace, None)
        times[namespace] = time.time()  # noqa: TID251  # only exported as a metric
        if len(times) > _EXPIRY_NAMESPACES_MAX:
            del times[next(iter(times))]

    def end_commits(self, all_started_s: Sequence[float], errors: Sequence[Exception]) -> None:
        """Count completed commits, given their proposal times and the errors among them."""
        self.commit_durations.observe_since(all_started_s)
        self.commits[COMMITTED] += len(all_started_s) - len(errors)
        for error in errors:
            self.count_failed_commit(error)

    def count_failed_commit(self, error: Exception) -> None:
        """Count a failed commit."""
        reason = error.reason if isinstance(error, RequestError) else Reason.INTERNAL
        name = outcome_of(reason)
        self.commits[name] = self.commits.get(name, 0) + 1


def outcome_of(reason: Reason) -> str:
    """The `outcome` label for an error reason."""
    return reason.name.lower()
