"""Caches the latest checkpoint of recently used graphs, so that a load transfers only what is new.

A load always asks the cluster; see `cached_rows`.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from langgraph.checkpoint.base import CheckpointTuple

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._toolkit.cluster import location_of
from statehouse._toolkit.reading import ALL_VALUES, NO_VALUES
from statehouse._values.cache import Cache, Partition
from statehouse.integrations.langgraph._decoder.unfinished_copies import (
    check_not_unfinished_copy,
)
from statehouse.integrations.langgraph._format.chunks import (
    chunk_prefixes,
    layout_of_chunks,
    leading_rows,
)
from statehouse.integrations.langgraph._format.layout import (
    NEWEST,
    GraphKeys,
    Serialized,
    without_value,
)
from statehouse.integrations.langgraph._saver import cached_rows, message_lists
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Rows
from statehouse.integrations.langgraph._saver.checkpoint import (
    GraphState,
    delta_versions,
    keys_of,
    value_versions,
)
from statehouse.integrations.langgraph._saver.loading.orphans import existing
from statehouse.integrations.langgraph._saver.loading.reader import (
    DECODING_ERRORS,
    check_well_formed,
    checkpoint_of,
    join_channels,
    ordered_writes,
)
from statehouse.integrations.langgraph._saver.records import Codec

CACHE_BYTES_DEFAULT: Final = 128 * 1024 * 1024
SMALL_THREADS_SHARE: Final = 1 / 4
"""How much of a cache the small threads may take together; see `Cache`."""
LAYOUTS_MAX: Final = 10_000

_GRAPH_OVERHEAD_BYTES: Final = 2048


class DeltaHistory(NamedTuple):
    """What was read to rebuild the delta channels of a checkpoint."""

    checkpoint_key: str
    rows: Rows
    """The pending writes that may be to those channels, and the chunks of their seeds."""
    messages: message_lists.Known


class GraphCache:
    """The states of the graphs that one saver has read or written. Thread-safe.

    A state outlives its contents: without it, the next checkpoint would rewrite every chunk.
    """

    def __init__(self, memory: Cache) -> None:
        self._complete = Partition(memory)
        self._histories = Partition(memory)
        self._older_histories = Partition(memory)
        self._without_contents: dict[GraphKeys, GraphState] = {}

    def get(self, graph: GraphKeys) -> GraphState | None:
        """Return the last known state, which may be out of date."""
        return self._complete.get(graph) or self._without_contents.get(graph)

    def put(self, graph: GraphKeys, state: GraphState) -> None:
        """Store a state, evicting the contents of the least recently stored ones."""
        if len(self._without_contents) >= LAYOUTS_MAX:
            self._without_contents.clear()
        self._without_contents[graph] = state.without_contents()
        self._complete.put(graph, state, _size_bytes(state.rows, state.messages.values()))

    def get_history(self, graph: GraphKeys, *, is_older: bool = False) -> DeltaHistory | None:
        """Return the last known history of the delta channels, which may be out of date.

        That of an older checkpoint is kept apart, so that looking back does not slow the next turn.
        """
        partition = self._older_histories if is_older else self._histories
        history: DeltaHistory | None = partition.get(graph)
        return history

    def put_history(self, graph: GraphKeys, history: DeltaHistory, *, is_older: bool) -> None:
        """Store a history, evicting the least recently stored contents."""
        partition = self._older_histories if is_older else self._histories
        partition.put(graph, history, _size_bytes(history.rows, [history.messages]))
        if not is_older:
            # Loading the latest state drops erased text from memory, also that of older states.
            self._older_histories.discard(graph)

    def discard(self, graph: GraphKeys) -> None:
        """Forget a graph."""
        self._histories.discard(graph)
        self._older_histories.discard(graph)
        self._complete.discard(graph)
        self._without_contents.pop(graph, None)

    def discard_contents(self, thread: str) -> None:
        """Drop the values of all graphs of a thread from memory."""
        for partition in (self._complete, self._histories, self._older_histories):
            for graph in partition.keys():  # noqa: SIM118
                if graph.thread == thread:
                    partition.discard(graph)


class Latest(NamedTuple):
    """The rows of a graph's latest checkpoint, from one snapshot."""

    records: list[Any]
    """The record with the highest id, if there is any."""
    newest: Any
    channels: list[Any]
    last_write_key: str
    """The highest key of any pending write, or ""."""
    has_parent: bool
    cluster_id: str


