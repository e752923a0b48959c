"""Finds checkpoints and loads their channel values."""

import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple, cast

import msgspec
from langgraph.checkpoint.base import (
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
)

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._toolkit.batching import batches, query_bytes
from statehouse._toolkit.reading import (
    ALL_VALUES,
    NO_VALUES,
    Skim,
    Skimmed,
    read_changed,
    read_skimmed,
)
from statehouse._values.layouts import check_layout_field
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.chunks import (
    Descriptor,
    Layout,
    chunk_count,
    chunk_keys,
    is_malformed,
    join,
    serialized,
)
from statehouse.integrations.langgraph._format.layout import (
    CONTEXT_USERS,
    LARGE_METADATA,
    RESTORED_SEEDS,
    RUN_TAGS,
    UUID_USERS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    Lineage,
    Serialized,
    StoredWrite,
    delta_channels,
    stored_writes,
    unpack_records,
    without_inherited,
)
from statehouse.integrations.langgraph._format.seeds import seed_commits
from statehouse.integrations.langgraph._saver import cached_rows
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Row, Rows
from statehouse.integrations.langgraph._saver.loading.listed_chunks import Listed, SharedChunks
from statehouse.integrations.langgraph._saver.loading.origins import (
    is_witness,
    origins_of,
    witness_query,
)
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec

Write = tuple[str, str, Any]
"""Task id, channel and value."""


class Ancestors(NamedTuple):
    """The result of a walk from a checkpoint towards the root."""

    records: list[Any]
    """Nearest ancestor first."""
    seeds: dict[str, Any]
    """For each channel, the nearest record that has a value of it."""
    lost: set[str]
    """The channels that need a checkpoint that was deleted or erased."""
    restored_at: dict[str, list[int]]
    """For each channel, the commits on the way that stored its seed again."""


class _Links(NamedTuple):
    """What other keys say about a checkpoint."""

    write_rows: list[Any]
    has_parent: bool


class Seed(NamedTuple):
    """The snapshot that a delta channel is rebuilt from."""

    value: Serialized
    chunks: dict[Get, Any]
    """The rows of its chunks, in order, by the query that read each."""


DECODING_ERRORS: Final = (ValueError, msgspec.DecodeError)

_RAW: Final = RawCodec()
_decode_lineage: Final = msgspec.json.Decoder(Lineage).decode
_is_like_uuid: Final = re.compile(r"[0-9a-f-]+").fullmatch
"""Such an id needs no quoting, and a long walk would flush the cache of `quoted`."""

ANCESTOR_BATCH_SIZE: Final = 100
"""How many records a walk of unknown length reads at a time."""

PAGE_ROWS_MAX: Final = 1000
"""The most rows that a load asks for at a time. A busy node throttles a read after 0.2 s of CPU
time, and needs about half of that for so many rows that it has not verified before."""

_SKIMMED_ROWS_MAX: Final = 10_000
"""The same for a skim, which the node itself divides into replies."""

AFTER_FAILED_RUN: Final = (
    "Continue from the latest checkpoint. If a run failed with this error, roll it back with"
    " delete_for_runs before you repeat it, because a subgraph with its own memory may already"
    " have stored the run's input"
)
"""The advice if a checkpoint that a run builds on is gone. Its other graphs may have committed."""

Match = tuple[GraphKeys, Any]
"""A checkpoint's graph and record."""


def read_channels(
    codec: Codec, graph: GraphKeys, record: Any, rows: Iterable[Any], names: Any = None
) -> dict[str, Any]:
    """Decode the values of a checkpoint's channels from the rows as of its commit."""
    return {
        name: codec.loads(*serialized(descriptor, parts))
        for name, descriptor, parts in _chunks_of(graph, record, rows, names)
    }


def join_channels(
    graph: GraphKeys,
    record: Any,
    rows: Iterable[Any],
    names: Any = None,
    before: Mapping[str, Layout] | None = None,
) -> Iterator[tuple[str, Layout, bytes]]:
    """Yield each channel's name, layout and serialized value. See `join` for `before`."""
    for name, descriptor, parts in _chunks_of(graph, record, rows, names):
        yield name, *join(descriptor, parts, None if before is None else before.get(name))


