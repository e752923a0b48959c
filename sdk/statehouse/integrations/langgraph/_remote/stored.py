"""Compares a request with what is stored, to tell its repeat from another request with its key.

What was erased since cannot be compared, and counts as equal: it was stored under the same name.
"""

from collections.abc import Sequence

from statehouse import AsyncStatehouse, Get, StateResult
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._format.layout import GraphKeys, Packed
from statehouse.integrations.langgraph._remote.raw_codec import CODEC, raw_checkpoint
from statehouse.integrations.langgraph._remote.values import RawCheckpoint
from statehouse.integrations.langgraph._saver.loading.reader import load
from statehouse.integrations.langgraph._saver.records import pack_records
from statehouse.integrations.langgraph._saver.writing.group_commit import TaskResult


async def record_of(client: AsyncStatehouse, new: RawCheckpoint, at: int | None) -> StateResult:
    """Read the record that has the id of a checkpoint."""
    return await client.get_state(new.graph.thread, new.graph.checkpoint(new.id), at=at)


async def is_same(client: AsyncStatehouse, new: RawCheckpoint, record: StateResult) -> bool:
    """Return whether a record is this checkpoint. Raises LostValueError if it lacks a value."""
    stored = raw_checkpoint(await load(client, CODEC, new.graph, record))
    # It may also have values of its parent that the graph does not declare.
    values = {name: stored.values[name] for name in stored.values.keys() & new.values}
    return stored._replace(values=values, writes=[]) == new


async def had_checkpoint(client: AsyncStatehouse, new: RawCheckpoint, commit_ts: int) -> bool:
    """Return whether the thread had a checkpoint with this id, and no other values, at a commit.

    `is_same` would deny some repeats: a checkpoint loses its parent when that is deleted.
    """
    record = await record_of(client, new, commit_ts)
    if not record.exists:
        return record.erased
    try:
        values = raw_checkpoint(await load(client, CODEC, new.graph, record)).values
    except LostValueError:
        return True
    return all(values[name] == new.values[name] for name in values.keys() & new.values)


async def had_writes(
    client: AsyncStatehouse, graph: GraphKeys, packed: Sequence[Packed], commit_ts: int
) -> bool:
    """Return whether a task had writes after a commit: these, or earlier ones, which win."""
    records = pack_records(packed)
    rows = await client.read(*(Get(graph.thread, key, at=commit_ts) for key in records))
    return all(
        row.erased or (row.exists and (row.commit_ts < commit_ts or row.value == record))
        for row, record in zip(rows, records.values(), strict=True)
    )


async def had_results(
    client: AsyncStatehouse, graph: GraphKeys, results: Sequence[TaskResult], at: int | None
) -> bool:
    """Return whether each task had a result after a commit, or has one now."""
    reads = [Get(graph.thread, result.key, at=at) for result in results]
    rows = await client.read(*reads, preview_bytes=0) if reads else []
    return all(row.exists or (row.erased and at is not None) for row in rows)
