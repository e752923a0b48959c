"""Derives runs from steps: their status, and the model calls that each one made."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import zip_longest
from typing import Final

from statehouse.conversations._counting import count_calls
from statehouse.conversations.model.conversation import (
    EARLIER,
    FORK,
    INPUT,
    UPDATE,
    ConversationRun,
    Status,
    Step,
)
from statehouse.conversations.model.messages import (
    Message,
    TokenUsage,
    ids_of,
)

_UNFINISHED_STATUSES: Final[tuple[Status, ...]] = ("failed", "interrupted", "pending")
"""In order of precedence, for a run whose last steps differ in status."""


def runs_of(steps: Iterable[Step], *, has_earlier: bool) -> tuple[ConversationRun, ...]:
    """Group steps into runs. `has_earlier` says whether their page has a previous one."""
    groups: list[list[Step]] = []
    for step in steps:
        if not groups or step.starts_run or step.is_abandoned != groups[-1][-1].is_abandoned:
            groups.append([])
        groups[-1].append(step)
    runs = []
    responses = _responses_of_runs(groups)
    for index, (group, following) in enumerate(zip_longest(groups, groups[1:])):
        run = _run_of(group, responses[index], has_earlier=has_earlier)
        if run.status == "completed" and _stops_early(group[-1], following):
            run = replace(run, status="pending")
        runs.append(run)
    return tuple(runs)


def _run_of(steps: list[Step], responses: list[Message], *, has_earlier: bool) -> ConversationRun:
    """Summarize the steps of one run. `has_earlier` says whether their page has a previous one."""
    usage: dict[str, TokenUsage] = {}
    for message in responses:
        if message.usage is not None:
            usage[message.model] = usage.get(message.model, TokenUsage()) + message.usage
    first = steps[0]
    end_times = [step.ended_at for step in steps if step.ended_at]
    return ConversationRun(
        id=first.run_id or first.id,
        status=_status_of_run(steps),
        steps=tuple(steps),
        started_at=first.started_at,
        ended_at=max(end_times, default=None),
        usage=usage,
        is_partial=(has_earlier and not first.starts_run) or _lacks_inner_steps(steps),
        responses=tuple(responses),
    )


def _lacks_inner_steps(steps: Iterable[Step]) -> bool:
    subgraphs = [subgraph for step in steps for subgraph in step.subgraphs]
    return any(subgraph.earlier or _lacks_inner_steps(subgraph.steps) for subgraph in subgraphs)


def _stops_early(last: Step, following: list[Step] | None) -> bool:
    """Return whether a run had more to do after its last step, as when its caller disconnected."""
    if last.ends_run is not False or last.name in (UPDATE, EARLIER):
        return False
    # After a regeneration, the rest of the first run is on an abandoned branch.
    return not (following and (following[0].name == FORK or following[0].is_abandoned))


def _status_of_run(steps: list[Step]) -> Status:
    """Return the status of a run's last step, or of a step that ran in parallel with that one.

    Parallel steps have the same start time, and any of them can stop the run. For example, if two
    tools start together, and one fails before the other completes, the run has failed.
    """
    last_started_at = steps[-1].started_at
    last_statuses = {step.status for step in steps if step.started_at == last_started_at}
    for status in _UNFINISHED_STATUSES:
        if status in last_statuses:
            return status
    return "completed"


def _responses_of_runs(runs: list[list[Step]]) -> list[list[Message]]:
    """Return, for each run, one message for each of its model calls whose usage is known."""
    seen_ids: set[str] = set()
    evidence = [
        list(_evidence_of_calls(steps, set(seen_ids) if steps[0].is_abandoned else seen_ids))
        for steps in runs
    ]
    counted = iter(count_calls([of_step for of_run in evidence for of_step in of_run]))
    return [[reply for _ in of_run for reply in next(counted).responses] for of_run in evidence]


def _evidence_of_calls(
    steps: Iterable[Step], seen_ids: set[str]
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
