"""Step 2 of a put: decides what the commit requires and writes. It makes no calls.

Whatever it takes from the `Base` becomes a condition, so the commit fails if that is out of date.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct

from statehouse._values.codec import Encoded, encode
from statehouse.integrations._base.fence import Fences
from statehouse.integrations.langgraph._format.chunks import split
from statehouse.integrations.langgraph._format.layout import (
    DELETIONS,
    RESTORED_SEEDS,
    GraphKeys,
    is_step_of_run,
)
from statehouse.integrations.langgraph._saver.cached_rows import Row
from statehouse.integrations.langgraph._saver.checkpoint import (
    Checkpoint,
    GraphState,
    StoredChannels,
    delta_versions,
    keys_of,
    value_versions,
)
from statehouse.integrations.langgraph._saver.message_lists import Known
from statehouse.integrations.langgraph._saver.records import pack_records
from statehouse.integrations.langgraph._saver.transcripts import Append
from statehouse.integrations.langgraph._saver.writing import step_size
from statehouse.integrations.langgraph._saver.writing.base import Base, StoredValues
from statehouse.integrations.langgraph._saver.writing.current import Seeds
from statehouse.integrations.langgraph._saver.writing.draft import Draft

DELETES_MAX: Final = 500
"""Per transaction, out of its 1,024 operations."""

_UNKNOWN: Final = GraphState("", 0, 0, {})
_NO_SEEDS: Final = Seeds()


class Condition(NamedTuple):
    """What a key of the thread must fulfil; see `Transaction.require`."""

    key: str
    version: int | None = None
    unchanged_since: int | None = None


class NextState(NamedTuple):
    """The `GraphState` after a commit, without the numbers that only the node can assign."""

    checkpoint_id: str
    channels: StoredChannels
    orphaned: tuple[str, ...]
    kept_rows: dict[str, Row]
    new_rows: dict[str, Encoded]
    messages: Mapping[str, Known]
    value_versions: frozenset[tuple[str, object]]
    delta_versions: Mapping[str, object]

    def committed(self, version: int, commit_ts: int, time_us: int, cluster_id: str) -> GraphState:
        """Return the state, given the new version of `GraphKeys.newest`, and its commit."""
        rows = dict(self.kept_rows)
        for key, value in self.new_rows.items():
            rows[key] = Row.create(key, value, commit_ts, time_us)
        return GraphState(
            checkpoint_id=self.checkpoint_id,
            version=version,
            current_at=commit_ts,
            channels=self.channels,
            orphaned=self.orphaned,
            rows=rows,
            messages=self.messages,
            value_versions=self.value_versions,
            cluster_id=cluster_id,
            delta_versions=self.delta_versions,
        )


class Plan(Struct, frozen=True):
    """The commit of one checkpoint. All keys are those of its thread.

    Attributes:
        graph: The graph or subgraph.
        fences: What the commit must pass.
        conditions: What it requires of keys.
        not_erased: The agents in which nothing may have been erased, each since a commit_ts.
        parent_link: The key of the parent, if `explain` would not find it through a condition.
        writes: What it writes, in order. The first key is `GraphKeys.newest`.
        deletes: The chunks that are no longer used.
        declares_owner: Whether it declares `OWNERSHIP`, which the thread may still lack.
        next_state: What the cache holds afterwards.
        new_bytes: Returns how much each channel adds, in case the commit is too large.
    """

    graph: GraphKeys
    fences: Fences
    conditions: list[Condition]
    not_erased: Mapping[str, int]
    parent_link: str | None
    writes: dict[str, Encoded]
    deletes: list[str]
    declares_owner: bool
    next_state: NextState
    new_bytes: Callable[[], Counter[str]]


def plan(graph: GraphKeys, base: Base, draft: Draft) -> Plan:
    """Return the commit that stores a checkpoint. Raises TooLargeError if a value cannot fit."""
    new, state, seeds = draft.checkpoint, base.state or _UNKNOWN, base.seeds or _NO_SEEDS
    channels, chunks = _split_values(graph, base.stored, draft)
    reused = keys_of(graph, channels).difference(chunks) if base.stored.rows else set()
    chunks |= seeds.chunks
    retained = _last_snapshots(new, state, seeds) | channels
    orphaned = sorted(
        keys_of(graph, state.channels).union(state.orphaned) - keys_of(graph, retained)
    )

    record = _extra_fields(graph, seeds) | new.record(draft.metadata, channels)
    # Another thread may change the metadata, so the cache keeps the bytes, and not the dict.
    rows = {graph.checkpoint(new.id): encode(record)}
    rows |= {key: Encoded(data, is_json=False) for key, data in chunks.items()}
    new_bytes = partial(_new_bytes, graph, [*channels, *seeds.restored], chunks, base.appends)
    with step_size.explaining_limit(graph, new_bytes):
        writes = {graph.newest: encode(new.id)} | rows | _transcript_writes(base.appends)

    outdated = {graph.checkpoint(state.checkpoint_id), *orphaned}
    is_known, has_parent = base.state is not None, new.parent_id is not None
    conditions = list(_conditions_of_reads(base, reused))
    if is_known:
        conditions.append(Condition(graph.newest, state.version, state.current_at))
    return Plan(
        graph=graph,
        fences=base.guards.fences,
        conditions=conditions,
        not_erased=base.stored.sources,
        parent_link=None if is_known or new.parent_id is None else graph.checkpoint(new.parent_id),
        writes=writes,
        deletes=orphaned[:DELETES_MAX],
        declares_owner=not (is_known and has_parent),
        next_state=NextState(
            checkpoint_id=new.id,
            channels=retained,
            orphaned=tuple(orphaned[DELETES_MAX:]),
            kept_rows={key: row for key, row in state.rows.items() if key not in outdated},
            new_rows=rows,
            messages=draft.messages,
            value_versions=value_versions(record),
            delta_versions=delta_versions(record, new.metadata),
        ),
        new_bytes=new_bytes,
    )


# -- Writes


def _split_values(
    graph: GraphKeys, stored: StoredValues, draft: Draft
) -> tuple[StoredChannels, dict[str, bytes]]:
    """Return the layout of each value, and the chunks that are not stored yet, by key."""
    channels: StoredChannels = {}
    chunks: dict[str, bytes] = {}
    for name, digest in draft.digests.items():
        if name in stored.untouched:
            channels[name] = digest, stored.layouts[name]
            continue
        value = stored.originals.get(name) or draft.values[name]
        layout, parts = split(*value, stored.layouts.get(name))
        channels[name] = digest, layout
        if parts:
            keys = layout.keys(graph.channel(name))
            chunks |= {keys[index]: part for index, part in parts.items()}
    return channels, chunks


def _last_snapshots(new: Checkpoint, state: GraphState, seeds: Seeds) -> StoredChannels:
    """Return the chunks of the delta channels, which stay although a checkpoint has no snapshot.

    Retention may trim deleted keys, and later checkpoints are rebuilt from these. Any channel
    without a value may be a delta channel of another graph, so it stays until a run empties it.
    """
    before, kept = state.channels, new.without_value
    if is_step_of_run(new.metadata):
        kept = kept.difference(new.changed)
    snapshots = {name: before[name] for name in kept | new.deltas if name in before}
    for name, layout in seeds.layouts.items():
        if name in seeds.restored or name not in snapshots:
            snapshots[name] = None, layout
    return snapshots


def _extra_fields(graph: GraphKeys, seeds: Seeds) -> dict[str, list[str]]:
    """Return the fields of a record that only the saver reads."""
    fields = {}
    if names := graph.shortened_names:
        fields["names"] = names
    if seeds.restored:
        fields[RESTORED_SEEDS] = sorted(seeds.restored)
    return fields


def _transcript_writes(appends: Sequence[Append]) -> dict[str, Encoded]:
    entries = pack_records(append.entries for append in appends if append.entries)
    records = {append.key: append.record for append in appends}
    return {key: encode(value) for key, value in (entries | records).items()}


def _new_bytes(
    graph: GraphKeys, channels: list[str], chunks: Mapping[str, bytes], appends: Sequence[Append]
) -> Counter[str]:
    sizes = step_size.of_chunks(graph, channels, chunks)
    sizes.update({each.channel: len(each.entries.data) for each in appends if each.entries})
    return sizes


# -- Conditions


def _conditions_of_reads(base: Base, reused_keys: set[str]) -> Iterator[Condition]:
    """Yield a condition for each thing that was read, and that the checkpoint builds on."""
    for key, version in base.guards.versions.items():
        yield Condition(key, version=version)
    for row in base.stored.rows:
        if row.key in reused_keys:
            yield Condition(row.key, unchanged_since=row.served_at)
    for append in base.appends:
        yield Condition(append.key, version=append.version, unchanged_since=append.read_at)
    if base.seeds is None:
        return
    for row in base.seeds.current:
        yield Condition(row.key, unchanged_since=row.served_at)
    if base.guards.ancestors_read_at:
        # There may be thousands of ancestors, so one condition stands for them all.
        yield Condition(DELETIONS, unchanged_since=base.guards.ancestors_read_at)
