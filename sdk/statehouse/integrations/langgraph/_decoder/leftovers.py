"""Finds what a fork has inherited of the tasks that ran after its checkpoint.

With LangGraph's default `durability="async"`, the next tasks start while a checkpoint is still
being stored. So their results, and whole subgraphs, can be committed first, and LangGraph would
reuse them. Checkpoint ids increase over time, also from a checkpoint to those of its subgraphs.
"""

from statehouse._values.names import name_or_segment
from statehouse.conversations._decoding.decoders import Leftovers
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.content import as_dict, as_text
from statehouse.conversations.model import Step
from statehouse.integrations.langgraph._decoder.graph import GraphReader
from statehouse.integrations.langgraph._decoder.resume_code import graph_guard
from statehouse.integrations.langgraph._format.layout import (
    NEWEST,
    GraphKeys,
    checkpoint_key_of,
    writes_prefix_of,
)


async def leftovers_of(source: Source, step: Step) -> Leftovers | None:
    """Return the results of later tasks in a new fork at a step's `resume`."""
    if step.resume is None or step.status != "completed":
        return None  # The fork is in the middle of a superstep, and keeps the step's siblings.
    reader, checkpoint_id = GraphReader(source, step.path), step.resume.checkpoint_id
    graph = reader.keys
    if await source.keys(graph.task_writes(checkpoint_id, step.task_id), limit=1):
        return None  # Likewise: no checkpoint has applied the step.

    keys = await _later_writes(source, graph, checkpoint_id)
    (newest_rows,) = await source.read(source.prefix(NEWEST))
    for row in newest_rows:
        subgraph = GraphKeys(source.agent_id, name_or_segment(row.key.removeprefix(NEWEST)))
        if subgraph != graph and as_text(row.value) > checkpoint_id:
            keys += await _later_calls(source, subgraph, step.path, checkpoint_id)
    if not keys:
        return None
    (checkpoint,) = await reader.checkpoints([(checkpoint_id, source.commit_ts)])
    is_typescript = checkpoint.is_typescript
    return Leftovers(keys, lambda at: graph_guard(at, is_typescript=is_typescript).check_parts)


async def _later_writes(source: Source, graph: GraphKeys, checkpoint_id: str) -> list[str]:
    """Return the pending writes of a checkpoint, and of later ones that the fork does not have."""
    other_branches = await source.keys(graph.checkpoints, after=graph.checkpoint(checkpoint_id))
    keys = await source.keys(graph.all_writes, after=graph.writes(checkpoint_id))
    return [key for key in keys if checkpoint_key_of(key) not in other_branches]


async def _later_calls(
    source: Source, subgraph: GraphKeys, caller: str, checkpoint_id: str
) -> list[str]:
    """Return the keys of a subgraph that its calls from a checkpoint, or a later one, wrote.

    A subgraph that keeps its state between calls goes back to its earlier checkpoint, as after a
    rollback: that reads its values from history once `NEWEST` is gone.
    """
    (rows,) = await source.read(source.prefix(subgraph.checkpoints))
    later, kept_at = [], 0
    for row in rows:
        parents = as_dict(as_dict(as_dict(row.value).get("metadata")).get("parents"))
        if as_text(parents.get(caller)) >= checkpoint_id:
            later.append(row.key)
        else:
            kept_at = max(kept_at, row.commit_ts)
    if not later:
        return []
    (chunks,) = await source.client.read(source.prefix(subgraph.channels), preview_bytes=0)
    writes = await source.keys(subgraph.all_writes, after=writes_prefix_of(later[0]))
    later_chunks = [row.key for row in chunks if row.commit_ts > kept_at]
    return [subgraph.newest, *later_chunks, *writes, *reversed(later)]
