"""Loads what LangGraph needs to rebuild each `DeltaChannel`: its last value and later writes.

LangGraph's default implementation loads every intermediate checkpoint in full, one at a time. Here
the node skims them: it sends the fields that the walk needs, and the pending writes of the tasks
that name a channel. The result is the same if it sends more.

The pending writes of every ancestor back to the snapshot count, as in LangGraph's own savers. They
replay even a write that no step applied, and no checkpoint shows where those are.
"""

import re
from collections.abc import Iterable, Mapping
from itertools import chain, pairwise
from typing import Any, Final

from langgraph.checkpoint.base import get_checkpoint_id

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._toolkit.reading import ALL_VALUES, NO_VALUES, Skim, read_skimmed
from statehouse._values import layouts
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.chunks import Descriptor, chunk_keys
from statehouse.integrations.langgraph._format.layout import (
    RESTORED_SEEDS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    Serialized,
    StoredWrite,
    checkpoint_key_of,
    steps_since_snapshot,
    writes_prefix_of,
)
from statehouse.integrations.langgraph._saver import cached_rows, message_lists
from statehouse.integrations.langgraph._saver.cached_rows import NO_ROWS, Row, Rows, has_value
from statehouse.integrations.langgraph._saver.loading.cache import DeltaHistory, GraphCache
from statehouse.integrations.langgraph._saver.loading.origins import is_witness, witness_query
from statehouse.integrations.langgraph._saver.loading.reader import (
    DECODING_ERRORS,
    Ancestors,
    ancestors,
    check_not_deleted,
    check_well_formed,
    read_seed,
    skim_ancestors,
    sorted_writes,
    unsplit_values,
)
from statehouse.integrations.langgraph._saver.records import Codec

_NAMED_CHANNELS_MAX: Final = 16
_is_plain: Final = re.compile(r"[\w.:-]{1,200}", re.ASCII).fullmatch
"""Whether a skim can name a channel. No encoder of JSON escapes such a name."""

_SEED_QUERIES_MAX: Final = 900
"""In the read of the writes, which is limited to 1,024 queries."""

_RECOVERY: Final = (
    'If the thread\'s latest state fails like this, see "Check after upgrading from 0.14.0" in'
    " Statehouse's changelog, which says how to get the channel back or continue without it"
)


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
    state = cache.get(graph)
    current = NO_ROWS if state is None else state.rows
    key = graph.checkpoint(checkpoint_id) if checkpoint_id else await _latest_key(client, graph)
    found = key and await _walk(client, codec, graph, key, names, current)
    if not found:
        return {name: {"writes": []} for name in names}
    target, walk = found
    cached, is_older = _closest_history(cache, graph, key)
    depths = _depths(target, walk, names)
    rows, chunks = await _read_rows(client, graph, target, walk, depths, cached, current)
    writes = _writes_since_seeds(walk, depths, rows)
    seeds, chunks = await _seeds(client, graph, walk, chunks, current)

    serialized = [*(write.value for write in writes), *seeds.values()]
    known: message_lists.Known = {}
    try:
        if cached is None:  # To learn the messages pays only if the thread comes back.
            values = [codec.loads(*value) for value in serialized]
        else:
            values, known = message_lists.loads_all(codec, serialized, cached.messages)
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
    to_cache = DeltaHistory(key, cached_rows.by_key(chain(rows, chunks.values())), known)
    cache.put_history(graph, to_cache, is_older=is_older)
    return history


def _closest_history(
    cache: GraphCache, graph: GraphKeys, key: str
) -> tuple[DeltaHistory | None, bool]:
    """Return the history that is most like a load's, and whether a later checkpoint was loaded."""
    latest = cache.get_history(graph)
    if latest is None or key >= latest.checkpoint_key:
        return latest, False
    older = cache.get_history(graph, is_older=True)
    return older if older and key <= older.checkpoint_key else latest, True


async def _latest_key(client: AsyncStatehouse, graph: GraphKeys) -> str:
    keys = await client.list_keys(graph.thread, prefix=graph.checkpoints, limit=1, reverse=True)
    return next(iter(keys), "")


