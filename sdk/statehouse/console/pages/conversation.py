"""The conversation view of an agent that a framework wrote: a transcript, and the selected step."""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from statehouse import ABSENT, NotFoundError, ReplayEvent, StateResult, TrimmedError
from statehouse.console.memory import Access, Memory, accesses, read_memory
from statehouse.console.pages.call import prompts_of
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.console.transcript import (
    Position,
    Transcript,
    flatten,
    nested_steps,
    read_transcript,
)
from statehouse.conversations import Step, causes, is_framework_key
from statehouse.conversations.causes import applied_at

MEMORIES_SHOWN: Final = 12
"""Maximum number of reads, and of writes, that are shown with their values."""
MEMORIES_UNFOLDED: Final = 2
"""The number of reads that are not folded away, unless more have changed."""
APPLICATION_KEYS_SHOWN: Final = 12
_RECORDED_CALL_KEY: Final = re.compile(
    r"runs/[^/]+/((calls|requests|responses|parts)/\d{6}|recorder$)"
)


async def locate(
    context: RequestContext, view: NamespaceView, paths: list[str]
) -> tuple[Transcript, list[Access]]:
    """Read the page that the URL specifies, and the memory that its steps used."""
    agent_id, at = context.text("id"), view.point(context.number("at"))
    position = Position(
        at=at,
        path=context.text("path") or await _default_path(view, agent_id, at, paths),
        step_id=context.text("step"),
        before=context.text("before"),
        upto=context.number("upto"),
    )
    transcript = await read_transcript(view, agent_id, position)
    entries = await accesses(view, agent_id, transcript.steps)
    # Hide the middleware steps that did nothing.
    return transcript.without_idle_hooks({access.step.id for access in entries}), entries


async def _default_path(view: NamespaceView, agent_id: str, at: int, paths: list[str]) -> str:
    """Return the main conversation or, if the agent has none, the one that a commit wrote."""
    if "" in paths or not paths:
        return ""
    events = await view.events(agent_id, end_ts=at, last=1, preview_bytes=0)
    decoded = await view.decode_commits(agent_id, events)
    written_paths = (step.path for commit in decoded.values() for step in commit.steps)
    return next((path for path in written_paths if path in paths), paths[0])


async def variables(
    context: RequestContext, view: NamespaceView, paths: list[str]
) -> dict[str, Any]:
    """Return the template variables of the transcript and of its selected step."""
    agent_id, at = context.text("id"), view.point(context.number("at"))
    (transcript, entries), selection, keys = await asyncio.gather(
        locate(context, view, paths),
        view.selection(agent_id, at),
        _application_keys(view, agent_id, at),
    )
    step = transcript.selected
    reads = _reads_up_to(transcript, entries)
    writes = [access for access in entries if access.is_write and access.step is step]
    ordered, changed_count = await _by_priority(view, transcript, reads)
    read_memories, written_memories, state, prompts = await asyncio.gather(
        _memories(view, ordered),
        _memories(view, writes),
        _state(view, transcript),
        prompts_of(view, agent_id, step),
    )
    by_step: dict[str, list[Access]] = {}
    for access in entries:
        by_step.setdefault(access.step.id, []).append(access)
    return {
        "accesses": by_step,
        "agent_id": agent_id,
        "is_other_commit": selection is not None
        and _is_application_commit(agent_id, selection.event),
        "other_keys": keys,
        "page_arguments": {
            "id": agent_id,
            "path": transcript.conversation.path,
            "before": context.text("before"),
            "upto": context.number("upto"),
        },
        "paths": [] if "" in paths else paths,
        "prompts": prompts,
        "reads": read_memories,
        "reads_changed": changed_count,
        "reads_unfolded": max(changed_count, MEMORIES_UNFOLDED),
        "reads_omitted": len(reads) - len(read_memories),
        "selection": selection,
        "state": state,
        "transcript": transcript,
        "writes": written_memories,
        "writes_omitted": len(writes) - len(written_memories),
    }


