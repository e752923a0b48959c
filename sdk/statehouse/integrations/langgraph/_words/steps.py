"""Reads all steps of a thread, and selects the answer and the turn that led to it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.deleted import check_not_erased
from statehouse.conversations._threads.last_answer import page_answer
from statehouse.conversations._threads.reading import list_paths, read_page
from statehouse.conversations.model import EARLIER, FORK, INPUT, UPDATE, Conversation, Step
from statehouse.errors import InvalidRequestError, NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder.requests import (
    ANSWER_LOOKBACK_STEPS,
    answering_step,
    steps_by_end,
)
from statehouse.integrations.langgraph._decoder.steps import CALLED_TASK
from statehouse.integrations.langgraph._words.model import Kind
from statehouse.models.events import ReplayEvent
from statehouse.models.state import At

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class ThreadSteps:
    """The current branch of a thread at one point.

    Attributes:
        source: The thread and the point.
        steps: All steps, with those of subgraphs, in the order in which they ended.
        commits: The thread's commits that retention has kept, with their reads, by commit_ts.
        unplaced_count: How many subgraphs belong to no known step, and so are not in `steps`.
        end: The step that is explained, or None if there are no steps.
        end_kind: Why that step was selected.
        turn_start: The position in `steps` of the input that led to it. A turn that waited for a
            person has several runs, and the words can have got lost in any of them.
    """

    source: Source
    steps: Sequence[Step]
    commits: dict[int, ReplayEvent]
    unplaced_count: int
    end: Step | None
    end_kind: Kind
    turn_start: int

    @property
    def has_lost_history(self) -> bool:
        """Whether retention, a deletion or an erasure has taken some of the steps or commits."""
        return any(
            step.name == EARLIER or step.commit_ts not in self.commits for step in self.steps
        )


async def read_steps(
    client: AsyncStatehouse, agent_id: str, at: At | None, step_id: str
) -> ThreadSteps:
    """Read a thread. It ends with the step `step_id` if there is one, or else with its answer."""
    page = await read_page(client, agent_id, at)
    if page.framework != "langgraph":
        raise InvalidRequestError(
            f"words can be followed only in a LangGraph thread, and {agent_id!r} is not that"
        )
    check_not_erased(page)
    source = Source(client, agent_id, page.commit_ts)
    page, unplaced_count = await _with_all_subgraphs(source, page)
    events = client.replay(agent_id, None, page.commit_ts, with_reads=True, preview_bytes=0)
    commits = {event.commit_ts: event async for event in events}
    steps = list(steps_by_end(page.steps))
    end, end_kind = _end_of(page, steps, step_id)
    turn_start = _turn_start(page, end)
    return ThreadSteps(source, steps, commits, unplaced_count, end, end_kind, turn_start)


def parallel_tasks(steps: Sequence[Step], step: Step) -> list[Step]:
    """Return the tasks that ran beside a step, or beside a task whose subgraph has that step."""
    enclosing = [task for task in steps if any(item is step for item in steps_by_end([task]))]
    return [other for task in enclosing for other in steps if _are_parallel(task, other)]


def _are_parallel(one: Step, other: Step) -> bool:
    """Return whether two tasks began with the same state, so neither saw the other's result."""
    if one.task_id == other.task_id or one.resume is None or other.resume is None:
        return False
    # A `@task` shares a checkpoint with the code that calls it, but that code passes results on.
    if not all(step.is_task and step.name != CALLED_TASK for step in (one, other)):
        return False
    is_same_checkpoint = one.resume.checkpoint_id == other.resume.checkpoint_id
    return is_same_checkpoint and one.started_at == other.started_at


def is_whole_run(step: Step) -> bool:
    """Return whether a step stands for nodes whose results were not stored one by one.

    That is so with `durability="exit"`.
    """
    is_node = step.name not in (INPUT, UPDATE, FORK, EARLIER, "")
    return is_node and step.is_checkpoint


async def _with_all_subgraphs(source: Source, page: Conversation) -> tuple[Conversation, int]:
    """Add the subgraphs that no task leads to, and count those that belong to no step.

    With `durability="exit"`, a subgraph is stored, but the task that called it is not. It belongs
    to the first run that was committed after it.
    """
    known_paths = {page.path}
    for step in steps_by_end(page.all_steps):
        known_paths.update(subgraph.path for subgraph in step.subgraphs)
    whole_runs = [step for step in page.all_steps if is_whole_run(step)]
    whole_runs.sort(key=lambda step: step.commit_ts)
    by_run: dict[str, list[Conversation]] = {}
    unplaced_count = 0
    for path in sorted(await list_paths(source.client, source.agent_id, source.commit_ts)):
        if path in known_paths:
            continue
        subgraph = await _read_subgraph(source, path) if whole_runs else None
        if subgraph is None:
            unplaced_count += 1
            continue
        known_paths.update(step.path for step in steps_by_end(subgraph.steps))
        for run in subgraph.runs:  # A subgraph that keeps its state has one for each call.
            last_ts = run.steps[-1].commit_ts
            caller = next((step for step in whole_runs if step.commit_ts >= last_ts), None)
            if caller is None:
                unplaced_count += 1
            else:
                by_run.setdefault(caller.id, []).append(replace(subgraph, steps=run.steps))
    steps = []
    for step in page.steps:
        added = sorted(by_run.get(step.id, ()), key=lambda item: item.steps[-1].commit_ts)
        steps.append(replace(step, subgraphs=(*step.subgraphs, *added)) if added else step)
    return replace(page, steps=tuple(steps)), unplaced_count


async def _read_subgraph(source: Source, path: str) -> Conversation | None:
    with suppress(NotFoundError, TrimmedError):
        return await read_page(
            source.client, source.agent_id, source.commit_ts, path=path, with_abandoned=False
        )
    return None


def _end_of(page: Conversation, steps: Sequence[Step], step_id: str) -> tuple[Step | None, Kind]:
    """Select what `explain` does: the step that failed, a recent answer, or the last step."""
    for step in steps:
        if step.id == step_id:
            is_answer = any(item.role == "assistant" and item.text for item in step.messages)
            if step.status == "failed":
                return step, "failed"
            return step, "answer" if is_answer else "last step"
    for run in page.runs[-1:]:
        if run.status == "failed":
            # The other tasks of a failed step are cancelled, and count as failed too.
            failed = [step for step in steps_by_end(run.steps) if step.status == "failed"]
            return min(failed, key=lambda step: step.error.startswith("CancelledError")), "failed"
    answering = _last_editor(page, steps) or answering_step(page)
    recent = steps_by_end(page.steps[-ANSWER_LOOKBACK_STEPS:])
    if any(step is answering for step in recent):
        return answering, "answer"
    return (steps[-1] if steps else None), "last step"


def _last_editor(page: Conversation, steps: Sequence[Step]) -> Step | None:
    """Return the step that gave the last answer its final text, if that answer has an id.

    A later step may have the same text again, as the caller of a subgraph does.
    """
    answer, editor = page_answer(page), None
    if answer is None or not answer.id:
        return None
    for step in steps:
        for message in step.messages:
            if message.id == answer.id:
                editor = (editor or step) if message.text == answer.text else None
    return editor


def _turn_start(page: Conversation, end: Step | None) -> int:
    """Return how many steps, with those of subgraphs, precede the last input before a step."""
    start = position = 0
    for outer in page.steps:
        if outer.has_input:
            start = position
        steps = list(steps_by_end([outer]))
        if any(step is end for step in steps):
            break
        position += len(steps)
    return start
