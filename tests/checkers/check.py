"""The entry points of the consistency checkers.

`check_all(history, events)` checks a recorded run, where `events` is the complete log from
commit_ts 1, read after all nodes have converged. `check_replicas` compares the nodes' logs.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.checkers import linearizability, order
from tests.checkers.history import Event, Operation, validate
from tests.checkers.violation import Violation


@dataclass(frozen=True)
class Report:
    """The result of a check. It is `ok` only without violations and undecided keys."""

    counts: Mapping[str, int]
    """Operations by kind and outcome ("commit ok", "get failed", ...), and "events"."""
    violations: tuple[Violation, ...]
    undecided: tuple[str, ...]
    """Keys whose linearizability could not be decided within the limits."""

    @property
    def ok(self) -> bool:
        return not self.violations and not self.undecided

    @property
    def operations(self) -> int:
        return sum(count for name, count in self.counts.items() if name != "events")

    def __str__(self) -> str:
        summary = ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items()))
        lines = [f"{'ok' if self.ok else 'BAD'}: {self.operations} operations ({summary})"]
        lines += [str(violation) for violation in self.violations]
        lines += [f"undecided: key {key!r}" for key in self.undecided]
        return "\n".join(lines)


def check_all(
    history: Sequence[Operation],
    events: Sequence[Event],
    limits: linearizability.Limits = linearizability.LIMITS,
) -> Report:
    """Run both checkers. Raises MalformedHistory if the recording itself is invalid."""
    validate(history)
    result = linearizability.check(linearizability.resolve(history, events), limits)
    return Report(
        counts=_counts(history, events),
        violations=(*order.check(history, events), *result.violations),
        undecided=result.undecided,
    )


def check_replicas(logs: Mapping[str, Sequence[Event]]) -> list[Violation]:
    """Check that the nodes agree on every event they have, including its hash."""
    return list(order.replicas_agree(logs))


def _counts(history: Sequence[Operation], events: Sequence[Event]) -> dict[str, int]:
    counts = Counter(f"{type(op).__name__.lower()} {op.outcome}" for op in history)
    return {**counts, "events": len(events)}