async def read_latest(
    client: AsyncStatehouse, graph: GraphKeys, cached: GraphState | None
) -> Latest:
    """Read a graph's latest checkpoint. The result does not depend on `cached`."""
    outer_query = [(Get(graph.thread, NEWEST), ALL_VALUES)] if graph.ns else []
    records, channels, newest, writes, last_two, *outer = await cached_rows.read(
        client,
        NO_ROWS if cached is None else cached.rows,
        [
            Scan(graph.thread, graph.checkpoints, limit=1, reverse=True),
            Scan(graph.thread, graph.channels),
        ],
        others=[
            (Get(graph.thread, graph.newest), ALL_VALUES),
            (Scan(graph.thread, graph.all_writes, limit=1, reverse=True), NO_VALUES),
            (Scan(graph.thread, graph.checkpoints, limit=2, reverse=True), NO_VALUES),
            *outer_query,
        ],
    )
    await check_not_unfinished_copy(client, graph.thread, outer[0] if outer else newest)
    last_write_key = writes[0].key if writes else ""
    has_parent = len(last_two) == 2 and await _has_parent(client, graph, records[0], last_two[1])
    cluster_id = location_of(client).cluster_id
    return Latest(records, newest, channels, last_write_key, has_parent, cluster_id)


async def _has_parent(
    client: AsyncStatehouse, graph: GraphKeys, record: Any, previous: Any
) -> bool:
    """Return whether a checkpoint's parent is stored, given the row that sorts before it."""
    if not record.value["parent"]:
        return False
    key = graph.checkpoint(record.value["parent"])
    # Only the first checkpoint of a branch has another parent, and needs a read.
    return previous.key == key or bool(await existing(client, graph.thread, [key]))


def decode_latest(
    codec: Codec, graph: GraphKeys, latest: Latest, write_rows: list[Any], cached: GraphState | None
) -> tuple[CheckpointTuple, GraphState]:
    """Return LangGraph's `CheckpointTuple`, which shares no object with the state to cache."""
    record, newest = latest.records[0], latest.newest
    writes = ordered_writes(codec, write_rows)
    layouts = {name: layout for name, (_, layout) in cached.channels.items()} if cached else {}
    known = cached.messages if cached else {}
    values, channels, messages = {}, {}, {}
    for name, layout, data in join_channels(graph, record, latest.channels, before=layouts):
        try:
            value, messages[name] = message_lists.loads(
                codec, layout.kind, data, known.get(name, {})
            )
        except DECODING_ERRORS:
            check_well_formed(graph, record, name, Serialized(layout.kind, data))
            raise
        values[name], channels[name] = value, (codec.plaintext_digest(value), layout)
    checkpoint = checkpoint_of(codec, graph, record, values, writes, has_parent=latest.has_parent)
    referenced = keys_of(graph, channels)
    listed = delta_versions(record.value, codec.metadata(record.value["metadata"]))
    deltas = listed.keys() - values.keys()
    deltas |= without_value(record.value.get("channel_versions", ()), values)
    prefixes = tuple(prefix for name in deltas for prefix in chunk_prefixes(graph.channel(name)))
    keys = [row.key for row in latest.channels if not row.key.startswith(prefixes)]
    orphaned = [key for key in keys if key not in referenced]
    rows = cached_rows.by_key([record, *latest.channels])
    for name in deltas:  # The next snapshot reuses the chunks of the last one.
        if parts := [row.value for row in leading_rows(graph.channel(name), rows)]:
            channels[name] = None, layout_of_chunks(parts, layouts.get(name))
    stored = newest.value, newest.version, newest.served_at, channels, tuple(orphaned)
    contents = rows, messages, value_versions(record.value)
    return checkpoint, GraphState(*stored, *contents, latest.cluster_id, listed)


def _size_bytes(rows: Rows, messages: Iterable[message_lists.Known]) -> int:
    known_bytes = sum(map(message_lists.size_bytes, messages))
    return _GRAPH_OVERHEAD_BYTES + cached_rows.size_bytes(rows) + known_bytes
