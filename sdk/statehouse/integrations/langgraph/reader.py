"""Finds checkpoints and loads their channel values."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

from langgraph.checkpoint.base import CheckpointTuple, get_checkpoint_id, writes_sort_key

from statehouse import AsyncStatehouse, Get, Scan, TrimmedError
from statehouse._values.layouts import check_layout_field
from statehouse.errors import LostValueError
from statehouse.integrations._base.batching import batches
from statehouse.integrations.langgraph.chunks import (
    CHUNK_BYTES_MAX,
    Layout,
    chunk_keys,
    chunk_prefixes,
    join,
)
from statehouse.integrations.langgraph.layout import (
    LARGE_METADATA,
    RUN_TAGS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    delta_channels,
    steps_since_snapshot,
    stored_writes,
    unpack_records,
)
from statehouse.integrations.langgraph.records import Codec

Write = tuple[str, str, Any]
"""Task id, channel and value."""


class Ancestors(NamedTuple):
    """The result of a walk from a checkpoint towards the root."""

    records: list[Any]
    """Nearest ancestor first."""
    seeds: dict[str, Any]
    """For each channel, the nearest record that has a value of it."""
    is_broken: bool
    """Whether the walk ended at a checkpoint that was deleted or erased."""


ANCESTOR_BATCH_SIZE: Final = 100

LOAD_BYTES_MAX: Final = 100_000_000
"""The limit per read, estimated as if every chunk had the maximum size."""

Match = tuple[GraphKeys, Any]
"""A checkpoint's graph and record."""

Channels = dict[str, tuple[Layout, Any]]
"""The layout and the value of each channel."""


def read_channels(
    codec: Codec, graph: GraphKeys, record: Any, rows: Iterable[Any], names: Any = None
) -> Channels:
    """Decode a checkpoint's channels from the rows as of its commit."""
    joined = join_channels(graph, record, rows, names)
    return {name: (layout, codec.loads(layout.kind, data)) for name, layout, data in joined}


def join_channels(
    graph: GraphKeys,
    record: Any,
    rows: Iterable[Any],
    names: Any = None,
    before: Mapping[str, Layout] | None = None,
) -> Iterator[tuple[str, Layout, bytes]]:
    """Yield each channel's name, layout and serialized value. See `join` for `before`."""
    check_layout_field(record.key, record.value)
    parts = {row.key: row.value for row in rows if row.exists}
    for name, descriptor in record.value["values"].items():
        if names is not None and name not in names:
            continue
        keys = chunk_keys(graph.channel(name), descriptor)
        if any(key not in parts for key in keys):
            raise _lost_value_error(graph, record, f"channel {name}")
        previous = None if before is None else before.get(name)
        yield name, *join(descriptor, [parts[key] for key in keys], previous)


async def load_channel(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any, name: str
) -> Any:
    """Load one channel of a checkpoint. Raises LostValueError if it was erased or trimmed."""
    # With the point in each query, the leader serves the read. A follower that served one at every
    # turn would keep the whole cluster from replicating in batches.
    prefixes = chunk_prefixes(graph.channel(name))
    scans = [Scan(graph.thread, prefix, at=record.commit_ts) for prefix in prefixes]
    try:
        rows = chain.from_iterable(await client.read(*scans))
    except TrimmedError as error:
        raise _lost_value_error(graph, record, f"channel {name}") from error
    return read_channels(codec, graph, record, rows, [name])[name][1]


