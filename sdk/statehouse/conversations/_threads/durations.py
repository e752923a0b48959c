"""Works out how long steps ran, without the pauses before they were resumed.

A run that waits for approval ends, so that pause lies between two runs. A killed run leaves no
record of its end: the call that resumes it completes the same task, whose subagents and parallel
tasks then have steps from both sides of the pause. The first step after it has `starts_run`.

No step starts or ends during a pause. So a pause is a gap between two consecutive recorded times.
LangGraph does not store when a run was resumed, so that gap also holds the first step after the
pause. Leaving it out makes the duration a lower bound.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

from statehouse.conversations.model import FORK, UPDATE, Step

_TASK_CALL: Final = "task"
"""The name of the step for a call of a LangGraph `@task`."""


class _Resumption(NamedTuple):
    """The last time known to precede a pause, and the times at which it may have ended."""

    since: datetime
    possible_ends: list[datetime]


def working_time(steps: Sequence[Step], *, stopped_at: datetime | None = None) -> timedelta:
    """Return how long the steps of one run or subagent ran, with their subagents.

    Args:
        steps: The outermost steps.
        stopped_at: The last time of the unfinished run that they resume, if any.
    """
    times = sorted(filter(None, {stopped_at, *_times(steps)}))
    gaps = {end: end - start for start, end in pairwise(times)}
    pause_ends: set[datetime] = set()
    for since, possible_ends in _resumptions(steps, stopped_at):
        ends = [end for end in possible_ends if end > since]
        if not ends:
            continue
        # Nothing shows which results were stored before a kill, so assume the longest gap. It may
        # be known already: a subagent, its caller and its siblings resume after the same pause.
        ends += [known for known in pause_ends if since < known <= max(ends)]
        pause_ends.add(max(ends, key=gaps.__getitem__))
    return sum((gap for end, gap in gaps.items() if end not in pause_ends), timedelta())


def has_untimed_step(steps: Sequence[Step]) -> bool:
    """Return whether `working_time` leaves out a step together with the pause before it."""
    for index, step in enumerate(steps):
        is_resumed = step.starts_run and not step.has_input and step.name not in (FORK, UPDATE)
        is_graph_step = step.resume is not None and bool(step.resume.checkpoint_id)
        if (is_resumed and is_graph_step) or _ends_of_resumed_calls(steps, index):
            return True
        if any(has_untimed_step(subgraph.steps) for subgraph in step.subgraphs):
            return True
    return False


def _times(steps: Sequence[Step]) -> Iterator[datetime | None]:
    for step in steps:
        yield step.started_at
        yield step.ended_at
        for subgraph in step.subgraphs:
            yield from _times(subgraph.steps)


def _resumptions(steps: Sequence[Step], since: datetime | None) -> list[_Resumption]:
    """Return where the steps were resumed, earliest first, so a subagent before its caller."""
    found = []
    for index, step in enumerate(steps):
        for subgraph in step.subgraphs:
            found += _resumptions(subgraph.steps, None)
        if since and step.starts_run and not step.has_input:
            found.append(_Resumption(since, _possible_ends(steps[index:])))
        since = step.ended_at or since
        if since and (ends := _ends_of_resumed_calls(steps, index)):
            found.append(_Resumption(since, ends))
    return sorted(found, key=lambda item: max(item.possible_ends, default=item.since))


def _ends_of_resumed_calls(steps: Sequence[Step], index: int) -> list[datetime]:
    """If the step at `index` stopped, return the end times of the `@task` calls that follow it.

    A resumed `@entrypoint` is stored only when it ends, and only that step has `starts_run`. The
    tasks that it called after the pause are stored before it, as part of the run that stopped.
    """
    stopped = steps[index]
    if stopped.status not in ("interrupted", "failed") or stopped.name == _TASK_CALL:
        return []
    calls = takewhile(lambda step: step.name == _TASK_CALL, steps[index + 1 :])
    return [call.ended_at for call in calls if call.ended_at]


def _possible_ends(steps: Sequence[Step]) -> list[datetime]:
    """Return the times from the first step to the next checkpoint, and its subagents' starts."""
    times = []
    for step in steps:
        if step.resume != steps[0].resume:  # Parallel steps lead to the same checkpoint.
            if step.resume and step.resume.checkpoint_id:
                times.append(step.started_at)  # The kill may have lost only that checkpoint.
            break
        times += [step.started_at, step.ended_at]
        times += [first.started_at for subgraph in step.subgraphs for first in subgraph.steps[:1]]
    return list(filter(None, times))
