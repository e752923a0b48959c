"""Loads what LangGraph needs to rebuild each `DeltaChannel`: its last value and later writes.

LangGraph's default implementation loads every intermediate checkpoint in full, one at a time. Here
the cache only predicts which keys a load needs. One read lists those, and the load then proceeds as
without a cache, reading whatever else it needs. For a rarely written channel, it skips most
ancestors; see `skipping.py`.
"""

from collections.abc import Iterable, Mapping, Set
from contextlib import suppress
from functools import partial
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple

from langgraph.checkpoint.base import get_checkpoint_id

from statehouse import AsyncStatehouse, Get, Scan
from statehouse.errors import LostValueError, PointOutOfRangeError, TrimmedError
from statehouse.integrations.langgraph._format.layout import (
    WHOLE_CHECKPOINT,
    GraphKeys,
    Serialized,
    StoredWrite,
    delta_channels,
    steps_since_snapshot,
)
from statehouse.integrations.langgraph._saver import cached_rows, message_lists
from statehouse.integrations.langgraph._saver.cache import DeltaHistory, GraphCache
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Listing, Rows, has_value
from statehouse.integrations.langgraph._saver.reader import (
    ANCESTOR_BATCH_SIZE,
    DECODING_ERRORS,
    Ancestors,
    ancestors,
    check_not_deleted,
    check_well_formed,
    following_rewrites,
    lost_value_error,
    read_seed,
    sorted_writes,
    unsplit_values,
)
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.skipping import (
    CannotSkipError,
    Skipper,
    rarely_written,
)

_NEW_ROWS_MAX: Final = 2 * ANCESTOR_BATCH_SIZE
"""How far a scan may go beyond the cached rows: the later ones may belong to other branches."""

_OLDER_ROWS_MAX: Final = 20
"""The same for a scan that goes backwards from an older checkpoint."""

_SEED_CHUNKS_MAX: Final = 1000
"""In the first read, which is limited to 1,024 queries."""


class _Prefetched(NamedTuple):
    """The present rows of the keys that the previous load used, and of their neighbors."""

    listing: Listing = Listing()
    seed_chunks: Mapping[Get, Any] = {}


class _Found(NamedTuple):
    """What a checkpoint's delta channels are rebuilt from."""

    walk: Ancestors
    """Its records are those before any skipping, and its seeds those of all channels."""
    write_rows: dict[str, list[Any]]
    """The pending writes of those records."""
    writes: list[StoredWrite]
    seeds: dict[str, Serialized]
    seed_chunks: dict[Get, Any]


async def delta_history(
    client: AsyncStatehouse, codec: Codec, cache: GraphCache, config: Any, channels: Iterable[str]
) -> dict[str, dict[str, Any]]:
    """Return each channel's "writes" and "seed". The result does not depend on `cache`."""
    graph = GraphKeys.of(config)
    try:
        return await _load(client, codec, cache, graph, get_checkpoint_id(config), list(channels))
    except LostValueError:
        cache.discard(graph)
        raise