async def load(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> CheckpointTuple:
    """Load a checkpoint. Raises LostValueError if a value was erased or trimmed."""
    try:
        channels, writes = await client.read(*_scans(graph, record))
    except TrimmedError as error:
        raise _lost_value_error(graph, record, "a value") from error
    return _decode(codec, graph, record, channels, writes)


async def load_first(
    client: AsyncStatehouse, codec: Codec, matches: list[Match]
) -> tuple[Iterator[CheckpointTuple], list[Match]]:
    """Load as many leading checkpoints as fit in one read. Return them and the remaining ones.

    They are deserialized lazily. Those with an erased or trimmed value are skipped.
    """
    batch = next(batches(matches, _size_upper_bound, operations=2, bytes_max=LOAD_BYTES_MAX))
    while True:
        try:
            results = await client.read(*chain.from_iterable(_scans(*item) for item in batch))
            break
        except TrimmedError:
            if len(batch) == 1:
                # All earlier checkpoints of that graph are trimmed too.
                return iter(()), [item for item in matches if item[0] != batch[0][0]]
            batch = batch[: len(batch) // 2]
    return _readable(codec, batch, results), matches[len(batch) :]


def _scans(graph: GraphKeys, record: Any) -> tuple[Scan, Scan]:
    """Return the scans for a checkpoint's values and for its pending writes."""
    return (
        Scan(graph.thread, graph.channels, at=record.commit_ts),
        Scan(graph.thread, graph.writes(record.value["id"])),
    )


def _readable(codec: Codec, matches: list[Match], results: list[Any]) -> Iterator[CheckpointTuple]:
    """Decode the checkpoints, skipping those with an erased or trimmed value."""
    for item, channels, writes in zip(matches, results[::2], results[1::2], strict=True):
        try:
            checkpoint = _decode(codec, *item, channels, writes)
        except LostValueError:
            continue
        yield checkpoint


def _decode(
    codec: Codec, graph: GraphKeys, record: Any, channels: Any, writes: Any
) -> CheckpointTuple:
    values = read_channels(codec, graph, record, channels)
    return checkpoint_of(codec, graph, record, values, ordered_writes(codec, writes))


def _size_upper_bound(match: Match) -> int:
    """Return an upper bound on the size of a checkpoint's values."""
    counts = (
        count for descriptor in match[1].value["values"].values() for _, count in descriptor[2]
    )
    return (1 + sum(counts)) * CHUNK_BYTES_MAX


def _lost_value_error(graph: GraphKeys, record: Any, description: str) -> LostValueError:
    return LostValueError(
        f"thread {graph.thread}: {description} of checkpoint {record.value['id']} was erased or"
        " trimmed; continue from another checkpoint"
    )


def checkpoint_of(
    codec: Codec, graph: GraphKeys, record: Any, channels: Channels, writes: list[Write]
) -> CheckpointTuple:
    """Build LangGraph's `CheckpointTuple`."""
    content = dict(record.value)
    del content["values"]
    content.pop(RUN_TAGS, None)
    graph = graph.named(content.pop("names", None))
    parent_id, metadata = content.pop("parent"), content.pop("metadata")
    values = {name: value for name, (_, value) in channels.items()}
    large_metadata = values.pop(LARGE_METADATA, {})
    return CheckpointTuple(
        graph.config(content["id"]),
        values.get(WHOLE_CHECKPOINT) or {**content, "channel_values": values},
        {**codec.metadata(metadata), **large_metadata},
        graph.config(parent_id) if parent_id else None,
        writes,
    )


def ordered_writes(codec: Codec, rows: Iterable[Any]) -> list[Write]:
    """Return a checkpoint's pending writes in LangGraph's order."""
    packed = unpack_records(rows)
    writes = sorted(
        stored_writes(packed), key=lambda write: writes_sort_key(write.path, write.task, write.idx)
    )
    return [(write.task, write.channel, codec.loads(*write.value)) for write in writes]


async def ancestors(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    record: Any,
    channels: Iterable[str],
    expected: int = 0,
) -> Ancestors:
    """Walk a checkpoint's parents until each channel has a value, or a cycle is found.

    `expected` is the likely length of the walk. It only limits how far reads look ahead.
    """
    records: list[Any] = []
    seeds, prefetched, remaining = dict[str, Any](), dict[str, Any](), set(channels)
    visited = {record.value["id"]}
    while remaining and record.value["parent"] and record.value["parent"] not in visited:
        visited.add(record.value["parent"])
        key = graph.checkpoint(record.value["parent"])
        if key not in prefetched:
            # Ids increase over time, so most ancestors sort just before this key.
            unread = expected - len(records)
            limit = unread if 0 < unread < ANCESTOR_BATCH_SIZE else ANCESTOR_BATCH_SIZE
            earlier_scan = Scan(graph.thread, graph.checkpoints, limit, True, after=key)
            parent, others = await client.read(Get(graph.thread, key), earlier_scan)
            prefetched = {row.key: row for row in (parent, *others) if row.exists}
        if key not in prefetched:
            return Ancestors(records, seeds, is_broken=True)
        record = prefetched[key]
        records.append(record)
        stored = record.value["values"]
        if WHOLE_CHECKPOINT in stored:
            stored = await _unsplit_values(client, codec, graph, record)
        seeds |= dict.fromkeys(remaining.intersection(stored), record)
        remaining.difference_update(stored)
    return Ancestors(records, seeds, is_broken=False)


async def _unsplit_values(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> Any:
    """Load the channel values of a checkpoint that is stored as a single value."""
    unsplit = await load_channel(client, codec, graph, record, WHOLE_CHECKPOINT)
    return unsplit["channel_values"]


async def _seed(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any, name: str
) -> Any:
    """Load a delta channel's last full value, to which LangGraph applies the later writes."""
    if WHOLE_CHECKPOINT in record.value["values"]:
        return (await _unsplit_values(client, codec, graph, record))[name]
    return await load_channel(client, codec, graph, record, name)


async def delta_history(
    client: AsyncStatehouse, codec: Codec, config: Any, channels: Iterable[str]
) -> Any:
    """Load what LangGraph needs to rebuild each `DeltaChannel`: its last value and later writes.

    LangGraph's default implementation loads every intermediate checkpoint in full, one at a time.
    """
    graph, checkpoint_id = GraphKeys.of(config), get_checkpoint_id(config)
    history: dict[str, dict[str, Any]] = {name: {"writes": []} for name in channels}
    if checkpoint_id:
        target = await client.get_state(graph.thread, graph.checkpoint(checkpoint_id))
        targets = [target] if target.exists else []
    else:
        targets = await client.scan_prefix(graph.thread, graph.checkpoints, limit=1, reverse=True)
    if not (targets and history):
        return history
    target, remaining = targets[0], set(history)
    codec.check_readable(target.value)
    metadata = codec.metadata(target.value["metadata"])
    expected = steps_since_snapshot(metadata)
    records, seeds, is_broken = await ancestors(client, codec, graph, target, history, expected)
    deltas = set(delta_channels(metadata))
    if is_broken and (incomplete := (remaining & deltas) - seeds.keys()):
        raise _lost_value_error(graph, target, f"the history of channel {min(incomplete)}")
    rows = await _write_rows(client, graph, records)
    for record in records:
        for write in reversed(ordered_writes(codec, rows[graph.writes(record.value["id"])])):
            if write[1] in remaining:
                history[write[1]]["writes"].insert(0, write)
        for name in [name for name, seed in seeds.items() if seed is record]:
            history[name]["seed"] = await _seed(client, codec, graph, record, name)
            remaining.discard(name)
    return history


async def _write_rows(
    client: AsyncStatehouse, graph: GraphKeys, records: list[Any]
) -> dict[str, list[Any]]:
    """Read the pending writes of checkpoints, by `GraphKeys.writes`.

    Those of a line of ancestors are mostly adjacent, and one scan costs much less than one each.
    """
    rows: dict[str, list[Any]] = {graph.writes(record.value["id"]): [] for record in records}
    unread, after = sorted(rows), ""
    while unread:
        page = await client.scan_prefix(
            graph.thread, graph.all_writes, after=max(after, unread[0]), limit=ANCESTOR_BATCH_SIZE
        )
        for row in page:
            rows.get(f"{row.key.rsplit('/', 2)[0]}/", []).append(row)
        if len(page) < ANCESTOR_BATCH_SIZE:
            break
        after = page[-1].key
        unread = [prefix for prefix in unread if prefix > after or after.startswith(prefix)]
    return rows
