"""Totals over many seeds, and a check that they exercised enough to be meaningful."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.simulation.world import Report

FAULT_EFFECTS = {
    "kill": "node killed",
    "kill all": "all nodes killed",
    "power loss": "node lost power",
    "power loss everywhere": "all nodes lost power",
    "crash at an operation": "disk operation interrupted",
    "crash in an install": "power lost between an install's steps",
    "disk error": "disk operation failed",
    "failing sync": "sync failed",
    "full disk": "write failed on a full disk",
    "low disk space": "write rejected for low disk space",
    "slow disk": "sync delayed",
    "pause": "process paused",
    "clock jump": "clock jumped",
    "partition": "connection partitioned",
    "one-way partition": "connection blocked one way",
    "isolated leader": "leader isolated",
    "leader cut off with a follower": "leader cut off",
    "clog": "connection clogged",
    "slow links": "connection slowed",
    "low bandwidth": "message delayed by low bandwidth",
    "flapping": "connection flapped",
    "broken connections": "connection broken",
    "overtaking connections": "overtaken by a newer connection",
    "users cut off": "user call dropped",
    "add a member": "learner became a member",
    "add a member unseeded": "empty node added",
    "remove a member": "member removed",
    "replace a member": "member replaced",
    "wipe a disk": "disk lost",
    "roll back a disk": "rolled-back disk rejected",
    "start a copy": "copy started alongside its member",
    "two changes at once": "two changes pending",
    "transfer": "leadership transferred",
    "reattach a removed disk": "removed disk back at its successor's address",
    "move a member": "member moved",
}
"""For each kind of fault, the counter that shows it was completed. Injecting one may do nothing."""

_WORKLOAD_EFFECTS = (
    "booking: done",
    "booking: rejected",
    "commit left for a heartbeat",
    "deaf leader replaced",
    "eraser erase: done",
    "eraser remove: done",
    "history trimmed",
    "holder write: rejected",
    "large writes committed on slow links",
    "lease expired",
    "link reset by a former leader",
    "part of a message received",
    "send queue full",
    "upload: committed",
    "upload: rejected",
    "value expired",
    "touched value expired",
    "inherited value expired",
    "old release rejected",
    "read served by a follower",
    "user read served by a follower",
    "read confirmed on a read link",
    "read link used while the Raft thread is busy",
    "read link missing at an older release",
)

MUST_REACH = (
    "leader elected under clog",  # A clogged link holds messages back without losing them.
    "leader elected in a partition",
    "conflicting entries truncated",
    "acknowledgement of an earlier term dropped",
    "append of an earlier term rejected",
    "prevote denied",
    "send window full",
    "log compacted",
    "torn write truncated",
    "stopped by a disk error",
    "startup failed with a disk error",
    "crashed at a disk operation",
    "snapshot installed",
    "snapshot connection broken",
    "interrupted install finished",
    "power lost before an install's steps",
    "power lost after an install's steps",
    "name reused",
    "host reused",
    "node learned of its removal",
    "transfer requested",
    "read served during a disk write",
    "retry served from its stored result",
    "commit retried after an unknown outcome",
    "user redirected to the leader",
    "user call timed out",
    "user session expired",
    "state kept in RocksDB",
    *FAULT_EFFECTS.values(),
    *_WORKLOAD_EFFECTS,
)
"""Rare conditions that a large run must reach."""

FULL_COVERAGE_SEEDS = 100
"""A run of this many seeds must reach all of them."""

OPERATIONS_PER_SEED_MIN = 150
FAULTS_PER_SEED_MIN = 20
AVERAGE_SEEDS = 20
"""The averages above apply from this many seeds. A single seed may be quiet."""

_READ_KINDS = ("read", "user get", "user stale get", "user scan")
_COMPLETED_COUNTERS = (
    "write: done",
    *(f"{read}: done" for read in _READ_KINDS),
    "user commit: done",
    "user commit: conflict",
    "transfer: done",
    "add a member: done",
    "rem a member: done",  # "rem" is the value of Change.REMOVE.
)


@dataclass
class Summary:
    """The totals over all seeds."""

    seeds: int = 0
    virtual_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    """Requests by outcome, faults by kind, and rare conditions reached."""
    violations: int = 0

    @property
    def operations(self) -> int:
        """The number of requests that succeeded or conflicted."""
        return sum(self.counts[name] for name in _COMPLETED_COUNTERS)

    @property
    def faults(self) -> int:
        return sum(count for name, count in self.counts.items() if name.startswith("fault: "))

    def line(self, real_s: float) -> str:
        """Return the totals on one line."""
        counts = self.counts
        writes = counts["write: done"] + counts["user commit: done"]
        reads = sum(counts[f"{read}: done"] for read in _READ_KINDS)
        return (
            f"{self.seeds} seeds, {self.virtual_s / 3600:.2f} virtual hours "
            f"({self.virtual_s / real_s:.0f} x real time), {self.operations} operations "
            f"({writes} writes acknowledged, {reads} reads), {self.faults} faults, "
            f"{self.violations} violations"
        )

    def reached(self) -> str:
        """Return the count of each rare condition, on one line."""
        return ", ".join(f"{name} {self.counts[name]}" for name in MUST_REACH)

    def coverage_gaps(self) -> list[str]:
        """Return the coverage requirements that the run missed."""
        missing = []
        if self.seeds >= AVERAGE_SEEDS:
            for name, count, minimum in (
                ("operations", self.operations, OPERATIONS_PER_SEED_MIN),
                ("faults", self.faults, FAULTS_PER_SEED_MIN),
            ):
                if count < minimum * self.seeds:
                    missing.append(f"{count} {name}, expected at least {minimum} per seed")
        if self.seeds >= FULL_COVERAGE_SEEDS:
            missing += [f"never reached: {name}" for name in MUST_REACH if not self.counts[name]]
        return missing


def summarize(reports: Iterable[Report]) -> Summary:
    """Add up the reports. A run that failed counts up to its failure."""
    summary = Summary()
    for report in reports:
        summary.seeds += 1
        summary.virtual_s += report.virtual_s
        summary.counts += report.counts + report.coverage
        summary.violations += bool(report.violation)
    return summary