async def _load(
    client: AsyncStatehouse,
    codec: Codec,
    cache: GraphCache,
    graph: GraphKeys,
    checkpoint_id: str | None,
    names: list[str],
) -> dict[str, dict[str, Any]]:
    key = checkpoint_id and graph.checkpoint(checkpoint_id)
    cached, is_older = _closest_history(cache, graph, key)
    ahead = _Prefetched()
    if cached is not None:
        ahead = await _prefetch(client, graph, cached, key if is_older else None)
    target = await _target(client, graph, key, ahead)
    if target is None or not names:
        return {name: {"writes": []} for name in names}
    if target.key not in ahead.listing.records:  # It may be newer, as may its ancestors' writes.
        ahead = _Prefetched()
    codec.check_readable(target.value)
    state = cache.get(graph)
    current = NO_ROWS if state is None else state.rows
    # A turn has listed the skipped keys too, which takes fewer calls than checking a result.
    previous = cached.skipped if cached and is_older else None
    skipper = Skipper(client, codec, graph, target, ahead.listing, previous)
    find = partial(_find, client, codec, graph, target, names, ahead, current, skipper)
    found = None
    if rare := rarely_written(target, codec.metadata(target.value["metadata"]), names):
        # Only the complete walk may decide that something is lost.
        with suppress(CannotSkipError, LostValueError):
            found = await find(rare)
    if found is None:
        found = await find(frozenset())

    walk, _, writes, seeds, _ = found
    serialized = [*(write.value for write in writes), *seeds.values()]
    known = cached.messages if cached else {}
    try:
        values, known = message_lists.loads_all(codec, serialized, known)
    except DECODING_ERRORS:
        for name, seed in seeds.items():
            check_well_formed(graph, walk.seeds[name], name, seed)
        raise
    history: dict[str, dict[str, Any]] = {name: {"writes": []} for name in names}
    for write, value in zip(writes, values, strict=False):
        history[write.channel]["writes"].append((write.task, write.channel, value))
    for name, value in zip(seeds, values[len(writes) :], strict=True):
        history[name]["seed"] = value
    for name in walk.seeds.keys() - seeds.keys():
        history[name]["seed"] = (await unsplit_values(client, codec, graph, walk.seeds[name]))[name]
    to_cache = _to_cache(graph, target, found, ahead.listing, skipper, known)
    cache.put_history(graph, to_cache, is_older=is_older)
    return history


def _closest_history(
    cache: GraphCache, graph: GraphKeys, key: str | None
) -> tuple[DeltaHistory | None, bool]:
    """Return the history that best predicts a load, and whether a later checkpoint was loaded."""
    latest = cache.get_history(graph)
    if latest is None or not key or key >= latest.checkpoint_key:
        return latest, False
    older = cache.get_history(graph, is_older=True)
    return older if older and key <= older.checkpoint_key else latest, True


async def _prefetch(
    client: AsyncStatehouse, graph: GraphKeys, cached: DeltaHistory, older_key: str | None
) -> _Prefetched:
    """List the keys that a load probably needs, in one read.

    A turn needs those of the previous load, and the new ones. A page of history goes backwards, so
    for the checkpoint with `older_key` as many keys as it walked are listed from there backwards.
    """
    thread, writes_before = graph.thread, None
    if older_key:
        record_limit = cached.record_count + _OLDER_ROWS_MAX
        write_limit = cached.write_count + _OLDER_ROWS_MAX
        writes_before = graph.writes(GraphKeys.of_checkpoint(thread, older_key)[1])
        scans = (
            Scan(thread, graph.checkpoints, record_limit, True, after=f"{older_key} "),
            Scan(thread, graph.all_writes, write_limit, True, after=writes_before),
        )
    else:
        limit = max(len(cached.rows), cached.key_count) + _NEW_ROWS_MAX
        scans = (
            Scan(thread, graph.checkpoints, limit, after=cached.records_after),
            Scan(thread, graph.all_writes, limit, after=cached.writes_after),
        )
    gets = cached.seed_chunks[:_SEED_CHUNKS_MAX]
    try:
        records, writes, *chunks = await cached_rows.read_new(client, cached.rows, [*scans, *gets])
    except (TrimmedError, PointOutOfRangeError):
        return _Prefetched()  # The previous seed may be gone, after retention or a restore.

    writes_after: str | None
    if older_key:
        records_after = records[-1].key if len(records) == record_limit else ""
        writes_after = writes[-1].key if len(writes) == write_limit else ""
        writes.reverse()
    else:
        records_after = cached.records_after
        writes_after = cached.writes_after if len(writes) < limit else None
    by_key = {record.key: record for record in records}
    return _Prefetched(
        Listing(by_key, records_after, writes, writes_after, writes_before),
        {get: chunk for get, chunk in zip(gets, chunks, strict=True) if has_value(chunk)},
    )


