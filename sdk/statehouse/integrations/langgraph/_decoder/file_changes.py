"""Finds the step that last changed one of a deep agent's files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations import list_paths
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._files import FILES, files_in, is_files
from statehouse.conversations.model import INPUT, Placeholder, Step
from statehouse.integrations.langgraph._decoder.changes import MessageChannel
from statehouse.integrations.langgraph._decoder.files import (
    edges_back_from,
    read_files,
    writes_files,
)
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._decoder.serialization import MESSAGES
from statehouse.integrations.langgraph._decoder.steps import (
    StepBuilder,
    read_pending,
    read_transitions,
)

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


class FileChange(NamedTuple):
    """One change of a file.

    Attributes:
        step: The step that made it.
        before: The file's record before that: None if it did not exist, or a placeholder.
        after: Its new record, or None if the step deleted it.
    """

    step: Step
    before: Any
    after: Any


@for_both_clients
async def last_changes(
    client: AsyncStatehouse, agent_id: str, step: Step, file: str, at: int | None
) -> tuple[FileChange | None, FileChange | None]:
    """Return the last change of a file up to a step in that step's graph, and its origin.

    The two differ if a subagent returned the file, or was given it. Both are None if history no
    longer has the change. `at` is the commit at which the step was read, or None for the latest.
    """
    pinned: Any = client.as_of(at, agent_id)
    source = Source(client, agent_id, (await pinned).commit_ts)
    history = _FileHistory(source, await list_paths(client, agent_id, source.commit_ts), file)
    change = await history.last_change(step)
    return change, await history.origin(change) if change else None


class _FileHistory:
    """The changes of one file in a thread. `paths` are those of all the thread's graphs."""

    def __init__(self, source: Source, paths: Sequence[str], file: str) -> None:
        self._source = source
        self._paths = paths
        self._file = file

    async def last_change(self, step: Step) -> FileChange | None:
        """Return a step's own change, or else the last in its graph up to there, if it is known."""
        if step.resume is None or not step.resume.checkpoint_id:
            return None
        reader, checkpoint = await self._open(step.path, step.resume.checkpoint_id)
        if self._file not in files_in(step.updates):
            return await self._last_up_to(reader, checkpoint)
        # A step resumes from the checkpoint that applied it, or if none has, from the one before.
        *parents, _ = await reader.ancestry(checkpoint, 2)
        for parent, child in ((parents[0] if parents else None, checkpoint), (checkpoint, None)):
            for change in await self._changes(reader, parent, child):
                if change.step.id == step.id:
                    return change
        return None

    async def origin(self, change: FileChange) -> FileChange:
        """Follow a change that was only passed on, by a subagent's input or by its result."""
        visited = set()
        while change.step.id not in visited:
            visited.add(change.step.id)
            if change.step.name == INPUT:
                earlier = await self._in_caller(change.step)
            else:
                earlier = await self._in_subagent(change.step)
            if earlier is not None and earlier.after == change.after:
                change = earlier
        return change

    async def _in_caller(self, step: Step) -> FileChange | None:
        if step.resume is None:
            return None
        _, checkpoint = await self._open(step.path, step.resume.checkpoint_id)
        if checkpoint.caller is None:
            return None
        return await self._last_up_to(*await self._open(*checkpoint.caller))

    async def _in_subagent(self, step: Step) -> FileChange | None:
        path = next((path for path in self._paths if path.endswith(f":{step.task_id}")), None)
        if path is None:
            return None
        reader = GraphReader(self._source, path)
        latest = await reader.latest(1)
        change = await self._last_up_to(reader, latest) if latest else None
        # If the subagent never touched the file, its result overwrote a parallel task's change.
        return change if change and change.step.name != INPUT else None

    async def _open(self, path: str, checkpoint_id: str) -> tuple[GraphReader, Checkpoint]:
        reader = GraphReader(self._source, path)
        (checkpoint,) = await reader.checkpoints([(checkpoint_id, self._source.commit_ts)])
        return reader, checkpoint

    async def _last_up_to(self, reader: GraphReader, checkpoint: Checkpoint) -> FileChange | None:
        async for parent, child in edges_back_from(reader, checkpoint):
            if FILES not in child.versions or (parent and parent.loss):
                break
            if writes_files(parent, child) and await self._may_change(reader, parent, child):
                changes = await self._changes(reader, parent, child)
                if changes:
                    return changes[-1]
        return None

    async def _may_change(
        self, reader: GraphReader, parent: Checkpoint | None, child: Checkpoint
    ) -> bool:
        """Rule out most checkpoints by their writes, which is much faster than decoding them."""
        if parent is None or FILES in child.stored_channels:
            return True
        (tasks,) = await reader.tasks([parent])
        writes = [value for task in tasks for value in task.values(FILES)]
        return any(not is_files(write) or self._file in write for write in writes)

    async def _changes(
        self, reader: GraphReader, parent: Checkpoint | None, child: Checkpoint | None
    ) -> list[FileChange]:
        """Return the changes between two checkpoints, or after one, in the order they apply."""
        channel = MessageChannel(reader, MESSAGES)
        if child is not None:
            (transition,) = await read_transitions(reader, channel, [(parent, child)])
        elif parent is not None:
            transition = await read_pending(reader, channel, parent)
        steps = StepBuilder(reader.keys.ns, MESSAGES).steps(transition)
        steps = [step for step in steps if self._file in files_in(step.updates)]
        if not steps:
            return []
        order = {task.id: index for index, task in enumerate(transition.tasks)}
        steps.sort(key=lambda step: order.get(step.task_id, len(order)))
        files = await read_files(reader, parent)
        record = files if isinstance(files, Placeholder) else files.get(self._file)
        changes = []
        for step in steps:
            changes.append(FileChange(step, record, files_in(step.updates)[self._file]))
            record = changes[-1].after
        return changes
