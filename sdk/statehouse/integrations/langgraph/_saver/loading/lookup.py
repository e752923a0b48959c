"""Loads the checkpoint that `get_tuple` asks for. The latest one goes through the cache."""

from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple, get_checkpoint_id

from statehouse import AsyncStatehouse, Get, PermissionDeniedError, Scan
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder.unfinished_copies import check_not_unfinished_copy
from statehouse.integrations.langgraph._format.layout import NEWEST, UNFINISHED_COPY, GraphKeys
from statehouse.integrations.langgraph._runtime.context import is_run
from statehouse.integrations.langgraph._runtime.fences import fence_at
from statehouse.integrations.langgraph._saver import checkpoint_ids
from statehouse.integrations.langgraph._saver.loading.cache import (
    GraphCache,
    decode_latest,
    read_latest,
)
from statehouse.integrations.langgraph._saver.loading.reader import load
from statehouse.integrations.langgraph._saver.records import Codec


class Found(NamedTuple):
    """A checkpoint and its record, both None if there is none, and the commit_ts of the read."""

    checkpoint: CheckpointTuple | None
    record: Any
    served_at: int


async def read_tuple(
    client: AsyncStatehouse, codec: Codec, cache: GraphCache, config: RunnableConfig
) -> Found:
    """Read the checkpoint that a config names, by default the latest."""
    graph, checkpoint_id = GraphKeys.of(config), get_checkpoint_id(config)
    if not checkpoint_id:
        try:
            return await _read_latest(client, codec, cache, graph)
        except (LostValueError, PermissionDeniedError):
            cache.discard(graph)
            raise
    record, records, newest = await client.read(
        Get(graph.thread, graph.checkpoint(checkpoint_id)),
        Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
        Get(graph.thread, NEWEST),
    )
    await check_not_unfinished_copy(client, graph.thread, newest)
    if records:  # A branch from an old checkpoint must also sort after the latest one.
        await checkpoint_ids.wait_for_clock(client, records[0].value["id"])
    if not record.exists and is_run(config):
        # If it was erased, only the run's checkpoints would be rejected, not its tasks' writes.
        await fence_at(client, graph.thread, record)
    if not record.exists:
        return Found(None, None, record.served_at)
    return Found(await load(client, codec, graph, record), record, record.served_at)


async def _read_latest(
    client: AsyncStatehouse, codec: Codec, cache: GraphCache, graph: GraphKeys
) -> Found:
    cached = cache.get(graph)
    latest = await read_latest(client, graph, cached)
    records, newest = latest.records, latest.newest
    names_checkpoint = newest.exists and newest.value != UNFINISHED_COPY
    if names_checkpoint and (not records or newest.value > records[0].value["id"]):
        raise LostValueError(
            f"thread {graph.thread}: its latest checkpoint, {newest.value}, was erased or"
            " trimmed; continue from another checkpoint, or delete the thread"
        )
    if not records:
        cache.discard(graph)
        return Found(None, None, newest.served_at)
    await checkpoint_ids.wait_for_clock(client, records[0].value["id"])
    if newest.commit_ts != records[0].commit_ts:  # Later checkpoints were deleted.
        cache.discard(graph)
        return Found(await load(client, codec, graph, records[0]), records[0], newest.served_at)
    # Only a run that did not finish has pending writes, and needs a second read.
    prefix, write_rows = graph.writes(newest.value), []
    if latest.last_write_key >= prefix:
        write_rows = await client.scan_prefix(graph.thread, prefix)
    checkpoint, state = decode_latest(codec, graph, latest, write_rows, cached)
    cache.put(graph, state)
    return Found(checkpoint, records[0], newest.served_at)