async def _target(
    client: AsyncStatehouse, graph: GraphKeys, key: str | None, ahead: _Prefetched
) -> Any:
    """Return the record with a key, or without one the latest. None if it was never stored."""
    if key:
        record = ahead.listing.records.get(key)
        if record is None or not has_value(record):
            record = await client.get_state(graph.thread, key)
        check_not_deleted(graph, record)
        return record or None
    latest = await client.scan_prefix(graph.thread, graph.checkpoints, limit=1, reverse=True)
    return next(iter(latest), None)


async def _find(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    target: Any,
    names: list[str],
    ahead: _Prefetched,
    current: Rows,
    skipper: Skipper,
    rare: Set[str],
) -> _Found:
    """Walk every ancestor up to the seeds of the other channels, and then skip for the `rare`."""
    walk = await _walk(client, codec, graph, target, names, ahead.listing, rare)
    write_rows = await _write_rows(client, graph, target, walk.records, ahead.listing)
    writes: list[StoredWrite] = []
    if remaining := sorted(rare - walk.seeds.keys()):
        start = walk.records[-1] if walk.records else target
        for name, earlier in (await skipper.histories(start, remaining)).items():
            writes = earlier.writes + writes
            walk.restored_at[name] += earlier.restored_at
            if earlier.seed is not None:
                walk.seeds[name] = earlier.seed
    writes += _writes_since_seeds(graph, target, walk, write_rows, names)
    return _Found(walk, write_rows, writes, *await _seeds(client, graph, walk, ahead, current))


async def _walk(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    target: Any,
    names: list[str],
    listing: Listing,
    rare: Set[str],
) -> Ancestors:
    """Find the ancestors up to the seeds. Raises LostValueError if one that is needed is gone."""
    metadata = codec.metadata(target.value["metadata"])
    expected = steps_since_snapshot(metadata, set(names) - rare)
    known = {key: record for key, record in listing.records.items() if has_value(record)}
    walk = await ancestors(client, codec, graph, target, names, expected, known, optional=rare)
    incomplete = set(delta_channels(metadata)).intersection(names) - walk.seeds.keys()
    if walk.is_broken and incomplete:
        raise lost_value_error(graph, target, f"the history of channel {min(incomplete)}")
    return walk


async def _write_rows(
    client: AsyncStatehouse, graph: GraphKeys, target: Any, records: list[Any], listing: Listing
) -> dict[str, list[Any]]:
    """Read the pending writes of the ancestors of `target`, by `GraphKeys.writes`.

    Those of a line of ancestors are mostly adjacent, and one scan costs much less than one each.
    """
    rows: dict[str, list[Any]] = {graph.writes(record.value["id"]): [] for record in records}

    def add(page: Iterable[Any]) -> None:
        for row in page:
            rows.get(_prefix_of(row), []).append(row)

    unread, after = sorted(rows), ""
    if unread and listing.has_writes(unread[0], unread[-1]):
        listed = [row for row in listing.writes if row.key > unread[0] and _prefix_of(row) in rows]
        if (complete := await cached_rows.read_omitted(client, graph.thread, listed)) is not None:
            add(complete)
            return rows
    while unread:
        scan = Scan(
            graph.thread, graph.all_writes, ANCESTOR_BATCH_SIZE, after=max(after, unread[0])
        )
        # Deleted writes leave no gap to notice, but a deletion takes the descendants first.
        page, present = await client.read(scan, Get(graph.thread, target.key))
        check_not_deleted(graph, present)
        add(page)
        if len(page) < ANCESTOR_BATCH_SIZE:
            break
        after = page[-1].key
        unread = [prefix for prefix in unread if prefix > after or after.startswith(prefix)]
    return rows


def _prefix_of(write_row: Any) -> str:
    """Return the `GraphKeys.writes` of the checkpoint that a pending write belongs to."""
    return f"{write_row.key.rsplit('/', 2)[0]}/"