def _reads_up_to(transcript: Transcript, entries: list[Access]) -> list[Access]:
    """Return the versions that the page's steps read up to the selected one, latest step first.

    Earlier steps are included because a model's reply usually relies on an earlier tool's reads.
    """
    if transcript.selected is None:
        return []
    latest: dict[tuple[str, str, str, int], Access] = {}
    # A step's subgraphs are listed after it, but they ran before it ended.
    last = [transcript.selected, *nested_steps(transcript.selected)][-1]
    order = [step.id for step in flatten(transcript.conversation.steps)]
    earlier_ids = set(order[: order.index(last.id) + 1])
    if transcript.conversation.framework == "langgraph":
        earlier_ids -= _parallel_steps(transcript.conversation.steps, transcript.selected)
    position = {step_id: index for index, step_id in enumerate(order)}
    for access in sorted(entries, key=lambda access: -position[access.step.id]):
        read = access.target
        if access.step.id in earlier_ids and not access.is_write:
            latest.setdefault((read.namespace, read.agent_id, read.key, read.version), access)
    return list(latest.values())


async def _by_priority(
    view: NamespaceView, transcript: Transcript, reads: list[Access]
) -> tuple[list[Access], int]:
    """Return the reads with the likeliest causes first, and how many of those had changed."""
    reads = reads[: causes.MEMORIES_COMPARED_MAX]
    replaced = await asyncio.gather(
        *(causes.replaced_value(view.client, access.target) for access in reads)
    )
    changed = {
        access.target for access, old in zip(reads, replaced, strict=True) if old is not ABSENT
    }
    runs_ago = {
        step.id: age
        for age, run in enumerate(reversed(transcript.conversation.runs))
        for step in flatten(run.steps)
    }

    def priority(access: Access) -> tuple[bool, int, int]:
        read = access.target
        return causes.priority(read, is_changed=read in changed, runs_ago=runs_ago[access.step.id])

    return sorted(reads, key=priority), len(changed)


def _parallel_steps(steps: Sequence[Step], selected: Step) -> set[str]:
    """Return the ids of the steps on other branches of a graph that ran alongside a step."""
    for outer in steps:
        if any(step is selected for step in flatten([outer])):
            # The tasks of one LangGraph superstep have the same start time.
            siblings = [
                step
                for step in steps
                if step is not outer and step.started_at and step.started_at == outer.started_at
            ]
            inner = (_parallel_steps(subgraph.steps, selected) for subgraph in outer.subgraphs)
            return {step.id for step in flatten(siblings)}.union(*inner)
    return set()


async def _memories(view: NamespaceView, entries: list[Access]) -> list[tuple[Access, Memory]]:
    page = entries[:MEMORIES_SHOWN]
    memories = await asyncio.gather(
        *(read_memory(view, access.target, with_origin=not access.is_write) for access in page)
    )
    return list(zip(page, memories, strict=True))


async def _state(view: NamespaceView, transcript: Transcript) -> dict[str, Any]:
    """Return the state after the selected step, without the messages."""
    if step := transcript.selected:
        with suppress(NotFoundError, TrimmedError):
            agent_id = transcript.conversation.agent_id
            return dict((await view.conversation(agent_id, applied_at(step), step.path, 1)).state)
    return {}


async def _application_keys(view: NamespaceView, agent_id: str, at: int) -> list[StateResult]:
    """Return keys that the application wrote to the same agent."""
    groups = await view.key_groups(agent_id, at, limit=APPLICATION_KEYS_SHOWN)
    records = (record for group in groups for record in group.records)
    return [
        record
        for record in records
        if not is_framework_key(agent_id, record.key) and not _RECORDED_CALL_KEY.match(record.key)
    ]


def _is_application_commit(agent_id: str, event: ReplayEvent) -> bool:
    return not any(is_framework_key(agent_id, operation.key) for operation in event.operations)