def _can_name(channels: list[str]) -> bool:
    return len(channels) <= _NAMED_CHANNELS_MAX and all(map(_is_plain, channels))


def _members(channels: list[str]) -> list[str]:
    """Return the fields of an ancestor's record that a load of these channels uses."""
    common = ["id", "parent", RESTORED_SEEDS, layouts.FIELD]
    if not _can_name(channels):
        return [*common, "values", "channel_versions"]
    own = [f"{field}/{name}" for field in ("values", "channel_versions") for name in channels]
    return [*common, f"values/{WHOLE_CHECKPOINT}", *sorted(own)]


async def _walk(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    key: str,
    names: list[str],
    current: Rows,
) -> tuple[Any, Ancestors] | None:
    """Return a record and its ancestors up to the seeds, or None if there is nothing to rebuild.

    Raises:
        LostValueError: It was deleted, or an ancestor that is needed is gone.
    """

    def steps_back(record: Any) -> int:
        return steps_since_snapshot(codec.metadata(record.value["metadata"]), names)

    members = _members(names)
    # LangGraph has usually just loaded the latest checkpoint, whose record tells how far to read.
    expected = steps_back(current[key]) if key in current else 0
    target, earlier = await skim_ancestors(client, graph, key, expected, members)
    check_not_deleted(graph, target)
    if not (target.exists and names):
        return None
    codec.check_readable(target.value)
    walk = await ancestors(
        client, codec, graph, target, names, steps_back(target), earlier, members=members
    )
    if walk.lost:
        raise LostValueError(
            f"thread {graph.thread}: the history of channel {min(walk.lost)} of checkpoint"
            f" {target.value['id']} was erased or trimmed, or pruned; continue from another"
            f" checkpoint. {_RECOVERY}"
        )
    return target, walk


def _depths(target: Any, walk: Ancestors, names: list[str]) -> dict[str, int]:
    """Return for each channel how many of the nearest ancestors have writes that count.

    As on PostgreSQL, a seed is the whole value for as long as the channel keeps its version. No
    step applied a write that precedes the next version: it may belong to another branch.
    """
    depths, line = dict.fromkeys(names, len(walk.records)), [target, *walk.records]
    for name, seed in walk.seeds.items():
        depth = next(number for number, record in enumerate(line) if record is seed)
        while depth and _has_same_version(line[depth - 1], seed, name):
            depth -= 1
        depths[name] = depth
    return depths


async def _read_rows(
    client: AsyncStatehouse,
    graph: GraphKeys,
    target: Any,
    walk: Ancestors,
    depths: dict[str, int],
    history: DeltaHistory | None,
    current: Rows,
) -> tuple[list[Any], dict[Get, Any]]:
    """Return the ancestors' pending writes that may count, and the seeds' chunks that it found."""
    earlier = NO_ROWS if history is None else history.rows
    values_after = cached_rows.last_commit(earlier)
    cached = {
        **earlier,
        **{k: row for k, row in current.items() if row.commit_ts <= target.commit_ts},
    }
    skims = [(skim, values_after) for skim in _write_skims(graph, walk.records, depths)]
    # Deleted writes leave no gap to notice, but a deletion takes the descendants first.
    queries: list[tuple[Get | Skim, int]] = [*skims, (Get(graph.thread, target.key), NO_VALUES)]
    seed_queries = _seed_queries(graph, walk, cached)
    try:
        *results, present = await read_skimmed(client, [*chain(*seed_queries.values()), *queries])
    except TrimmedError:  # `read_seed` knows where else a seed may be.
        seed_queries = {}
        *results, present = await read_skimmed(client, queries)
    if has_value(present):
        check_not_deleted(graph, present)

    remaining, chunks = iter(results), dict[Get, Any]()
    for name, own in seed_queries.items():
        *found, (_, witness) = [(get, next(remaining)) for get, _ in own]
        if is_witness(witness, walk.seeds[name]):
            chunks |= {get: cached_rows.completed(cached, result) for get, result in found}

    ancestor_keys = {record.key for record in walk.records}
    listed = [
        cached_rows.completed(cached, row) if row.data is None else Row.of_skimmed(row, row.data)
        for row in chain(*remaining)
        if checkpoint_key_of(row.key) in ancestor_keys
    ]
    if (rows := await cached_rows.read_omitted(client, graph.thread, listed)) is None:
        return await _read_rows(client, graph, target, walk, depths, None, current)
    return rows, {get: chunk for get, chunk in chunks.items() if has_value(chunk)}