async def _seeds(
    client: AsyncStatehouse, graph: GraphKeys, walk: Ancestors, ahead: _Prefetched, current: Rows
) -> tuple[dict[str, Serialized], dict[Get, Any]]:
    """Read the seeds, except those of unsplit checkpoints. Also return the rows of their chunks.

    `current` has the rows of the latest checkpoint, which usually include a new seed.
    """
    seeds, chunks = {}, dict[Get, Any]()
    for name, record in walk.seeds.items():
        if WHOLE_CHECKPOINT in record.value["values"]:
            continue
        read = partial(
            read_seed,
            client,
            graph,
            name=name,
            restored_at=walk.restored_at[name],
            cached=current,
            prefetched=ahead.seed_chunks,
        )
        seed = await following_rewrites(client, graph, record, read)
        seeds[name] = seed.value
        chunks |= seed.chunks
    return seeds, chunks


def _writes_since_seeds(
    graph: GraphKeys, target: Any, walk: Ancestors, rows: dict[str, list[Any]], names: list[str]
) -> list[StoredWrite]:
    """Return the writes to each channel from its seed's checkpoint on, oldest first.

    As on PostgreSQL, a seed is the whole value for as long as the channel keeps its version. No
    step applied a write that precedes the next version: it may belong to another branch.
    """
    walked_keys = {record.key for record in walk.records}
    unreached = {name for name, seed in walk.seeds.items() if seed.key in walked_keys}
    started, writes = set(names).difference(walk.seeds), list[StoredWrite]()
    for record, child in pairwise([*reversed(walk.records), target]):
        for name in walk.seeds.keys() - started:
            seed = walk.seeds[name]
            if seed.key == record.key:
                unreached.discard(name)
            if name not in unreached and not _has_same_version(child, seed, name):
                started.add(name)
        if own_rows := rows[graph.writes(record.value["id"])]:
            writes += [write for write in sorted_writes(own_rows) if write.channel in started]
    return writes


def _has_same_version(record: Any, other: Any, channel: str) -> bool:
    """Return whether two records are known to have the same version of a channel."""
    version = record.value.get("channel_versions", {}).get(channel)
    return version is not None and version == other.value.get("channel_versions", {}).get(channel)


def _to_cache(
    graph: GraphKeys,
    target: Any,
    found: _Found,
    listing: Listing,
    skipper: Skipper,
    messages: message_lists.Known,
) -> DeltaHistory:
    """Keep the rows that the next load will need, and what it takes to list them."""
    records, own_writes = [target, *found.walk.records], graph.writes(target.value["id"])
    walked_from = min([record.key for record in records])
    walked_writes_from = min([*found.write_rows, own_writes])
    write_rows = [*chain.from_iterable(found.write_rows.values())]
    rows = chain(
        [row for row in listing.records.values() if row.key >= walked_from and has_value(row)],
        [row for row in listing.writes if row.key > walked_writes_from and has_value(row)],
        (skipper.result.rows if skipper.result else skipper.used).values(),
        records,
        write_rows,
        found.seed_chunks.values(),
    )

    records_after = min(walked_from, skipper.oldest.key)[:-1]
    writes_after = min(walked_writes_from, graph.writes(skipper.oldest.value["id"]))
    record_keys = {*skipper.records, *[record.key for record in records]}
    write_keys = {row.key for row in chain(skipper.writes, write_rows)}
    return DeltaHistory(
        checkpoint_key=target.key,
        records_after=records_after,
        writes_after=writes_after,
        record_count=len([key for key in record_keys if walked_from <= key <= target.key]),
        write_count=len([key for key in write_keys if walked_writes_from < key < own_writes]),
        key_count=max(len(record_keys), len(write_keys)),
        skipped=skipper.result,
        seed_chunks=tuple(found.seed_chunks),
        rows=cached_rows.by_key(rows),
        messages=messages,
    )
