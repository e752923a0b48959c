"""Loads what LangGraph needs to rebuild each `DeltaChannel`: its last value and later writes.

LangGraph's default implementation loads every intermediate checkpoint in full, one at a time. Here
the cache only predicts which keys a load needs. One read lists those, and the load then proceeds as
without a cache, reading whatever else it needs.

A load reads the pending writes of every ancestor back to the snapshot, as LangGraph's own savers
do. They replay even a write that no step applied, and no checkpoint shows where those are.
"""

import logging
import os
import threading
from collections.abc import Iterable, Mapping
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
    steps_since_snapshot,
    writes_prefix_of,
    written_channels,
)
from statehouse.integrations.langgraph._saver import cached_rows, message_lists
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Listing, Rows, has_value
from statehouse.integrations.langgraph._saver.loading.cache import DeltaHistory, GraphCache
from statehouse.integrations.langgraph._saver.loading.reader import (
    ANCESTOR_BATCH_SIZE,
    DECODING_ERRORS,
    PAGE_ROWS_MAX,
    Ancestors,
    ancestors,
    check_not_deleted,
    check_well_formed,
    read_seed,
    sorted_writes,
    unsplit_values,
)
from statehouse.integrations.langgraph._saver.records import Codec

_NEW_ROWS_MAX: Final = 2 * ANCESTOR_BATCH_SIZE
"""How far a scan may go beyond the cached rows: the later ones may belong to other branches."""

_OLDER_ROWS_MAX: Final = 20
"""The same for a scan that goes backwards from an older checkpoint."""

_SEED_CHUNKS_MAX: Final = 1000
"""In the first read, which is limited to 1,024 queries."""

_SNAPSHOT_SETTING: Final = "LANGGRAPH_DELTA_MAX_SUPERSTEPS_SINCE_SNAPSHOT"

_SLOW_LOAD_ANCESTORS: Final = 500
"""A load that reads more ancestors than this recommends that setting."""

_RECOVERY: Final = (
    'If the thread\'s latest state fails like this, see "Check after upgrading from 0.14.0" in'
    " Statehouse's changelog, which says how to get the channel back or continue without it"
)

_has_recommended_snapshots: Final = threading.Event()


class _Prefetched(NamedTuple):
    """The present rows of the keys that the previous load used, and of their neighbors."""

    listing: Listing = Listing()
    seed_chunks: Mapping[Get, Any] = {}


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
    walk = await _walk(client, codec, graph, target, names, ahead.listing)
    if len(walk.records) > _SLOW_LOAD_ANCESTORS:
        _recommend_snapshots(graph, len(walk.records))
    write_rows = await _write_rows(client, graph, target, walk.records, ahead.listing)
    writes = _writes_since_seeds(target, walk, write_rows, names)
    state = cache.get(graph)
    current = NO_ROWS if state is None else state.rows
    seeds, seed_chunks = await _seeds(client, graph, walk, ahead, current)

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
    records = [target, *walk.records]
    to_cache = _to_cache(graph, records, write_rows, seed_chunks, ahead.listing, known)
    cache.put_history(graph, to_cache, is_older=is_older)
    return history


def _recommend_snapshots(graph: GraphKeys, ancestor_count: int) -> None:
    """Log how to make loads faster, once in a process, unless the user has made that choice."""
    is_configured = _SNAPSHOT_SETTING in os.environ  # noqa: TID251  # LangGraph's setting, not ours
    if is_configured or _has_recommended_snapshots.is_set():
        return
    _has_recommended_snapshots.set()
    logging.getLogger("statehouse").warning(
        "loading thread %r read %d earlier checkpoints, because a DeltaChannel has had no snapshot"
        " for that long. To make such loads faster, start the process that runs your graph with"
        " the environment variable %s=100",
        graph.thread,
        ancestor_count,
        _SNAPSHOT_SETTING,
    )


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
        limit = len(cached.rows) + _NEW_ROWS_MAX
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


