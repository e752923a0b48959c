"""Caches the latest checkpoint of recently used graphs, so that a load transfers only what is new.

A load always asks the cluster. With a cached graph it makes the same linearizable read as without,
but for previews, and takes a value from the cache only if that read returned the same version of
it. The cluster thus still decides what exists and who may read it, and nothing needs invalidating.
See docs/design/integrations.md#the-savers-cache.
"""

from dataclasses import replace
from itertools import chain
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get, Preview, Scan
from statehouse._values.cache import Cache, Partition
from statehouse._values.codec import encode
from statehouse.integrations.langgraph import message_lists
from statehouse.integrations.langgraph.chunks import chunk_prefixes
from statehouse.integrations.langgraph.layout import GraphKeys, delta_channels
from statehouse.integrations.langgraph.reader import checkpoint_of, join_channels, ordered_writes
from statehouse.integrations.langgraph.records import Codec
from statehouse.integrations.langgraph.writer import GraphState, Row, keys_of
from statehouse.models.state import datetime_of_us, us_of_datetime

CACHE_BYTES_DEFAULT: Final = 128 * 1024 * 1024
LAYOUTS_MAX: Final = 10_000

_GRAPH_OVERHEAD_BYTES: Final = 2048
_ROW_OVERHEAD_BYTES: Final = 512
_PREVIEW_BYTES: Final = 64
"""Enough for a checkpoint id, so the value of `GraphKeys.newest` is not cached."""
_FETCHED_KEYS_MAX: Final = 1024


class GraphCache:
    """The states of the graphs that one saver has read or written. Thread-safe.

    A state outlives its contents: without it, the next checkpoint would rewrite every chunk.
    """

    def __init__(self, memory: Cache) -> None:
        self._complete = Partition(memory)
        self._without_contents: dict[GraphKeys, GraphState] = {}

    def get(self, graph: GraphKeys) -> GraphState | None:
        """Return the last known state, which may be out of date."""
        return self._complete.get(graph) or self._without_contents.get(graph)

    def put(self, graph: GraphKeys, state: GraphState) -> None:
        """Store a state, evicting the contents of the least recently stored ones."""
        if len(self._without_contents) >= LAYOUTS_MAX:
            self._without_contents.clear()
        self._without_contents[graph] = state.without_contents()
        self._complete.put(graph, state, _size_bytes(state))

    def discard(self, graph: GraphKeys) -> None:
        """Forget a graph."""
        self._complete.discard(graph)
        self._without_contents.pop(graph, None)

    def discard_contents(self, thread: str) -> None:
        """Drop the values of all graphs of a thread from memory."""
        for graph in self._complete.keys():  # noqa: SIM118
            if graph.thread == thread:
                self._complete.discard(graph)


class Latest(NamedTuple):
    """The rows of a graph's latest checkpoint, from one snapshot."""

    records: list[Any]
    """The record with the highest id, if there is any."""
    newest: Any
    channels: list[Any]
    last_write_key: str
    """The highest key of any pending write, or ""."""


async def read_latest(
    client: AsyncStatehouse, graph: GraphKeys, cached: GraphState | None
) -> Latest:
    """Read a graph's latest checkpoint. The result does not depend on `cached`."""
    if cached is not None and cached.rows:
        latest = await _read_changes(client, graph, cached)
        if latest is not None:
            return latest
    records, newest, channels, writes = await client.read(*_queries(graph))
    return Latest(records, newest, channels, writes[0].key if writes else "")


def _queries(graph: GraphKeys) -> tuple[Get | Scan, ...]:
    return (
        Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
        Get(graph.thread, graph.newest),
        Scan(graph.thread, graph.channels),
        Scan(graph.thread, graph.all_writes, limit=1, reverse=True),
    )


async def _read_changes(
    client: AsyncStatehouse, graph: GraphKeys, cached: GraphState
) -> Latest | None:
    """Read previews, and then the values that are not cached. None if a full read is needed."""
    key = graph.checkpoint(cached.checkpoint_id)
    record, records, newest, channels, writes = await client.read(
        Get(graph.thread, key), *_queries(graph), preview_bytes=_PREVIEW_BYTES
    )
    # A restored cluster reuses commit numbers. They identify the same versions as before only if
    # it still has the commit of the cached checkpoint, which no cached row is newer than.
    known = cached.rows.get(key)
    if known is None or record.commit_ts != known.commit_ts:
        return None
    if record.committed_at != datetime_of_us(cached.committed_at_us):
        return None
    values: dict[str, Any] = {}
    missing: list[Any] = []
    for row in chain(records, [newest], channels):
        known = cached.rows.get(row.key)
        if not isinstance(row.value, Preview):
            values[row.key] = row.value
        elif known is not None and known.commit_ts == row.commit_ts:
            values[row.key] = known.value.decoded()
        else:
            missing.append(row)
    if len(missing) > _FETCHED_KEYS_MAX:
        return None
    fetched = await client.read(*(Get(graph.thread, row.key) for row in missing)) if missing else []
    for row, current in zip(missing, fetched, strict=True):
        if not current.exists or current.commit_ts != row.commit_ts:
            return None
        values[row.key] = current.value

    def complete(rows: list[Any]) -> list[Any]:
        return [replace(row, value=values[row.key]) for row in rows]

    last_write_key = writes[0].key if writes else ""
    return Latest(complete(records), complete([newest])[0], complete(channels), last_write_key)


def decode_latest(
    codec: Codec, graph: GraphKeys, latest: Latest, write_rows: list[Any], cached: GraphState | None
) -> tuple[Any, GraphState]:
    """Return LangGraph's `CheckpointTuple`, which shares no object with the state to cache."""
    record, newest = latest.records[0], latest.newest
    writes = ordered_writes(codec, write_rows)
    layouts = {name: layout for name, (_, layout) in cached.channels.items()} if cached else {}
    known = cached.messages if cached else {}
    values, channels, messages = {}, {}, {}
    for name, layout, data in join_channels(graph, record, latest.channels, before=layouts):
        value, messages[name] = message_lists.loads(codec, layout.kind, data, known.get(name, {}))
        values[name], channels[name] = (layout, value), (codec.plaintext_digest(value), layout)
    checkpoint = checkpoint_of(codec, graph, record, values, writes)
    referenced = keys_of(graph, channels)
    deltas = set(delta_channels(checkpoint.metadata)).difference(values)
    prefixes = tuple(prefix for name in deltas for prefix in chunk_prefixes(graph.channel(name)))
    keys = [row.key for row in latest.channels if not row.key.startswith(prefixes)]
    orphaned = [key for key in keys if key not in referenced]
    rows = {
        row.key: Row(row.commit_ts, encode(row.value))
        for row in (record, *latest.channels)
        if row is record or (row.key in referenced and row.commit_ts <= record.commit_ts)
    }
    stored = newest.value, newest.version, newest.served_at, channels, tuple(orphaned)
    return checkpoint, GraphState(*stored, rows, us_of_datetime(record.committed_at), messages)


def _size_bytes(state: GraphState) -> int:
    rows = sum(len(row.value.data) + _ROW_OVERHEAD_BYTES for row in state.rows.values())
    size_bytes = _GRAPH_OVERHEAD_BYTES + rows
    for known in state.messages.values():
        size_bytes += sum([message.size_bytes for message in known.values()])
    return size_bytes
