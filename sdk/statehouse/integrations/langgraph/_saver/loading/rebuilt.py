"""Finds the channels that LangGraph may rebuild from a checkpoint's ancestors.

The graph that *reads* a checkpoint decides that, for any channel with a version and no value. The
metadata lists only the delta channels of the graph that wrote it, which may be another release of
the application. Before LangGraph 1.2.13, `update_state` did not even list those.

So such a channel counts as rebuilt unless it is proven empty. A delta channel's version changes
only with a write or a snapshot, so the proof has two parts:

- The last change of its version came without a write, as when an `EphemeralValue` is cleared.
- A run has since left it unlisted. This is needed because the write of an update can get lost.

The second part alone proves nothing, because that run's graph may lack the channel.

That proof needs the ancestors, which a prune deletes and the node's retention does not read. So a
new checkpoint *inherits* such channels: it lists them with its own; see `with_inherited`. It leaves
out only a doubtful one, which has the first part of the proof and still lacks the second.
"""

from collections.abc import AsyncGenerator, Container, Iterable, Mapping
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

from statehouse import AsyncStatehouse, StateResult
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.layout import (
    WHOLE_CHECKPOINT,
    GraphKeys,
    delta_channels,
    is_step_of_run,
    without_inherited,
    without_value,
)
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, GraphState
from statehouse.integrations.langgraph._saver.loading.reader import (
    read_ancestors,
    sorted_writes,
    versions_and_values,
)
from statehouse.integrations.langgraph._saver.records import Codec


class _Outline(NamedTuple):
    """What the rule needs to know of a stored or a new checkpoint."""

    versions: Mapping[str, Any]
    values: Container[str]
    metadata: dict[str, Any]
    parent_id: str | None

    @property
    def listed(self) -> set[str]:
        return set(delta_channels(self.metadata))

    def listed_for(self, child: "_Outline") -> set[str]:
        """Return the channels whose write may have been lost, if a child has changed them.

        A run changes only channels that its graph declares, and lists those that are deltas.
        """
        is_run = is_step_of_run(child.metadata)
        return set(delta_channels(without_inherited(self.metadata))) if is_run else self.listed


class Rebuilt(NamedTuple):
    """The channels that a checkpoint may rebuild. It inherits only the certain ones."""

    certain: set[str]
    doubtful: set[str]

    @property
    def channels(self) -> set[str]:
        """All of them."""
        return self.certain | self.doubtful


def from_parent(
    new: Checkpoint, delta_versions: Mapping[str, Any], value_versions: Container[tuple[str, Any]]
) -> set[str]:
    """Return the channels that a checkpoint inherits, as far as its parent's record shows them.

    The arguments are the parent's; see `GraphState`.
    """
    if WHOLE_CHECKPOINT in new.values:  # Its versions and values are encrypted.
        return set(delta_versions)
    inherited, is_run = set(), is_step_of_run(new.metadata)
    for name in new.without_value:
        version = new.versions[name]
        is_listed = name in delta_versions and (delta_versions[name] == version or not is_run)
        if is_listed or (name, version) in value_versions:
            inherited.add(name)
    return inherited


def needs_ancestors(new: Checkpoint, parent: GraphState) -> bool:
    """Return whether `from_parent` may miss a channel. It misses none in a step of a run."""
    if WHOLE_CHECKPOINT in parent.channels:
        return bool(new.without_value - new.deltas)
    if new.metadata.get("source") != "update":
        return False
    unlisted = new.without_value.difference(new.deltas, parent.delta_versions)
    return not unlisted.isdisjoint(new.changed)


async def written_by_update(
    client: AsyncStatehouse, graph: GraphKeys, new: Checkpoint, parent: StateResult
) -> set[str]:
    """Return the delta channels that an update has written. This needs no serializer.

    `from_parent` misses one that had a snapshot in the parent, or did not exist yet.
    """
    versions = parent.value.get("channel_versions", {})
    changed = {name for name in new.without_value if new.versions[name] != versions.get(name)}
    if not changed:
        return changed
    rows = await client.scan_prefix(graph.thread, graph.writes(parent.value["id"]))
    return changed.intersection(write.channel for write in sorted_writes(rows))