async def _walk(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    target: Any,
    names: list[str],
    listing: Listing,
) -> Ancestors:
    """Find the ancestors up to the seeds. Raises LostValueError if one that is needed is gone."""
    metadata = codec.metadata(target.value["metadata"])
    expected = steps_since_snapshot(metadata, names)
    known = {key: record for key, record in listing.records.items() if has_value(record)}
    walk = await ancestors(client, codec, graph, target, names, expected, known, as_rows=True)
    if walk.lost:
        raise LostValueError(
            f"thread {graph.thread}: the history of channel {min(walk.lost)} of checkpoint"
            f" {target.value['id']} was erased or trimmed, or pruned; continue from another"
            f" checkpoint. {_RECOVERY}"
        )
    return walk


async def _write_rows(
    client: AsyncStatehouse, graph: GraphKeys, target: Any, records: list[Any], listing: Listing
) -> dict[str, list[Any]]:
    """Read the pending writes of the ancestors of `target`, by `GraphKeys.writes`.

    Those of a line of ancestors are mostly adjacent, and one scan costs much less than one each.
    """
    rows: dict[str, list[Any]] = {writes_prefix_of(record.key): [] for record in records}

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
        # A step has about one row of writes, unless it runs several tasks.
        limit = min(len(unread) + ANCESTOR_BATCH_SIZE, PAGE_ROWS_MAX)
        scan = Scan(graph.thread, graph.all_writes, limit, after=max(after, unread[0]))
        # Deleted writes leave no gap to notice, but a deletion takes the descendants first.
        page, present = await cached_rows.read_rows(client, scan, Get(graph.thread, target.key))
        check_not_deleted(graph, present)
        add(page)
        if len(page) < limit:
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
        restored_at, prefetched = walk.restored_at[name], ahead.seed_chunks
        try:
            seed = await read_seed(
                client, graph, record, name, restored_at, cached=current, prefetched=prefetched
            )
        except LostValueError as error:
            raise LostValueError(f"{error}. {_RECOVERY}") from error
        seeds[name] = seed.value
        chunks |= seed.chunks
    return seeds, chunks


def _writes_since_seeds(
    target: Any, walk: Ancestors, rows: dict[str, list[Any]], names: list[str]
) -> list[StoredWrite]:
    """Return the writes to each channel from its seed's checkpoint on, oldest first.

    As on PostgreSQL, a seed is the whole value for as long as the channel keeps its version. No
    step applied a write that precedes the next version: it may belong to another branch.
    """
    unreached = set(walk.seeds)
    started, writes = set(names).difference(walk.seeds), list[StoredWrite]()
    for record, child in pairwise([*reversed(walk.records), target]):
        for name in walk.seeds.keys() - started:
            seed = walk.seeds[name]
            if seed.key == record.key:
                unreached.discard(name)
            if name not in unreached and not _has_same_version(child, seed, name):
                started.add(name)
        own_rows = rows[writes_prefix_of(record.key)]
        if any(started.intersection(written_channels(row.key, row.value)) for row in own_rows):
            writes += [write for write in sorted_writes(own_rows) if write.channel in started]
    return writes


def _has_same_version(record: Any, other: Any, channel: str) -> bool:
    """Return whether two records are known to have the same version of a channel."""
    version = record.value.get("channel_versions", {}).get(channel)
    return version is not None and version == other.value.get("channel_versions", {}).get(channel)


def _to_cache(
    graph: GraphKeys,
    records: list[Any],
    write_rows: dict[str, list[Any]],
    seed_chunks: dict[Get, Any],
    listing: Listing,
    messages: message_lists.Known,
) -> DeltaHistory:
    """Keep the rows that the next load will need, and what it takes to list them.

    `records` has the checkpoint that was loaded, and then its ancestors.
    """
    target = records[0]
    own_writes = graph.writes(target.value["id"])
    first_key = min([record.key for record in records])
    writes_after = min([*write_rows, own_writes])
    # The listing also has the rows of other branches, which the next one will list again.
    all_records = [row for row in listing.records.values() if row.key >= first_key] + records
    all_writes = [row for row in listing.writes if row.key > writes_after]
    all_writes += chain.from_iterable(write_rows.values())
    rows = filter(has_value, chain(all_records, all_writes, seed_chunks.values()))
    return DeltaHistory(
        checkpoint_key=target.key,
        records_after=first_key[:-1],
        writes_after=writes_after,
        record_count=len({row.key for row in all_records if row.key <= target.key}),
        write_count=len({row.key for row in all_writes if row.key < own_writes}),
        seed_chunks=tuple(seed_chunks),
        rows=cached_rows.by_key(rows),
        messages=messages,
    )
