"""Step 1 of a put: finds out what a new checkpoint builds on. See README.md.

For an ordinary step, all of it comes from the cache, and nothing here makes a call.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from statehouse.errors import LostValueError
from statehouse.integrations._base.fence import Fences
from statehouse.integrations.langgraph._format.chunks import Layout, split
from statehouse.integrations.langgraph._format.layout import GraphKeys, Serialized
from statehouse.integrations.langgraph._saver import transcripts
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, GraphState
from statehouse.integrations.langgraph._saver.loading.reader import AFTER_FAILED_RUN
from statehouse.integrations.langgraph._saver.parent import Parent
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.writing import branching, current, untouched
from statehouse.integrations.langgraph._saver.writing.draft import Draft, serialize


class Guards(NamedTuple):
    """What the caller has checked before a put, and must still hold at its commit.

    Attributes:
        fences: Those of the thread, and of the threads that it works for.
        versions: The versions that keys of the thread must have.
        ancestors_read_at: The commit_ts at which the parent was found to exist, or 0.
    """

    fences: Fences = Fences()
    versions: Mapping[str, int] = {}
    ancestors_read_at: int = 0


NO_GUARDS: Final = Guards()


class StoredValues(NamedTuple):
    """What a new checkpoint can reuse of the graph's values.

    Attributes:
        layouts: The chunks that each channel has now, as far as they are known.
        rows: The rows of those chunks, if they were read and do not come from the cache.
        untouched: The channels whose value is the one in `layouts`.
        originals: The parent's bytes of other values that were only loaded. They are stored instead
            of the draft's.
        sources: The agents whose bytes are copied, each with a commit_ts before they were read.
    """

    layouts: Mapping[str, Layout] = {}
    rows: Sequence[Any] = ()
    untouched: frozenset[str] = frozenset()
    originals: Mapping[str, Serialized] = {}
    sources: Mapping[str, int] = {}


@dataclass(frozen=True, slots=True)
class Base:
    """All that is known of a new checkpoint's parent, from the cache or from reads.

    Attributes:
        state: See `Parent.state`.
        stored: The values that can be reused.
        seeds: The snapshots that delta channels are rebuilt from. None if they were not looked up,
            because the parent is the latest checkpoint, or no channel needs one.
        appends: What continues the parent's transcripts.
        guards: What the caller has checked.
    """

    state: GraphState | None = None
    stored: StoredValues = field(default_factory=StoredValues)
    seeds: current.Seeds | None = None
    appends: Sequence[transcripts.Append] = ()
    guards: Guards = NO_GUARDS


async def read_base(
    parent: Parent,
    codec: Codec,
    new: Checkpoint,
    guards: Guards = NO_GUARDS,
    changed: Mapping[str, untouched.Dumped] | None = None,
) -> tuple[Base, Draft]:
    """Return the arguments of `plan`. The serialized values decide which chunks are worth a read.

    `changed` is the result of `dump_changed`, if the caller has it.

    Raises:
        LostValueError: The checkpoint builds on one that was deleted or trimmed.
        ValueError: It does not continue its parent's transcript.
    """
    values, appends = await transcripts.prepare(
        parent.client, codec, parent.graph, parent.id, new.content, new.changed
    )
    draft = serialize(codec, new, values, parent.state, changed or {})
    if parent.state is None:
        stored = await _read_values(parent, codec, draft)
    else:
        stored = await _cached_values(parent, parent.state, codec, draft)
    seeds = await _read_seeds(parent, new, guards)
    return Base(parent.state, stored, seeds, appends, guards), draft


async def _cached_values(
    parent: Parent, state: GraphState, codec: Codec, draft: Draft
) -> StoredValues:
    """Return the values of a known state. Reads only one that differs, and whose bytes are gone."""
    layouts = {name: layout for name, (_, layout) in state.channels.items()}
    versions = draft.checkpoint.versions
    names, uncached = set(draft.digests.keys() - draft.values.keys()), {}
    for name, candidate in draft.candidates.items():
        if (name, versions.get(name)) not in state.value_versions:
            continue
        layout, _ = split(*candidate.value, layouts[name])
        if layout == layouts[name]:
            names.add(name)
        elif (value := layouts[name].cached_value()) is None:
            uncached[name] = candidate
        elif candidate.is_load_of(codec, value):
            names.add(name)
    if uncached:
        originals, _ = await untouched.read_originals(parent, codec, draft.checkpoint, uncached)
        names.update(originals)
    return StoredValues(layouts, untouched=frozenset(names))


async def _read_values(parent: Parent, codec: Codec, draft: Draft) -> StoredValues:
    """Read what can be reused of a graph whose state is not known."""
    client, graph, new = parent.client, parent.graph, draft.checkpoint
    originals, read_at = await untouched.read_originals(parent, codec, new, draft.candidates)
    sources: dict[str, int] = {}
    if originals or new.carried_at:
        read_at = new.carried_at or read_at  # The carried values were read first.
        sources = dict.fromkeys(await untouched.holders(client, graph.thread), read_at)
    if parent.id is None:
        return StoredValues(originals=originals, sources=sources)
    # A value that was just encrypted has nothing in common with a stored one.
    comparable = {name: value for name, value in draft.values.items() if not draft.digests[name]}
    layouts, rows = await branching.read_reusable(client, graph, comparable | originals)
    return StoredValues(layouts, rows, originals=originals, sources=sources)


async def _read_seeds(parent: Parent, new: Checkpoint, guards: Guards) -> current.Seeds | None:
    """Read the snapshots that a branch needs. The latest checkpoint's are current anyway."""
    if parent.is_latest or not (channels := new.deltas.difference(new.values)):
        return None
    seeds = await current.seeds_of(parent, new.id, channels)
    if guards.ancestors_read_at:
        await _check_seeds(parent, seeds)
    return seeds


async def _check_seeds(parent: Parent, seeds: current.Seeds) -> None:
    """Raise LostValueError if a prune or retention has taken what a channel is rebuilt from."""
    graph = parent.graph
    if seeds.missing_parent:
        key = graph.checkpoint(seeds.missing_parent)
        record = await parent.client.get_state(graph.thread, key, preview_bytes=0)
        was_deleted = not record.exists and record.committed_at is not None
        if was_deleted:
            raise pruned_ancestor_error(graph, seeds.missing_parent)
    if seeds.lost:
        raise LostValueError(
            f"thread {graph.thread}: the DeltaChannel {min(seeds.lost)} builds on a snapshot that"
            f" was erased or trimmed, so the new checkpoint was rejected. {AFTER_FAILED_RUN}"
        )


def pruned_ancestor_error(graph: GraphKeys, ancestor_id: str | None) -> LostValueError:
    """Return the error for a new checkpoint that could not be read without a missing one."""
    return LostValueError(
        f"thread {graph.thread}: a DeltaChannel builds on checkpoint {ancestor_id}, which was"
        f" pruned or not stored, so the new checkpoint was rejected. {AFTER_FAILED_RUN}"
    )
