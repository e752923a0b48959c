"""Performance targets, most of them relative to another system in the same run."""

from dataclasses import dataclass

from scripts.bench.results import Results
from scripts.bench.stats import P50, RATE, Spread
from scripts.bench.workloads import COMMIT, GET, GET_AT, REPLAY, THREADS, Workload

OURS = "statehouse"


@dataclass(frozen=True, slots=True)
class Target:
    """A lower or upper bound on `measure`: a ratio to the `other` system, or an absolute value."""

    text: str
    measure: str
    workload: Workload
    bound: float
    at_least: bool = True
    other: str = ""
    other_workload: Workload | None = None

    @property
    def requirement(self) -> str:
        return f"{'≥' if self.at_least else '≤'} {self._format_value(self.bound)}"

    def measured(self, results: Results) -> Spread | None:
        """Return the measured value, or None if either side is missing."""
        if not self.other:
            return results.spread(OURS, self.workload, self.measure)
        theirs = (self.other, self.other_workload or self.workload)
        return results.ratio(self.measure, (OURS, self.workload), theirs)

    def met(self, spread: Spread) -> bool:
        """Return whether the median over the rounds meets the bound."""
        return spread.median >= self.bound if self.at_least else spread.median <= self.bound

    def format(self, spread: Spread) -> str:
        """Format a value and its spread in the unit of the bound."""
        median, low, high = map(self._format_value, (spread.median, spread.low, spread.high))
        return f"{median} ({low} to {high})"

    def _format_value(self, value: float) -> str:
        return f"{value:.2f}x" if self.other else f"{value:,.0f}/s"


TARGETS = (
    Target("commit, 1 caller, p50, vs. etcd's put", P50, Workload(COMMIT), 1.0, False, "etcd"),
    Target("commits/s, 64 callers, vs. etcd", RATE, Workload(COMMIT, 64), 2.5, other="etcd"),
    Target("commits/s, 256 callers, vs. etcd", RATE, Workload(COMMIT, 256), 3.5, other="etcd"),
    Target(
        "commits/s, 16 threads, vs. etcd",
        RATE,
        Workload(COMMIT, THREADS, threads=True),
        1.0,
        other="etcd",
    ),
    Target("linearizable gets/s, 64 callers, vs. etcd", RATE, Workload(GET, 64), 2.5, other="etcd"),
    Target(
        "commits/s, 64 callers, vs. PostgreSQL", RATE, Workload(COMMIT, 64), 1.0, other="postgresql"
    ),
    Target(
        "as-of get, 1 caller, p50, vs. our own get",
        P50,
        Workload(GET_AT),
        1.3,
        False,
        OURS,
        Workload(GET),
    ),
    Target("replay of one agent, events/s", RATE, Workload(REPLAY), 100_000),
)
