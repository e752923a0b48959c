"""Evaluates a chaos run.

Runs both consistency checkers on the history, compares the nodes' logs, and checks that the run did
enough work to be meaningful.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from statehouse_server.storage.table_rows import StoreFailedError

from statehouse import Statehouse
from tests.chaos.client import event_of
from tests.chaos.faults import InjectedFault
from tests.checkers import check, history
from tests.checkers.violation import Violation
from tests.helpers.chain import verify_chain

ACKNOWLEDGED_BETWEEN_FAULTS_MIN = 10
VIOLATIONS_SHOWN_PER_RULE = 6
READ_TIMEOUT_S = 30.0

NEMESIS = "nemesis"
"""The client name of the nemesis's probe writes."""

Logs = dict[str, list[history.Event]]
"""The complete event log of each node."""


@dataclass
class Verdict:
    """Statistics and violations of a run. It passes only if there are no violations."""

    operations: int = 0
    operations_by_kind: dict[str, int] = field(default_factory=dict)
    faults: int = 0
    faults_by_kind: dict[str, int] = field(default_factory=dict)
    events: int = 0
    duration_s: float = 0.0
    longest_silence_s: float = 0.0
    """The longest gap between two acknowledged commits of any clients."""
    longest_silence_fault: str = ""
    """The kind of the last fault that began before that gap ended; "" if there was none."""
    writes_again_s: list[float] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    def to_dict(self) -> dict[str, Any]:
        return dict(vars(self))


def evaluate(
    directory: Path,
    injected: Sequence[InjectedFault],
    logs: Logs,
    problems: Iterable[str],
    duration_s: float,
) -> Verdict:
    """Check the recorded histories and the nodes' logs."""
    operations = history.read_history(sorted(directory.glob("history-*.jsonl")))
    operations.sort(key=lambda operation: operation.called_at_ns)
    events = next(iter(logs.values()), [])
    violations = [*problems, *_client_errors(directory)]
    gap_from_ns, gap_to_ns = _longest_commit_gap(operations)
    earlier_faults = [fault.kind for fault in injected if fault.began_ns < gap_to_ns]
    verdict = Verdict(
        operations=len(operations),
        faults=len(injected),
        faults_by_kind=dict(Counter(fault.kind for fault in injected)),
        events=len(events),
        duration_s=round(duration_s, 1),
        longest_silence_s=round((gap_to_ns - gap_from_ns) / 1e9, 2),
        longest_silence_fault=earlier_faults[-1] if earlier_faults else "",
        writes_again_s=sorted(round(fault.writes_again_s, 2) for fault in injected),
        violations=violations,
    )
    if logs:
        report = check.check_all(operations, events)
        verdict.operations_by_kind = dict(report.counts)
        violations += _first_of_each_rule(report.violations)
        violations += [f"undecided: key {key}" for key in report.undecided]
        violations += [str(violation) for violation in check.check_replicas(logs)]
    violations += _insufficient_coverage(operations, injected)
    return verdict


def read_log(address: str, *, stale: bool = True) -> list[history.Event]:
    """Return all events that this node has applied or, unless `stale`, that were acknowledged."""
    with Statehouse(address, timeout=READ_TIMEOUT_S) as client:
        return [event_of(event) for event in client.replay(stale=stale)]


def _first_of_each_rule(violations: Sequence[Violation]) -> Iterator[str]:
    """Limit the output, because a broken rule is usually violated many times."""
    reported: Counter[str] = Counter()
    for violation in violations:
        reported[violation.rule] += 1
        if reported[violation.rule] <= VIOLATIONS_SHOWN_PER_RULE:
            yield str(violation)


def broken_chain(name: str, data: Path) -> list[str]:
    """Verify the hash chain on a stopped node's disk and return any errors."""
    try:
        verify_chain(data)
    except StoreFailedError as error:
        return [f"the disk of {name}: {error}"]
    return []


def _longest_commit_gap(operations: Sequence[history.Operation]) -> tuple[int, int]:
    """Return when the longest gap between acknowledged commits began and ended, in nanoseconds."""
    return_times_ns = sorted(
        operation.returned_at_ns or 0
        for operation in operations
        if isinstance(operation, history.Commit) and operation.outcome == history.OK
    )
    return max(pairwise(return_times_ns), key=lambda gap: gap[1] - gap[0], default=(0, 0))


def _client_errors(directory: Path) -> Iterator[str]:
    for path in sorted(directory.glob("errors-*.txt")):
        yield f"{path.name}: {path.read_text()}"


def _insufficient_coverage(
    operations: Sequence[history.Operation], injected: Sequence[InjectedFault]
) -> Iterator[str]:
    """Report a run without faults, or with too few operations around a fault."""
    if not injected:
        yield "insufficient coverage: no fault"
        return
    return_times_ns = sorted(
        operation.returned_at_ns or 0 for operation in operations if operation.outcome == history.OK
    )
    for injected_fault in injected:
        count = sum(
            injected_fault.began_ns <= at_ns <= injected_fault.ended_ns for at_ns in return_times_ns
        )
        if count < ACKNOWLEDGED_BETWEEN_FAULTS_MIN:
            fault = f"{injected_fault.kind} at {injected_fault.from_s} s"
            yield f"insufficient coverage: {count} operations succeeded during {fault}"