def serialized_channel(graph: GraphKeys, record: Any, rows: Iterable[Any], name: str) -> Serialized:
    """Return one channel's serialized value, without the cost of computing its layout."""
    ((_, descriptor, parts),) = _chunks_of(graph, record, rows, [name])
    return serialized(descriptor, parts)


def _chunks_of(
    graph: GraphKeys, record: Any, rows: Iterable[Any], names: Any
) -> Iterator[tuple[str, Descriptor, list[bytes]]]:
    """Yield each channel's name, descriptor and chunks."""
    check_layout_field(record.key, record.value)
    parts = {row.key: row.value for row in rows if row.exists}
    for name in record.value["values"]:
        if names is not None and name not in names:
            continue
        descriptor = Descriptor.of(record.value, name)
        keys = chunk_keys(graph.channel(name), descriptor)
        if any(key not in parts for key in keys):
            raise lost_value_error(graph, record, f"channel {name}")
        yield name, descriptor, [parts[key] for key in keys]


def check_well_formed(graph: GraphKeys, record: Any, name: str, value: Serialized) -> None:
    """Raise LostValueError if the chunks of a channel do not add up to a value."""
    if is_malformed(*value):
        raise LostValueError(
            f"thread {graph.thread}: channel {name} of checkpoint {record.value['id']} does not"
            " decode. Check that this saver has the serializer that wrote the thread, or continue"
            " from another checkpoint"
        )


def check_not_deleted(graph: GraphKeys, record: Any) -> None:
    """Raise LostValueError if a checkpoint was deleted, as opposed to never stored.

    LangGraph reads a checkpoint in one call, and the messages that it builds on in another. If the
    second one answered "none", the conversation would go on without them.
    """
    if not record.exists and record.committed_at is not None:
        _, checkpoint_id = GraphKeys.of_checkpoint(graph.thread, record.key)
        raise LostValueError(
            f"thread {graph.thread}: checkpoint {checkpoint_id} was deleted, as by a rollback."
            f" {AFTER_FAILED_RUN}"
        )


async def load_channel(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any, name: str
) -> Any:
    """Load one channel of a checkpoint. Raises LostValueError if it was erased or trimmed."""
    rows = await channel_rows(client, graph, record, name, record.commit_ts)
    return codec.loads(*serialized_channel(graph, record, rows, name))


async def read_seed(
    client: AsyncStatehouse,
    graph: GraphKeys,
    record: Any,
    name: str,
    restored_at: Iterable[int],
    *,
    cached: Rows = NO_ROWS,
    prefetched: Mapping[Get, Any] | None = None,
) -> Seed:
    """Read a delta channel's snapshot, given its record and `Ancestors.restored_at`.

    `cached` has rows that need no transfer, and `prefetched` the results of queries just made.

    Raises:
        LostValueError: It was erased or trimmed, and has no copy that decodes.
    """
    keys = chunk_keys(graph.channel(name), Descriptor.of(record.value, name))
    errors = []
    for at in seed_commits(record.commit_ts, restored_at):
        gets = [Get(graph.thread, key, at=at) for key in keys]
        rows = [prefetched[get] for get in gets if get in prefetched] if prefetched else []
        try:
            if len(rows) < len(gets) or not all(row.exists for row in rows):
                origin, rows = await _read_channel(client, graph, record, name, at, cached)
                gets = [Get(origin, key, at=at) for key in keys]
            value = serialized_channel(graph, record, rows, name)
            if at != record.commit_ts:
                check_well_formed(graph, record, name, value)
            return Seed(value, dict(zip(gets, rows, strict=True)))
        except LostValueError as error:
            errors.append(error)
    raise errors[-1]


async def channel_rows(
    client: AsyncStatehouse, graph: GraphKeys, record: Any, name: str, at: int | None
) -> list[Any]:
    """Read the keys of a checkpoint's channel at a point. Raises LostValueError if trimmed."""
    _, rows = await _read_channel(client, graph, record, name, at, NO_ROWS)
    return rows