def _write_skims(graph: GraphKeys, records: list[Any], depths: dict[str, int]) -> list[Skim]:
    """Return disjoint scans of the ancestors' pending writes, each for the channels it may have.

    Of two writes with the same task and index the first wins, even if it is to another channel.
    A skim sends all keys of a task or none, because they are a group.
    """
    # With the slash, these sort as the keys of their writes do.
    keys = [f"{record.key}/" for record in records[: max(depths.values())]]
    if not keys:
        return []
    starts = {
        name: writes_prefix_of(min(keys[:depth])[:-1])
        for name, depth in sorted(depths.items())
        if depth
    }
    end = writes_prefix_of(max(keys)[:-1])[:-1] + "0"  # "0" follows "/".
    if not _can_name(list(depths)):
        return [Skim(Scan(graph.thread, graph.all_writes, after=min(starts.values())), until=end)]
    return [
        Skim(
            Scan(graph.thread, graph.all_writes, after=after),
            containing=[f'"{name}"'.encode() for name, start in starts.items() if start <= after],
            until=until,
        )
        for after, until in pairwise([*sorted(set(starts.values())), end])
    ]


def _seed_queries(
    graph: GraphKeys, walk: Ancestors, cached: Rows
) -> dict[str, list[tuple[Get, int]]]:
    """Return for each seed the reads of its chunks, and then that of its witness."""
    queries = {}
    for name, record in walk.seeds.items():
        if WHOLE_CHECKPOINT in record.value["values"]:
            continue
        layouts.check_layout_field(record.key, record.value)
        keys = chunk_keys(graph.channel(name), Descriptor.of(record.value, name))
        commits = [cached[key].commit_ts if key in cached else ALL_VALUES for key in keys]
        gets = [Get(graph.thread, key, at=record.commit_ts) for key in keys]
        witness = witness_query(graph, record, record.commit_ts)
        queries[name] = [*zip(gets, commits, strict=True), witness]
    return queries if sum(map(len, queries.values())) <= _SEED_QUERIES_MAX else {}


async def _seeds(
    client: AsyncStatehouse,
    graph: GraphKeys,
    walk: Ancestors,
    prefetched: Mapping[Get, Any],
    current: Rows,
) -> tuple[dict[str, Serialized], dict[Get, Any]]:
    """Read the seeds, except those of unsplit checkpoints. Also return the rows of their chunks.

    `current` has the rows of the latest checkpoint, which usually include a new seed.
    """
    seeds, chunks = {}, dict[Get, Any]()
    for name, record in walk.seeds.items():
        if WHOLE_CHECKPOINT in record.value["values"]:
            continue
        restored_at = walk.restored_at[name]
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
    walk: Ancestors, depths: dict[str, int], rows: list[Any]
) -> list[StoredWrite]:
    """Return the writes that count, oldest first, given rows of the ancestors' pending writes."""
    by_checkpoint: dict[str, list[Any]] = {}
    for row in rows:
        by_checkpoint.setdefault(checkpoint_key_of(row.key), []).append(row)
    return [
        write
        for number, record in reversed(list(enumerate(walk.records)))
        if record.key in by_checkpoint
        for write in sorted_writes(by_checkpoint[record.key])
        if number < depths.get(write.channel, 0)
    ]


def _has_same_version(record: Any, other: Any, channel: str) -> bool:
    """Return whether two records are known to have the same version of a channel."""
    version = record.value.get("channel_versions", {}).get(channel)
    return version is not None and version == other.value.get("channel_versions", {}).get(channel)
