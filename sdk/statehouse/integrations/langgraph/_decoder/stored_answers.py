"""Reads the answers that LangGraph gives again to `interrupt()` when it reruns a task."""

from collections.abc import Sequence
from itertools import groupby

from statehouse.conversations._decoding.decoders import StoredAnswer
from statehouse.conversations.model import Interrupt
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader, Task
from statehouse.integrations.langgraph._decoder.steps import (
    CALL_PATH_PREFIX,
    NULL_TASK_ID,
    interrupts_in,
)
from statehouse.integrations.langgraph._format.layout import ERROR, INTERRUPT, RESUME, stop_of


async def stored_answers(
    graphs: Sequence[tuple[GraphReader, Checkpoint | None]],
) -> list[StoredAnswer]:
    """Return the answers of unfinished tasks, in the main graph and the subgraphs they run.

    Each graph comes with its latest checkpoint.
    """
    tasks: list[list[Task]] = []
    for reader, head in graphs:
        if head is not None and not head.loss:
            (attempts,) = await reader.tasks([head])
            attempts = sorted(attempts, key=lambda task: (task.id, task.commit_ts))
            tasks += [list(group) for _, group in groupby(attempts, lambda task: task.id)]
    asking = [attempts for attempts in tasks if attempts[0].id != NULL_TASK_ID]
    answers = [item for attempts in filter(_is_reused, asking) for item in _answers_of(attempts)]
    has_failure = any(attempts[-1].values(ERROR) for attempts in asking)
    if not has_failure or any(attempt.answers for attempts in asking for attempt in attempts):
        return answers
    # A task that failed before it got to its `interrupt()` has not yet taken the answer.
    question = next((_question_of(item) for item, *_ in asking if item.values(INTERRUPT)), None)
    untaken = [attempts[-1] for attempts in tasks if attempts[0].id == NULL_TASK_ID]
    return [StoredAnswer(question, value) for task in untaken[:1] for value in task.values(RESUME)]


def _is_reused(attempts: list[Task]) -> bool:
    """Return whether a task will run again, or is a `@task` whose caller gets its result again."""
    last = attempts[-1]
    channels = {name for name, _ in last.writes} - {RESUME}
    return not channels or stop_of(channels) is not None or last.path.startswith(CALL_PATH_PREFIX)


def _answers_of(attempts: list[Task]) -> list[StoredAnswer]:
    answers, question = [], None
    for attempt in attempts:
        answers += [StoredAnswer(question, answer) for answer in attempt.answers]
        question = _question_of(attempt) or question
    return answers


def _question_of(attempt: Task) -> Interrupt | None:
    questions = [item for value in attempt.values(INTERRUPT) for item in interrupts_in(value)]
    return questions[-1] if questions else None
