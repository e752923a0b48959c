"""Loads what LangGraph needs to rebuild each `DeltaChannel`: its last value and later writes.

LangGraph's default implementation loads every intermediate checkpoint in full, one at a time. Here
the cache only predicts which keys a load needs. One read lists those, and the load then proceeds as
without a cache, reading whatever else it needs.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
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
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Rows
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

_NEW_ROWS_MAX: Final = 2 * ANCESTOR_BATCH_SIZE
"""How far a scan may go beyond the cached rows: the later ones may belong to other branches."""

_SEED_CHUNKS_MAX: Final = 1000
"""In the first read, which is limited to 1,024 queries."""


class _Prefetched(NamedTuple):
    """The present rows of the keys that the previous load used, and of later ones."""

    records: Mapping[str, Any] = NO_ROWS
    writes: Iterable[Any] = ()
    writes_after: str | None = None
    """`writes` has all pending writes after this key. None if it is incomplete."""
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
    cached, state = cache.get_history(graph), cache.get(graph)
    key = checkpoint_id and graph.checkpoint(checkpoint_id)
    # Listing a thread's states goes backwards, where each scan would be longer than the last.
    is_older = bool(cached and key and key < cached.checkpoint_key)
    ahead = _Prefetched() if cached is None or is_older else await _prefetch(client, graph, cached)
    target = await _target(client, graph, key, ahead)
    if target is None or not names:
        return {name: {"writes": []} for name in names}
    if target.key not in ahead.records:  # It may be newer, as may the writes of its ancestors.
        ahead = _Prefetched()
    walk = await _walk(client, codec, graph, target, names, ahead)
    write_rows = await _write_rows(client, graph, target, walk.records, ahead)
    current = NO_ROWS if state is None else state.rows
    seeds, seed_chunks = await _seeds(client, graph, walk, ahead, current)
    writes = _writes_since_seeds(graph, walk, write_rows, names)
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
    if not is_older:
        records = [target, *walk.records]
        cache.put_history(graph, _to_cache(graph, records, write_rows, seed_chunks, ahead, known))
    return history


async def _prefetch(client: AsyncStatehouse, graph: GraphKeys, cached: DeltaHistory) -> _Prefetched:
    limit = len(cached.rows) + _NEW_ROWS_MAX
    scans = (
        Scan(graph.thread, graph.checkpoints, limit, after=cached.records_after),
        Scan(graph.thread, graph.all_writes, limit, after=cached.writes_after),
    )
    gets = cached.seed_chunks[:_SEED_CHUNKS_MAX]
    # The previous seed may be gone, after retention or a restore.
    with suppress(TrimmedError, PointOutOfRangeError):
        records, writes, *chunks = await cached_rows.read(client, cached.rows, [*scans, *gets])
        return _Prefetched(
            {record.key: record for record in records},
            writes,
            cached.writes_after if len(writes) < limit else None,
            dict(zip(gets, chunks, strict=True)),
        )
    return _Prefetched()


async def _target(
    client: AsyncStatehouse, graph: GraphKeys, key: str | None, ahead: _Prefetched
) -> Any:
    """Return the record with a key, or without one the latest. None if it was never stored."""
    if key:
        record = ahead.records.get(key) or await client.get_state(graph.thread, key)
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
    ahead: _Prefetched,
) -> Ancestors:
    """Find the ancestors up to the seeds. Raises LostValueError if one that is needed is gone."""
    codec.check_readable(target.value)
    metadata = codec.metadata(target.value["metadata"])
    expected = steps_since_snapshot(metadata)
    walk = await ancestors(client, codec, graph, target, names, expected, ahead.records)
    incomplete = set(delta_channels(metadata)).intersection(names) - walk.seeds.keys()
    if walk.is_broken and incomplete:
        raise lost_value_error(graph, target, f"the history of channel {min(incomplete)}")
    return walk


async def _write_rows(
    client: AsyncStatehouse, graph: GraphKeys, target: Any, records: list[Any], ahead: _Prefetched
) -> dict[str, list[Any]]:
    """Read the pending writes of the ancestors of `target`, by `GraphKeys.writes`.

    Those of a line of ancestors are mostly adjacent, and one scan costs much less than one each.
    """
    rows: dict[str, list[Any]] = {graph.writes(record.value["id"]): [] for record in records}

    def add(page: Iterable[Any]) -> None:
        for row in page:
            rows.get(f"{row.key.rsplit('/', 2)[0]}/", []).append(row)

    unread, after = sorted(rows), ""
    if unread and ahead.writes_after is not None and ahead.writes_after <= unread[0]:
        add(ahead.writes)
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
    graph: GraphKeys, walk: Ancestors, rows: dict[str, list[Any]], names: list[str]
) -> list[StoredWrite]:
    """Return the writes to each channel from its seed's checkpoint on, oldest first."""
    started, writes = set(names).difference(walk.seeds), list[StoredWrite]()
    for record in reversed(walk.records):
        started.update([name for name, seed in walk.seeds.items() if seed is record])
        if own_rows := rows[graph.writes(record.value["id"])]:
            writes += [write for write in sorted_writes(own_rows) if write.channel in started]
    return writes


def _to_cache(
    graph: GraphKeys,
    records: list[Any],
    write_rows: dict[str, list[Any]],
    seed_chunks: dict[Get, Any],
    ahead: _Prefetched,
    messages: message_lists.Known,
) -> DeltaHistory:
    """Keep every row that the next load will list. `records` starts with the checkpoint's own."""
    records_after = min([record.key for record in records])[:-1]
    writes_after = min([*write_rows, graph.writes(records[0].value["id"])])
    rows = chain(
        [record for record in ahead.records.values() if record.key > records_after],
        [row for row in ahead.writes if row.key > writes_after],
        records,
        *write_rows.values(),
        seed_chunks.values(),
    )
    bounds = records[0].key, records_after, writes_after
    return DeltaHistory(*bounds, tuple(seed_chunks), cached_rows.by_key(rows), messages)
