"""Rebuilds the files of a deep agent, and finds which of them each task changed.

deepagents keeps its files in a `DeltaChannel`, so most checkpoints store no value for them. A
decoder cannot run a reducer, but this one is known: a write replaces a path, and None deletes it.
It is assumed only if a checkpoint's metadata names a prebuilt agent and all writes have that form.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, Final

from statehouse.conversations._files import FILES, Files, is_files, update_between, updated
from statehouse.conversations._formats.content import as_dict
from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph._decoder.changes import Edge
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader, Task
from statehouse.integrations.langgraph._decoder.serialization import MESSAGES

UNKNOWN_REDUCER: Final = Placeholder.of("unsupported", "rebuilt by the application's reducer")

_PREBUILT_AGENTS: Final = ("deepagents", "langchain_create_agent")
"""Values of `ls_integration`. The second is a subagent, or has only the `FilesystemMiddleware`."""
_WRITING_TOOLS: Final = ("write_file", "edit_file")
_ANCESTORS_PER_READ: Final = 64


def is_deep_agent(checkpoint: Checkpoint) -> bool:
    """Return whether a checkpoint's channel `files`, if it has one, is that of deepagents."""
    return checkpoint.metadata.get("ls_integration") in _PREBUILT_AGENTS


async def edges_back_from(reader: GraphReader, checkpoint: Checkpoint) -> AsyncIterator[Edge]:
    """Yield a checkpoint and then each of its ancestors, with its parent."""
    visited = set()  # Malformed data may have a cycle.
    while checkpoint.parent_id and checkpoint.id not in visited:
        visited.add(checkpoint.id)
        chain = await reader.ancestry(checkpoint, _ANCESTORS_PER_READ)
        for child, parent in pairwise(reversed(chain)):
            yield parent, child
        checkpoint = chain[0]
    yield None, checkpoint


def writes_files(parent: Checkpoint | None, child: Checkpoint) -> bool:
    """Return whether the channel has another version in a checkpoint than in its parent."""
    return child.versions.get(FILES) != (parent.versions.get(FILES) if parent else None)


async def read_files(reader: GraphReader, checkpoint: Checkpoint | None) -> Files | Placeholder:
    """Return the files of a checkpoint: the last snapshot, with the writes since."""
    if checkpoint is None:
        return {}
    seed, writers = await _since_snapshot(reader, checkpoint)
    if seed.loss:
        return seed.loss
    (snapshot,) = await reader.values([(seed, FILES)])
    files = with_writes({}, [snapshot or {}])
    for tasks in await reader.tasks(writers):
        writes = [value for task in tasks for value in task.values(FILES)]
        # Without this write, an old version of some file would pass for the current one.
        files = with_writes(files, writes or [Placeholder.of("trimmed", "deleted writes")])
    return files


async def _since_snapshot(
    reader: GraphReader, checkpoint: Checkpoint
) -> tuple[Checkpoint, list[Checkpoint]]:
    """Return the checkpoint to start from, and those whose tasks wrote files since, oldest first.

    The results of all other tasks stay unread. They can be far larger, as screenshots are.
    """
    seed, writers, descendants = checkpoint, [], []
    async for parent, seed in edges_back_from(reader, checkpoint):
        if FILES in seed.stored_channels or FILES not in seed.versions:
            break
        if parent is None:
            return replace(seed, loss=Placeholder.of("trimmed", "deleted checkpoints")), []
        descendants.append(seed)
        if writes_files(parent, seed):
            writers.append(parent)
    return await reader.locate_seed(seed, FILES, descendants), writers[::-1]


def with_writes(files: Files | Placeholder, writes: Iterable[Any]) -> Files | Placeholder:
    """Apply writes to files. The result is a placeholder if any of them cannot be read."""
    for write in writes:
        match write:
            case {"__overwrite__": value} | {"type": "__overwrite__", "value": value}:
                files, write = {}, value or {}
        if isinstance(write, Placeholder):
            files = write
        elif not is_files(write):
            return UNKNOWN_REDUCER
        elif not isinstance(files, Placeholder):
            files = updated(files, write)
    return files


async def changed_files(
    reader: GraphReader, parent: Checkpoint | None, child: Checkpoint
) -> Files | None:
    """Return the update between two checkpoints, or None if either's files cannot be read."""
    before, after = await read_files(reader, parent), await read_files(reader, child)
    if isinstance(before, Placeholder) or isinstance(after, Placeholder):
        return None
    return update_between(before, after)


async def with_changed_files_only(
    reader: GraphReader, checkpoint: Checkpoint, tasks: Sequence[Task]
) -> list[Task]:
    """Return a checkpoint's tasks without the files that they wrote back unchanged.

    A subagent returns all files, whichever it touched. Each task is compared with the result of
    those that apply before it. So if one subagent edits a file and a parallel one then returns its
    old copy, both have changed it.
    """
    if not is_deep_agent(checkpoint) or not any(map(_may_repeat_files, tasks)):
        return list(tasks)
    narrowed = []
    before = await read_files(reader, checkpoint)
    for task in tasks:
        after = with_writes(before, task.values(FILES))
        if isinstance(before, Placeholder) or isinstance(after, Placeholder):
            return list(tasks)
        writes = [(name, value) for name, value in task.writes if name != FILES]
        if update := update_between(before, after):
            writes.append((FILES, update))
        narrowed.append(replace(task, writes=writes))
        before = after
    return narrowed


def _may_repeat_files(task: Task) -> bool:
    """False for the usual write, by a tool that changes one file. That needs no rebuilding."""
    writes = task.values(FILES)
    if len(writes) != 1:
        return bool(writes)
    tools = [as_dict(message).get("name") for message in task.messages(MESSAGES)]
    return len(tools) != 1 or tools[0] not in _WRITING_TOOLS
