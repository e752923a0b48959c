"""Works out how long steps ran, without the pauses before they were resumed.

A run that waits for approval ends, so that pause lies between two runs. A killed run leaves no
record of its end: the call that resumes it completes the same task, whose subagents and parallel
tasks then have steps from both sides of the pause. The first step after it has `starts_run`.

No step starts or ends during a pause. So a pause is a gap between two consecutive recorded times,
and it takes with it the time of the one step that ends it, whose start is not stored.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from typing import NamedTuple

from statehouse.conversations.model import Step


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


def _times(steps: Sequence[Step]) -> Iterator[datetime | None]:
    for step in steps:
        yield step.started_at
        yield step.ended_at
        for subgraph in step.subgraphs:
            yield from _times(subgraph.steps)


def _resumptions(steps: Sequence[Step], since: datetime | None) -> list[_Resumption]:
    """Return the earliest first. A subagent's precedes its caller's, and is more exact."""
    found = []
    for index, step in enumerate(steps):
        for subgraph in step.subgraphs:
            found += _resumptions(subgraph.steps, None)
        if since and step.starts_run and not step.has_input:
            found.append(_Resumption(since, _possible_ends(steps[index:])))
        since = step.ended_at or since
    return sorted(found, key=lambda item: max(item.possible_ends, default=item.since))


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
