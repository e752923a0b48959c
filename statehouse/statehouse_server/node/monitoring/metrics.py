"""Declares every metric of a node and writes them in the text format of Prometheus.

docs/metrics.md is generated from `METRICS`. No metric has a label for a namespace, an agent, a key
or a run: their number has no bound, and their names may be secret.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from statehouse_server.node.monitoring.counters import Histogram
from statehouse_server.status import Phase

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.node.monitoring.counters import Counts
    from statehouse_server.node.monitoring.usage import DiskUsage, ProcessUsage
    from statehouse_server.status import MemberFacts, NodeStatus

Value = float | Histogram | Mapping[tuple[str, ...], float | Histogram] | None
"""A number or a histogram, or one for each set of label values; None: not known now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """Everything that one scrape reads."""

    status: NodeStatus
    counts: Counts
    commits_in_flight: int
    journal_syncs: Histogram
    disk_reserve_bytes: int
    version: str
    git_sha: str
    process: ProcessUsage
    disk: DiskUsage | None
    """None until it is first measured."""


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric; `text` is its help text, `read` takes its value from the facts."""

    name: str
    kind: str
    text: str
    read: Callable[[Facts], Value]
    labels: tuple[str, ...] = ()


def _connected(facts: Facts) -> Value:
    return {(peer.name,): int(peer.connected) for peer in _peers(facts.status)}


def _behind(facts: Facts) -> Value:
    status = facts.status
    if status.role != "leader":
        return None
    last = status.commit_index
    return {(peer.name,): max(0, last - peer.match_index) for peer in _peers(status)}


def _requests(facts: Facts) -> Value:
    return {
        (method, code): number
        for method, counts in facts.counts.methods.items()
        for code, number in counts.codes.items()
    }


def _request_durations(facts: Facts) -> Value:
    methods = facts.counts.methods.items()
    return {(method,): counts.durations for method, counts in methods if counts.durations.sum_s}


def _history_confirmed(facts: Facts) -> Value:
    confirmed_s = facts.counts.history_confirmed_s
    # A node that is no member compares nothing, and should raise no alarm.
    if confirmed_s is None or facts.status.phase is not Phase.SERVING:
        return None
    return time.monotonic() - confirmed_s


def _voters(facts: Facts) -> Value:
    status = facts.status
    return sum(member.voter for member in status.members) if status.ready else None


def _voters_connected(facts: Facts) -> Value:
    status = facts.status
    if not status.ready:
        return None
    voters = [member for member in status.members if member.voter]
    return sum(voter.connected or voter.name == status.name for voter in voters)


def _peers(status: NodeStatus) -> list[MemberFacts]:
    return [member for member in status.members if member.name != status.name]


METRICS: Final = (
    Metric(
        "statehouse_has_leader",
        "gauge",
        "1 while this node knows a leader, else 0.",
        lambda facts: int(facts.status.leader is not None),
    ),
    Metric(
        "statehouse_is_leader",
        "gauge",
        "1 while this node leads and can answer, else 0.",
        lambda facts: int(facts.status.ready),
    ),
    Metric(
        "statehouse_leader_changes_total",
        "counter",
        "Times this node learned of a new leader, the first one included.",
        lambda facts: facts.counts.leader_changes,
    ),
    Metric(
        "statehouse_term",
        "gauge",
        "The term of consensus; each election begins a new one.",
        lambda facts: facts.status.term,
    ),
    Metric(
        "statehouse_commits_total",
        "counter",
        "Transactions that ended on this node, by outcome: committed, or why not.",
        lambda facts: {(outcome,): count for outcome, count in facts.counts.commits.items()},
        ("outcome",),
    ),
    Metric(
        "statehouse_commit_duration_seconds",
        "histogram",
        "Time from the proposal of a transaction to its outcome, refusals by the log included.",
        lambda facts: facts.counts.commit_durations,
    ),
    Metric(
        "statehouse_read_barrier_duration_seconds",
        "histogram",
        "Time a leader took to prove that it leads, for all reads that waited together.",
        lambda facts: facts.counts.barrier_durations,
    ),
    Metric(
        "statehouse_requests_total",
        "counter",
        "Calls of clients and other nodes that ended, by gRPC's code.",
        _requests,
        ("method", "code"),
    ),
    Metric(
        "statehouse_request_duration_seconds",
        "histogram",
        "Time from a call's arrival to its end; of a stream, for as long as it was open.",
        _request_durations,
        ("method",),
    ),
    Metric(
        "statehouse_quota_refusals_total",
        "counter",
        "Calls that were refused because their user had used up a quota; the log names the user.",
        lambda facts: {(name,): count for name, count in facts.counts.quota_refusals.items()},
        ("quota",),
    ),
    Metric(
        "statehouse_commits_in_flight",
        "gauge",
        "Transactions that were proposed and have no outcome yet.",
        lambda facts: facts.commits_in_flight,
    ),
    Metric(
        "statehouse_commit_ts",
        "gauge",
        "The last commit that this node has applied.",
        lambda facts: facts.status.commit_ts,
    ),
    Metric(
        "statehouse_log_index_committed",
        "gauge",
        "The last log entry that this node knows to be on a majority.",
        lambda facts: facts.status.commit_index,
    ),
    Metric(
        "statehouse_log_index_applied",
        "gauge",
        "The last log entry that this node has applied.",
        lambda facts: facts.status.applied_index,
    ),
    Metric(
        "statehouse_journal_sync_duration_seconds",
        "histogram",
        "Time to sync the log to the disk.",
        lambda facts: facts.journal_syncs,
    ),
    Metric(
        "statehouse_apply_duration_seconds",
        "histogram",
        "Time to apply a batch of log entries to the state.",
        lambda facts: facts.counts.apply_durations,
    ),
    Metric(
        "statehouse_voters",
        "gauge",
        "Members that vote; only the leader tells.",
        _voters,
    ),
    Metric(
        "statehouse_voters_connected",
        "gauge",
        "Members that vote and are connected to the leader, itself included; only it tells.",
        _voters_connected,
    ),
    Metric(
        "statehouse_peer_connected",
        "gauge",
        "1 while this node is connected to the member, else 0.",
        _connected,
        ("peer",),
    ),
    Metric(
        "statehouse_peer_behind_entries",
        "gauge",
        "Committed log entries that the member is not known to have; only the leader tells.",
        _behind,
        ("peer",),
    ),
    Metric(
        "statehouse_history_confirmed_age_seconds",
        "gauge",
        "Time since a majority had the same history, by its hashes; see `compare_interval_s`.",
        _history_confirmed,
    ),
    Metric(
        "statehouse_expiry_stopped",
        "gauge",
        "1 while this node leads and values with a ttl do not expire, else 0.",
        lambda facts: int(bool(facts.status.expiry_fault)),
    ),
    Metric(
        "statehouse_feature_level",
        "gauge",
        "The cluster's feature level; it rises once all members were upgraded.",
        lambda facts: facts.status.level,
    ),
    Metric(
        "statehouse_certificate_end_timestamp_seconds",
        "gauge",
        "When this node's certificate ends, in seconds since 1970; none without certificates.",
        lambda facts: facts.status.certificate_ends_at_us / 1_000_000 or None,
    ),
    Metric(
        "statehouse_disk_free_bytes",
        "gauge",
        "Free bytes on the disk of the data directory, measured every 10 s.",
        lambda facts: facts.disk and facts.disk.free_bytes,
    ),
    Metric(
        "statehouse_disk_reserve_bytes",
        "gauge",
        "With less free on its disk, a node takes no writes; see `disk_reserve_mib`.",
        lambda facts: facts.disk_reserve_bytes,
    ),
    Metric(
        "statehouse_state_bytes",
        "gauge",
        "Size of the state database, history included, measured every 10 s.",
        lambda facts: facts.disk and facts.disk.state_bytes,
    ),
    Metric(
        "statehouse_journal_bytes",
        "gauge",
        "Size of the log, measured every 10 s.",
        lambda facts: facts.disk and facts.disk.journal_bytes,
    ),
    Metric(
        "statehouse_build_info",
        "gauge",
        "Always 1; the labels name the release.",
        lambda facts: {(facts.version, facts.git_sha): 1},
        ("version", "git_sha"),
    ),
    Metric(
        "process_cpu_seconds_total",
        "counter",
        "Processor time of the process.",
        lambda facts: facts.process.cpu_s,
    ),
    Metric(
        "process_resident_memory_bytes",
        "gauge",
        "Memory of the process.",
        lambda facts: facts.process.memory_bytes,
    ),
    Metric(
        "process_start_time_seconds",
        "gauge",
        "When the node started, in seconds since 1970 UTC.",
        lambda facts: facts.process.start_time_s,
    ),
    Metric(
        "process_open_fds",
        "gauge",
        "Open files and connections, measured every 10 s.",
        lambda facts: facts.disk and facts.disk.open_files,
    ),
)


def exposition(facts: Facts) -> str:
    """All metrics whose value is known, in version 0.0.4 of the text format."""
    lines: list[str] = []
    for metric in METRICS:
        value = metric.read(facts)
        if value is not None:
            lines += [f"# HELP {metric.name} {metric.text}", f"# TYPE {metric.name} {metric.kind}"]
            lines += _samples(metric, value)
    return "\n".join(lines) + "\n"


def _samples(metric: Metric, value: Value) -> Iterator[str]:
    by_labels = value if isinstance(value, Mapping) else {(): value}
    for values, measured in by_labels.items():
        pairs = zip(metric.labels, values, strict=True)
        labels = [f'{name}="{_escaped(text)}"' for name, text in pairs]
        if isinstance(measured, Histogram):
            yield from _buckets(metric.name, labels, measured)
        else:
            yield f"{metric.name}{_braced(labels)} {measured}"


def _buckets(name: str, labels: list[str], histogram: Histogram) -> Iterator[str]:
    total = 0
    # Another thread may be counting: every line must come from one reading.
    counts, sum_s = list(histogram.counts), histogram.sum_s
    for bound, count in zip([*histogram.BOUNDS_S, None], counts, strict=True):
        total += count
        bucket = f'le="{"+Inf" if bound is None else f"{bound:g}"}"'
        yield f"{name}_bucket{_braced([*labels, bucket])} {total}"
    yield f"{name}_sum{_braced(labels)} {sum_s}"
    yield f"{name}_count{_braced(labels)} {total}"


def _braced(labels: list[str]) -> str:
    return f"{{{','.join(labels)}}}" if labels else ""


def _escaped(label: str) -> str:
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