async def of_record(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    record: Any,
    *,
    is_intact: bool = True,
    at: int | None = None,
) -> set[str]:
    """Return the channels that a stored checkpoint may rebuild.

    The ancestors that prove a channel empty may have been pruned. With `is_intact`, the channel
    then counts as empty, because a prune deletes them only after it has found that proof. That
    holds for a graph's latest checkpoint, but an older one may have lost what it needs.

    `at` is the commit_ts at which to read the ancestors.
    """
    outline = await _outline_of(client, codec, graph, record)
    return (await _unproven(client, codec, graph, outline, is_intact=is_intact, at=at)).channels


async def of_new(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, new: Checkpoint, parent: StateResult
) -> Rebuilt:
    """Return the channels that a new checkpoint may rebuild, given the row of its parent."""
    outline = _Outline(new.versions, new.values, new.metadata, new.parent_id)
    if parent.exists:
        return await _unproven(client, codec, graph, outline, is_intact=True, known=[parent])
    if parent.committed_at is not None:
        # A rollback or a prune has deleted the parent, but history may still have the proof.
        at = parent.commit_ts - 1
        with suppress(TrimmedError):
            if (await client.get_state(graph.thread, parent.key, at=at, preview_bytes=0)).exists:
                return await _unproven(client, codec, graph, outline, is_intact=True, at=at)
    return Rebuilt(set(), new.without_value)


async def _unproven(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    checkpoint: _Outline,
    *,
    is_intact: bool,
    at: int | None = None,
    known: Iterable[Any] = (),
) -> Rebuilt:
    """Follow each channel without a value back to the last change of its version.

    `known` has records that need no read.
    """
    rebuilt = {name for name in checkpoint.listed if name not in checkpoint.values}
    undecided = without_value(checkpoint.versions, checkpoint.values) - rebuilt
    doubtful = set[str]()
    if not undecided:
        return Rebuilt(rebuilt, doubtful)
    child, has_run_since = checkpoint, is_step_of_run(checkpoint.metadata)
    async with aclosing(_parents(client, codec, graph, checkpoint, at, known)) as parents:
        async for parent_id, parent in parents:
            changed = {
                name for name in undecided if child.versions[name] != parent.versions.get(name)
            }
            if changed:
                rows = await client.scan_prefix(graph.thread, graph.writes(parent_id), at=at)
                written = {write.channel for write in sorted_writes(rows)}
                cleared = changed - written - parent.listed_for(child)
                undecided -= cleared
                if not has_run_since:
                    doubtful |= cleared
            for name in undecided:
                if name in changed or name in parent.values or name in parent.listed:
                    rebuilt.add(name)
            undecided -= rebuilt
            if not undecided:
                return Rebuilt(rebuilt, doubtful)
            child, has_run_since = parent, has_run_since or is_step_of_run(parent.metadata)
    # The walk has ended at a missing ancestor, or at the first checkpoint, which no write precedes.
    is_proven = is_intact if child.parent_id else has_run_since
    return Rebuilt(rebuilt, doubtful if is_proven else doubtful | undecided)


async def _parents(
    client: AsyncStatehouse,
    codec: Codec,
    graph: GraphKeys,
    checkpoint: _Outline,
    at: int | None,
    known: Iterable[Any],
) -> AsyncGenerator[tuple[str, _Outline], None]:
    """Yield the id and the outline of each ancestor, up to one that is gone, or to a cycle."""
    records, visited = {record.key: record for record in known}, set[str]()
    while (parent_id := checkpoint.parent_id) and parent_id not in visited:
        visited.add(parent_id)
        key = graph.checkpoint(parent_id)
        if key not in records:
            # Most walks end within a step or two, so the batches start small.
            records = await read_ancestors(client, graph, key, expected=4 * len(visited), at=at)
        if key not in records:
            return
        try:
            checkpoint = await _outline_of(client, codec, graph, records[key])
        except LostValueError:  # It is stored as a single value, which retention has trimmed.
            return
        yield parent_id, checkpoint


async def _outline_of(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> _Outline:
    versions, values = await versions_and_values(client, codec, graph, record)
    metadata = codec.metadata(record.value["metadata"])
    return _Outline(versions, values, metadata, record.value["parent"])
