"""Counts what a node does, in plain numbers: one thread writes each, any thread reads it."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from typing import TYPE_CHECKING, Final

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.system_records.access import Quota

if TYPE_CHECKING:
    from collections.abc import Sequence

COMMITTED: Final = "committed"
_LIKELY: Final = (
    Reason.CONFLICT,
    Reason.OVERLOADED,
    Reason.STORAGE_FULL,
    Reason.OUTCOME_UNKNOWN,
    Reason.INTERNAL,
)
"""They begin at 0: Prometheus overlooks the first increase of a series that it has not seen."""


class Histogram:
    """Durations in buckets: the first ends at 0.1 ms, each further one at twice that."""

    BOUNDS_S: Final = tuple([0.0001 * 2**number for number in range(17)])
    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(self.BOUNDS_S) + 1)
        """The last one has no bound."""
        self.sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        """Counts one duration."""
        self.counts[bisect_left(self.BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s

    def observe_since(self, all_started_s: Sequence[float]) -> None:
        """Counts what ends now; quick for one, and for many that began together.

        all_started_s: by the monotonic clock.
        """
        now_s = time.monotonic()
        if len(all_started_s) == 1:
            self.observe(now_s - all_started_s[0])
            return
        for started_s, count in Counter(all_started_s).items():
            self.counts[bisect_left(self.BOUNDS_S, now_s - started_s)] += count
            self.sum_s += count * (now_s - started_s)


class MethodCounts:
    """How the calls of one method ended, by gRPC's names of codes, and how long they took."""

    __slots__ = ("codes", "durations")

    def __init__(self) -> None:
        self.codes = {"OK": 0, "INTERNAL": 0}
        self.durations = Histogram()

    def end(self, code: str, started_s: float) -> None:
        """Counts a call that arrived at this time of the monotonic clock."""
        self.codes[code] = self.codes.get(code, 0) + 1
        self.durations.observe(time.monotonic() - started_s)

    def end_all(self, all_started_s: Sequence[float]) -> None:
        """Counts calls that succeeded, by when they arrived."""
        self.codes["OK"] += len(all_started_s)
        self.durations.observe_since(all_started_s)


class Counts:
    """What a node has done since its start."""

    def __init__(self) -> None:
        self.commits = {COMMITTED: 0, **{outcome_of(reason): 0 for reason in _LIKELY}}
        """By outcome."""
        self.commit_durations = Histogram()
        self.apply_durations = Histogram()
        self.barrier_durations = Histogram()
        self.methods: dict[str, MethodCounts] = {}
        """By service and name, such as StateService/Get."""
        self.quota_refusals = dict.fromkeys(Quota.__struct_fields__, 0)
        """By the name of the quota."""
        self.leader_changes = 0
        self.history_confirmed_s: float | None = None
        """By the monotonic clock."""

    def of_method(self, path: str) -> MethodCounts:
        """What counts the calls of this method, /package.Service/Name."""
        return self.methods.setdefault(path.rpartition(".")[2], MethodCounts())

    def refuse_by_quota(self, name: str) -> None:
        """Counts a call that was refused by this quota of a role."""
        self.quota_refusals[name] += 1

    def confirm_history(self) -> None:
        """Notes that a majority has the same history now."""
        self.history_confirmed_s = time.monotonic()

    def end_commits(self, all_started_s: Sequence[float], errors: Sequence[Exception]) -> None:
        """Counts commits that ended, by when they were proposed, and the errors of some."""
        self.commit_durations.observe_since(all_started_s)
        self.commits[COMMITTED] += len(all_started_s) - len(errors)
        for error in errors:
            self.refuse_commit(error)

    def refuse_commit(self, error: Exception) -> None:
        """Counts a commit that ended with a `RequestError` or another error."""
        reason = error.reason if isinstance(error, RequestError) else Reason.INTERNAL
        name = outcome_of(reason)
        self.commits[name] = self.commits.get(name, 0) + 1


def outcome_of(reason: Reason) -> str:
    """The name of a refusal among the outcomes."""
    return reason.name.lower()
