"""Derives runs from steps: their status, and the model calls that each one made."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final, Protocol, TypeVar

from statehouse.conversations._counting import count_calls
from statehouse.conversations.model.messages import (
    Message,
    TokenUsage,
    ids_of,
)
from statehouse.conversations.model.step_names import (
    EARLIER,
    FORK,
    INPUT,
    UPDATE,
    Status,
)

_UNFINISHED_STATUSES: Final[tuple[Status, ...]] = ("failed", "interrupted", "pending")
"""In order of precedence, for a run whose last steps differ in status."""


class _Step(Protocol):
    """What a run needs of a `Step`."""

    @property
    def name(self) -> str: ...
    @property
    def status(self) -> Status: ...
    @property
    def started_at(self) -> datetime | None: ...
    @property
    def starts_run(self) -> bool: ...
    @property
    def ends_run(self) -> bool | None: ...
    @property
    def is_abandoned(self) -> bool: ...
    @property
    def messages(self) -> tuple[Message, ...]: ...
    @property
    def removed(self) -> tuple[Message, ...]: ...
    @property
    def recorded_replies(self) -> tuple[Message, ...]: ...
    @property
    def subgraphs(self) -> Sequence[_Subgraph]: ...


class _Subgraph(Protocol):
    @property
    def steps(self) -> Sequence[_Step]: ...
    @property
    def earlier(self) -> str | None: ...


_AnyStep = TypeVar("_AnyStep", bound=_Step)


def grouped(steps: Iterable[_AnyStep]) -> list[list[_AnyStep]]:
    """Return the steps of each run. No run has both current and abandoned steps."""
    groups: list[list[_AnyStep]] = []
    for step in steps:
        if not groups or step.starts_run or step.is_abandoned != groups[-1][-1].is_abandoned:
            groups.append([])
        groups[-1].append(step)
    return groups


def usage_by_model(responses: Iterable[Message]) -> dict[str, TokenUsage]:
    """Add up the tokens of each model."""
    usage: dict[str, TokenUsage] = {}
    for message in responses:
        if message.usage is not None:
            usage[message.model] = usage.get(message.model, TokenUsage()) + message.usage
    return usage


def lacks_inner_steps(steps: Iterable[_Step]) -> bool:
    """Return whether a subgraph began before the page that was read."""
    subgraphs = [subgraph for step in steps for subgraph in step.subgraphs]
    return any(subgraph.earlier or lacks_inner_steps(subgraph.steps) for subgraph in subgraphs)


def _stops_early(last: _Step, following: Sequence[_Step] | None) -> bool:
    """Return whether a run had more to do after its last step, as when its caller disconnected."""
    if last.ends_run is not False or last.name in (UPDATE, EARLIER):
        return False
    # After a regeneration, the rest of the first run is on an abandoned branch.
    return not (following and (following[0].name == FORK or following[0].is_abandoned))


def status_of_run(steps: Sequence[_Step], following: Sequence[_Step] | None) -> Status:
    """Return the status of a run's last step, or of a step that ran in parallel with that one.

    Parallel steps have the same start time, and any of them can stop the run. For example, if two
    tools start together, and one fails before the other completes, the run has failed.
    """
    last_started_at = steps[-1].started_at
    last_statuses = {step.status for step in steps if step.started_at == last_started_at}
    for status in _UNFINISHED_STATUSES:
        if status in last_statuses:
            return status
    return "pending" if _stops_early(steps[-1], following) else "completed"


def responses_of_runs(runs: Sequence[Sequence[_Step]]) -> list[list[Message]]:
    """Return, for each run, one message for each of its model calls whose usage is known."""
    seen_ids: set[str] = set()
    evidence = [
        list(_evidence_of_calls(steps, set(seen_ids) if steps[0].is_abandoned else seen_ids))
        for steps in runs
    ]
    counted = iter(count_calls([of_step for of_run in evidence for of_step in of_run]))
    return [[reply for _ in of_run for reply in next(counted).responses] for of_run in evidence]


def _evidence_of_calls(
    steps: Iterable[_Step], seen_ids: set[str]
) -> Iterator[tuple[list[Message], tuple[Message, ...]]]:
    """Yield what each step created, as opposed to received or edited, and its recorded replies."""
    for step in steps:
        # A subgraph's messages also appear in its parent, with the same ids, maybe in a later run.
        for subgraph in step.subgraphs:
            yield from _evidence_of_calls(subgraph.steps, seen_ids)
        seen_ids |= ids_of(step.removed)
        created = [item for item in step.messages if not item.id or item.id not in seen_ids]
        seen_ids |= ids_of(created)
        yield [] if step.name in (INPUT, EARLIER) else created, step.recorded_replies