async def _read_channel(
    client: AsyncStatehouse, graph: GraphKeys, record: Any, name: str, at: int | None, cached: Rows
) -> tuple[str, list[Any]]:
    """Return the agent that has a channel's chunks at a point, and their rows."""
    keys = chunk_keys(graph.channel(name), Descriptor.of(record.value, name))

    async def read(thread: str, witness: list[tuple[Get, int]]) -> list[Any]:
        # With the point in each query, the leader serves the read. A follower that served one at
        # every turn would keep the whole cluster from replicating in batches. A scan would also
        # fail on the trimmed chunks of other checkpoints.
        rows: list[Any] = []
        for batch in batches(keys, len):
            gets = [Get(thread, key, at=at) for key in batch]
            is_last = len(rows) + len(batch) == len(keys)
            rows += await cached_rows.read(client, cached, gets, witness if is_last else ())
        return rows

    if at is None or not keys:
        return graph.thread, await read(graph.thread, [])
    with suppress(TrimmedError):
        *rows, witness = await read(graph.thread, [witness_query(graph, record, at)])
        if is_witness(witness, record):
            return graph.thread, rows
    (origin,) = await origins_of(client, [(graph, at)])
    try:
        return origin.thread, await read(origin.thread, [])
    except TrimmedError as error:
        raise lost_value_error(graph, record, f"channel {name}") from error


async def read_chunks(
    client: AsyncStatehouse,
    matches: Sequence[Match],
    others: Sequence[tuple[Get | Scan, int]] = (),
    shared: SharedChunks | None = None,
) -> tuple[list[list[Any]], list[Any]]:
    """Return the rows of each checkpoint's values, and the results of other queries.

    It takes one request, unless there are more queries than fit in one. With `shared`, a second
    one reads each distinct chunk, and the rows may be those of only the first checkpoints.

    Raises:
        TrimmedError: Retention has removed a value that a graph had at one of the checkpoints.
    """
    records = [record for _, record in matches]
    witnesses = [witness_query(graph, record, record.commit_ts) for graph, record in matches]
    trimmed = None
    try:
        chunks, results = await _read_chunks(client, matches, [*others, *witnesses], shared)
        if all(map(is_witness, results[len(others) :], records)):
            return chunks, results[: len(others)]
    except TrimmedError as error:
        trimmed = error
    origins = await origins_of(client, [(graph, record.commit_ts) for graph, record in matches])
    if trimmed and origins == [graph for graph, _ in matches]:
        raise trimmed
    return await _read_chunks(client, list(zip(origins, records, strict=True)), others, shared)


async def _read_chunks(
    client: AsyncStatehouse,
    matches: Sequence[Match],
    others: Sequence[tuple[Get | Scan, int]],
    shared: SharedChunks | None,
) -> tuple[list[list[Any]], list[Any]]:
    plans = [_chunk_queries(*match) for match in matches]
    queries: list[tuple[Get | Scan, int]] = [*chain.from_iterable(plans)]
    if shared is not None:
        queries = [(query, NO_VALUES) for query, _ in queries]
    queries += others
    results = []
    for batch in batches(queries, lambda query: query_bytes(query[0])):
        results += await read_changed(client, batch)
    remaining, chunks = iter(results), []
    for plan in plans:
        rows = []
        for _, values_after in plan:
            found = next(remaining)
            if values_after == ALL_VALUES:
                rows += found
        chunks.append(rows)
    if shared is not None:
        listings = [
            Listed(graph.thread, record.commit_ts, rows)
            for (graph, record), rows in zip(matches, chunks, strict=True)
        ]
        chunks = await shared.read(client, listings)
    return chunks, list(remaining)


