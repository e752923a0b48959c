"""Benchmark statistics: samples, percentiles and the spread over rounds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, fields
from statistics import median
from typing import Any

from scripts.bench.workloads import Workload

RATE = "per_s"
P50 = "p50_ms"
P99 = "p99_ms"
_SAVED_NAMES = {"duration_s": "lasted_s", "background_cpu": "others"}
"""The fields that have another name in saved results."""


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one workload on one system in one round. A replay has no latencies."""

    workload: Workload
    count: int
    duration_s: float
    p50_ms: float | None
    p99_ms: float | None
    client_us: float
    """Client CPU time per operation."""
    server_us: float
    """CPU time of all server processes per operation."""
    background_cpu: float
    """Fraction of the machine's CPU used by unrelated processes."""

    @property
    def per_s(self) -> float:
        return self.count / self.duration_s

    def to_dict(self) -> dict[str, Any]:
        """Return a flat dict of the workload's fields and the measurements."""
        row = {_SAVED_NAMES.get(name, name): value for name, value in asdict(self).items()}
        return {**row.pop("workload"), **row}

    @classmethod
    def from_dict(cls, row: dict[str, Any]) -> Sample:
        """The inverse of `to_dict`."""
        workload = Workload(**{field.name: row[field.name] for field in fields(Workload)})
        return cls(workload, *(row[_SAVED_NAMES.get(f.name, f.name)] for f in fields(cls)[1:]))


@dataclass(frozen=True, slots=True)
class CpuUsage:
    """CPU time of client and servers in a window, and the fraction used by other processes."""

    client_s: float
    server_s: float
    background_cpu: float


@dataclass(frozen=True, slots=True)
class Spread:
    """Median, minimum and maximum over the rounds."""

    median: float
    low: float
    high: float


def sample_of(
    workload: Workload,
    latencies_s: Sequence[float],
    duration_s: float,
    cpu_usage: CpuUsage,
    *,
    count: int | None = None,
) -> Sample:
    """Build a sample from latencies, or from `count` if there are none.

    Raises ValueError if no operation completed in the window.
    """
    responses = len(latencies_s) if count is None else count
    if responses == 0:
        raise ValueError(f"{workload}: no response in {duration_s:.1f} s")
    ordered = sorted(latencies_s)
    return Sample(
        workload,
        responses,
        round(duration_s, 4),
        _milliseconds(ordered, 0.50),
        _milliseconds(ordered, 0.99),
        round(cpu_usage.client_s / responses * 1e6, 1),
        round(cpu_usage.server_s / responses * 1e6, 1),
        round(cpu_usage.background_cpu, 3),
    )


def _milliseconds(ordered_s: Sequence[float], fraction: float) -> float | None:
    return round(percentile(ordered_s, fraction) * 1000, 4) if ordered_s else None


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of sorted values."""
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def spread_of(values: Iterable[float]) -> Spread:
    """Return the spread of one or more values."""
    items = list(values)
    return Spread(median(items), min(items), max(items))
