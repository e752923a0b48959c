"""Orders the steps that were decoded from single commits, and finds where their turns begin."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from statehouse.conversations.model import INPUT, Step

_EARLIEST_TIME: Final = datetime.min.replace(tzinfo=UTC)

_TURN_STARTS: Final = (INPUT, "fork")
"""The names of the steps that begin a turn even without a message of the user."""


def has_question(step: Step) -> bool:
    """Return whether a step has a message of the user."""
    return any(message.role == "user" for message in step.messages)


def starts_turn(step: Step) -> bool:
    """Return whether a step begins a new turn.

    The rule: a turn begins with a run that has new input. A run that only resumes, after an
    approval or a failure, continues its turn, because it still uses what was read before. For
    example, `invoke({"messages": [question]})` begins a turn and `invoke(Command(resume=True))`
    does not.
    """
    return step.starts_run and (has_question(step) or step.name in _TURN_STARTS)


def in_start_order(
    steps: Sequence[Step], commit_times: Mapping[int, datetime | None]
) -> list[Step]:
    """Return the steps that some commits recorded, each once, in the order in which they began.

    Args:
        steps: The steps, in commit order.
        commit_times: The times to use for steps that have no start time, by commit_ts.
    """
    # LangGraph records a step twice: with the task's result, and with the checkpoint that applies
    # that result. The checkpoint is more exact, and usually later. Only it shows that a run ended.
    distinct: dict[tuple[str, str], Step] = {}
    for step in steps:
        known = distinct.get((step.path, step.id))
        if known is None or step.ends_run or not known.ends_run:
            distinct[step.path, step.id] = step

    # The order of commits does not show where a turn begins, because LangGraph may commit an
    # input after the first steps that it caused. The start times do.
    def start_of(step: Step) -> tuple[datetime, bool, int]:
        started_at = step.started_at or commit_times.get(step.commit_ts) or _EARLIEST_TIME
        # A resumed step has no start time of its own, and may get that of the step after it.
        continues_run = not step.starts_run
        return started_at, continues_run, step.commit_ts

    return sorted(distinct.values(), key=start_of)