def _chunk_queries(graph: GraphKeys, record: Any) -> list[tuple[Scan, int]]:
    """Return the scans for a checkpoint's chunks, each with `ALL_VALUES` or `NO_VALUES`."""
    check_layout_field(record.key, record.value)
    all_channels = Scan(graph.thread, graph.channels, at=record.commit_ts)
    metadata = record.value["metadata"]
    # Serialized metadata may be encrypted, so it is assumed to name delta channels.
    if "serialized" not in metadata and not delta_channels(metadata):
        return [(all_channels, ALL_VALUES)]
    # The graph's keys include the last snapshots, which this checkpoint has no use for. They are
    # still listed: once they are trimmed it cannot be rebuilt, and must count as trimmed too.
    queries = [(all_channels, NO_VALUES)]
    for name in record.value["values"]:
        if count := chunk_count(Descriptor.of(record.value, name)):
            scan = Scan(graph.thread, f"{graph.channel(name)}/", limit=count, at=record.commit_ts)
            queries.append((scan, ALL_VALUES))
    return queries


async def load(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> CheckpointTuple:
    """Load a checkpoint. Raises LostValueError if a value was erased or trimmed."""
    try:
        (rows,), (links,) = await _read_with_links(client, [(graph, record)])
    except TrimmedError as error:
        raise lost_value_error(graph, record, "a value") from error
    return _decode(codec, graph, record, read_channels(_RAW, graph, record, rows), links)


async def load_first(
    client: AsyncStatehouse, codec: Codec, matches: list[Match], shared: SharedChunks
) -> tuple[Iterator[CheckpointTuple], list[Match]]:
    """Load as many leading checkpoints as fit in one read. Return them and the remaining ones.

    They are deserialized lazily. Those with an erased or trimmed value are skipped. Pass the
    same `shared` to all calls of one listing.
    """
    likely_to_fit = matches[: shared.batch_size]
    batch = next(batches(likely_to_fit, _listed_rows, operations=2, bytes_max=PAGE_ROWS_MAX))
    # A single checkpoint has nothing to share, and takes one request instead of two.
    is_alone = len(matches) == 1 and not shared
    while True:
        try:
            chunks, links = await _read_with_links(client, batch, None if is_alone else shared)
            break
        except TrimmedError:
            if len(batch) == 1:
                # All earlier checkpoints of that graph are trimmed too.
                return iter(()), [item for item in matches if item[0] != batch[0][0]]
            batch = batch[: len(batch) // 2]
    count = len(chunks)
    return _readable(codec, batch[:count], chunks, links[:count], shared), matches[count:]


async def _read_with_links(
    client: AsyncStatehouse, matches: list[Match], shared: SharedChunks | None = None
) -> tuple[list[list[Any]], list[_Links]]:
    """Return the rows of each checkpoint's values, and its links."""
    queries: list[tuple[Get | Scan, int]] = []
    for graph, record in matches:
        queries.append((Scan(graph.thread, graph.writes(record.value["id"])), ALL_VALUES))
        if parent_id := record.value["parent"]:
            queries.append((Get(graph.thread, graph.checkpoint(parent_id)), NO_VALUES))
    chunks, results = await read_chunks(client, matches, queries, shared)
    remaining, links = iter(results), []
    for _, record in matches:
        write_rows = next(remaining)
        # A result whose value was omitted has no `exists`.
        has_parent = bool(record.value["parent"]) and getattr(next(remaining), "exists", True)
        links.append(_Links(write_rows, has_parent))
    return chunks, links


def _readable(
    codec: Codec,
    matches: list[Match],
    chunks: list[Any],
    all_links: list[_Links],
    shared: SharedChunks,
) -> Iterator[CheckpointTuple]:
    """Decode the checkpoints, skipping those with an erased or trimmed value."""
    for item, rows, links in zip(matches, chunks, all_links, strict=True):
        try:
            channels = read_channels(_RAW, *item, rows)
        except LostValueError:
            continue
        yield _decode(codec, *item, channels, links, shared)


def decode_listed(
    codec: Codec, graph: GraphKeys, record: Any, rows: list[Any], shared: SharedChunks
) -> CheckpointTuple:
    """Decode a result of `read_chunks`, without a parent and writes. May raise LostValueError."""
    channels = read_channels(_RAW, graph, record, rows)
    return _decode(codec, graph, record, channels, _Links([], has_parent=False), shared)


def _decode(
    codec: Codec,
    graph: GraphKeys,
    record: Any,
    channels: dict[str, Serialized],
    links: _Links,
    shared: SharedChunks | None = None,
) -> CheckpointTuple:
    values = {}
    for name, value in channels.items():
        try:
            values[name] = (
                codec.loads(*value) if shared is None else shared.loads(codec, name, value)
            )
        except DECODING_ERRORS:
            check_well_formed(graph, record, name, value)
            raise
    writes = ordered_writes(codec, links.write_rows)
    return checkpoint_of(codec, graph, record, values, writes, has_parent=links.has_parent)


def _listed_rows(match: Match) -> int:
    """Return the number of a checkpoint's chunks, and one more for its pending writes."""
    _, record = match
    counts = [chunk_count(Descriptor.of(record.value, name)) for name in record.value["values"]]
    return 1 + sum(counts)


def lost_value_error(graph: GraphKeys, record: Any, description: str) -> LostValueError:
    """Return the error for a part of a checkpoint that is gone."""
    return LostValueError(
        f"thread {graph.thread}: {description} of checkpoint {record.value['id']} was erased or"
        " trimmed; continue from another checkpoint"
    )


def checkpoint_of(
    codec: Codec,
    graph: GraphKeys,
    record: Any,
    channels: Mapping[str, Any],
    writes: list[Write],
    *,
    has_parent: bool,
) -> CheckpointTuple:
    """Build LangGraph's `CheckpointTuple`. As on PostgreSQL, it names no pruned parent."""
    # The application may change what it gets, and the value of a cached row is shared.
    content: Any = record.encoded.decoded() if isinstance(record, Row) else dict(record.value)
    del content["values"]
    content.pop(RUN_TAGS, None)
    content.pop(UUID_USERS, None)
    content.pop(CONTEXT_USERS, None)
    content.pop(RESTORED_SEEDS, None)
    graph = graph.named(content.pop("names", None))
    parent_id, metadata = content.pop("parent"), content.pop("metadata")
    values = dict(channels)
    large_metadata = values.pop(LARGE_METADATA, {})
    return CheckpointTuple(
        graph.config(content["id"]),
        cast("Checkpoint", values.get(WHOLE_CHECKPOINT) or {**content, "channel_values": values}),
        cast("CheckpointMetadata", without_inherited(codec.metadata(metadata)) | large_metadata),
        graph.config(parent_id) if has_parent else None,
        writes,
    )


def ordered_writes(codec: Codec, rows: Iterable[Any]) -> list[Write]:
    """Return a checkpoint's pending writes in LangGraph's order."""
    return [(write.task, write.channel, codec.loads(*write.value)) for write in sorted_writes(rows)]


def sorted_writes(rows: Iterable[Any]) -> list[StoredWrite]:
    """Like `ordered_writes`, but leave them serialized."""
    writes = stored_writes(unpack_records(rows))
    # The order in which a run applies them. Recent releases call it `writes_sort_key`.
    return sorted(writes, key=lambda write: (write.path, write.task, write.idx))


async def ancestors(
    client: AsyncStatehouse,
    codec: Codec | None,
    graph: GraphKeys,
    record: Any,
    channels: Iterable[str],
    expected: int = 0,
    prefetched: Mapping[str, Any] = NO_ROWS,
    *,
    members: Sequence[str] = (),
) -> Ancestors:
    """Walk a checkpoint's parents until each channel has a value, or a cycle is found.

    `expected` is the likely length of the walk. It only limits how far reads look ahead. Without
    a codec, the walk ends at a checkpoint that is stored as a single value. `prefetched` has
    records that were just read, by key. With `members`, a record that it reads may have only
    those fields, and no version for a commit to depend on.
    """
    records: list[Any] = []
    seeds, remaining = dict[str, Any](), set(channels)
    lineage = _lineage_of(record)
    visited, prefix = {lineage.id}, graph.checkpoints
    restored_at: dict[str, list[int]] = {name: [] for name in remaining}
    while remaining and (parent := lineage.parent) and parent not in visited:
        for name in lineage.restored_seeds:
            if name in remaining:
                restored_at[name].append(record.commit_ts)
        visited.add(parent)
        key = prefix + parent if _is_like_uuid(parent) else graph.checkpoint(parent)
        if key not in prefetched:
            unread = expected - len(records)
            if members:
                found, earlier = await skim_ancestors(client, graph, key, unread, members)
                prefetched = {**earlier, key: found} if found.exists else earlier
            else:
                prefetched = await read_ancestors(client, graph, key, unread)
        if key not in prefetched:
            lost = await _written_before(client, codec, graph, record, remaining)
            return Ancestors(records, seeds, lost, restored_at)
        record = prefetched[key]
        records.append(record)
        lineage = _lineage_of(record)
        stored = lineage.values
        if WHOLE_CHECKPOINT in stored:
            if codec is None:
                break
            stored = await unsplit_values(client, codec, graph, record)
        if not remaining.isdisjoint(stored):
            seeds |= dict.fromkeys(remaining.intersection(stored), record)
            remaining.difference_update(stored)
    return Ancestors(records, seeds, set(), restored_at)


def _lineage_of(record: Any) -> Lineage:
    if type(record) is Skimmed and record.data is not None:
        return _decode_lineage(record.data)
    return msgspec.convert(record.value, Lineage)


async def _written_before(
    client: AsyncStatehouse, codec: Codec | None, graph: GraphKeys, record: Any, channels: set[str]
) -> set[str]:
    """Return those of these channels that have a version in a checkpoint, or all if unknown."""
    if WHOLE_CHECKPOINT not in record.value.get("values", ()):
        return channels.intersection(record.value.get("channel_versions", channels))
    if codec is None:
        return channels
    versions, _ = await versions_and_values(client, codec, graph, record)
    return channels.intersection(versions)


def _earlier_records(graph: GraphKeys, key: str, expected: int, at: int | None = None) -> Scan:
    """Return the scan of a record's likely ancestors. See `ancestors` for `expected`."""
    limit = min(expected, _SKIMMED_ROWS_MAX) if expected > 0 else ANCESTOR_BATCH_SIZE
    # Ids increase over time, so most ancestors sort just before this key.
    return Scan(graph.thread, graph.checkpoints, limit, True, after=key, at=at)


async def read_ancestors(
    client: AsyncStatehouse, graph: GraphKeys, key: str, expected: int, at: int | None = None
) -> dict[str, Any]:
    """Read a record and a batch of its likely ancestors, by key."""
    scan = _earlier_records(graph, key, min(expected, PAGE_ROWS_MAX), at)
    record, others = await client.read(Get(graph.thread, key, at=at), scan)
    return {row.key: row for row in (record, *others) if row.exists}


async def skim_ancestors(
    client: AsyncStatehouse, graph: GraphKeys, key: str, expected: int, members: Sequence[str]
) -> tuple[Any, dict[str, Any]]:
    """Return the result for a record's key, and some members of its likely ancestors by key."""
    skim = Skim(_earlier_records(graph, key, expected), members)
    record, others = await read_skimmed(
        client, [(Get(graph.thread, key), ALL_VALUES), (skim, ALL_VALUES)]
    )
    return record, {row.key: row for row in others}


async def versions_and_values(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> tuple[Mapping[str, Any], Container[str]]:
    """Return a checkpoint's channel versions, and the names of the channels that have a value."""
    if WHOLE_CHECKPOINT not in record.value["values"]:
        return record.value.get("channel_versions", {}), record.value["values"]
    unsplit = await load_channel(client, codec, graph, record, WHOLE_CHECKPOINT)
    return unsplit["channel_versions"], unsplit["channel_values"]


async def unsplit_values(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> Any:
    """Load the channel values of a checkpoint that is stored as a single value."""
    unsplit = await load_channel(client, codec, graph, record, WHOLE_CHECKPOINT)
    return unsplit["channel_values"]
