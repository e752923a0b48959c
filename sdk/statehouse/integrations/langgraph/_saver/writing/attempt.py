"""One attempt of the saver to store a checkpoint: `Base`, `plan`, `commit`. See README.md."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

from msgspec import Struct

from statehouse import AsyncStatehouse, ConflictError
from statehouse._toolkit.cluster import location_of
from statehouse.conversations._decoding.tagging import Labels
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._format.layout import STOPPED, GraphKeys
from statehouse.integrations.langgraph._runtime.fences import (
    FencedRun,
    fence_at,
    read_fence,
    with_callers,
)
from statehouse.integrations.langgraph._runtime.step_inputs import Inputs
from statehouse.integrations.langgraph._saver import checkpoint_ids
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, GraphState
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.cache import GraphCache
from statehouse.integrations.langgraph._saver.parent import Parent, Surroundings
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.tagging import Tag, Tagger
from statehouse.integrations.langgraph._saver.writing import undeclared, writer
from statehouse.integrations.langgraph._saver.writing.base import (
    Guards,
    pruned_ancestor_error,
    read_base,
)
from statehouse.integrations.langgraph._saver.writing.plan import plan
from statehouse.integrations.langgraph._saver.writing.untouched import Dumped


class Put(Struct, frozen=True, kw_only=True):
    """A call of `put`: all that stays the same from one attempt to the next.

    Attributes:
        client: The client.
        codec: Serializes the values.
        cache: The saver's cache.
        tagger: The saver's tagger.
        graph: The graph or subgraph that the checkpoint belongs to.
        checkpoint: The checkpoint as LangGraph gave it.
        changed: Its values that have a new version, as they were when the put began.
        labels: What its thread is to be found by.
        run: The run that it belongs to, if any.
        read_versions: Returns the versions that keys must have, if the parent is not cached.
        begin: See `writer.commit`, also for `inputs` and `add_requests`.
    """

    client: AsyncStatehouse
    codec: Codec
    cache: GraphCache
    tagger: Tagger
    graph: GraphKeys
    checkpoint: Checkpoint
    changed: Mapping[str, Dumped]
    labels: Labels
    run: FencedRun | None
    read_versions: Callable[[], Awaitable[dict[str, int]]]
    begin: writer.BeginWithResults
    inputs: Inputs
    add_requests: Tag

    async def attempt(self) -> tuple[Any, GraphState]:
        """Commit once, and return the transaction and the graph's new state.

        Raises:
            ConflictError: The thread has changed. Nothing was written; call this again.
            ThreadDeletedError: The conflict, or the missing parent, is due to a deletion.
        """
        client, codec, graph = self.client, self.codec, self.graph
        parent = Parent(client, graph, self.checkpoint.parent_id, self._cached_parent())
        new, inherited, guards = await self._read_parent(parent)
        tag = await self._tag_for(parent, new)
        new = (await undeclared.carry_over(parent, codec, new)).inheriting(inherited)
        try:
            planned = plan(graph, *await read_base(parent, codec, new, guards, self.changed))
            return await writer.commit(
                client, planned, self.begin, self.inputs, tag, self.add_requests
            )
        except ConflictError as error:
            self._discard_outdated_state(error)
            await guards.fences.check(client, error)
            raise
        except (LostValueError, ValueError):
            # A transcript is read before the commit, and notices a missing parent first.
            if parent.id:
                await read_fence(client, graph, parent.id)
            raise

    def _cached_parent(self) -> GraphState | None:
        """Return the cached state if it is the parent's. A child then needs to read nothing."""
        state = self.cache.get(self.graph)
        parent = location_of(self.client).cluster_id, self.checkpoint.parent_id
        return state if state and (state.cluster_id, state.checkpoint_id) == parent else None

    async def _read_parent(self, parent: Parent) -> tuple[Checkpoint, set[str], Guards]:
        """Check that the checkpoint may follow its parent, and settle which channels it has.

        Also returns the delta channels that it inherits.
        """
        new, run, state = self.checkpoint, self.run, parent.state
        if state is not None and not _needs_reads(new, state):
            # The commit requires the parent to be still the latest checkpoint. Any deletion or
            # erasure of the thread breaks that, so it needs no fence as well.
            new = await undeclared.without_unwritten(parent, new)
            inherited = rebuilt.from_parent(new, state.delta_versions, state.value_versions)
            return new, inherited, Guards(with_callers(None, run))

        fence, versions = None, {}
        if state is None:
            fence, versions = run.fence if run else None, await self.read_versions()
        if not parent.id:
            return new, set(), Guards(with_callers(fence, run), versions)
        found = await parent.read_surroundings(new.id)
        parent_fence = await fence_at(self.client, self.graph.thread, found.parent)
        if run and not found.parent.exists:
            # A run sends its next checkpoint even if the fence has rejected the previous one.
            await run.fence.verify(self.client)
        new = await undeclared.without_unwritten(parent, new)
        deltas = await rebuilt.of_new(self.client, self.codec, self.graph, new, found.parent)
        new = replace(new, unlisted_deltas=frozenset(deltas.channels - new.deltas))
        versions |= self._required_by_deltas(new, found)
        checkpoint_ids.check_order(self.graph, new.id, parent.id, found)
        read_at = found.parent.served_at if found.parent.exists else 0
        return (
            new,
            deltas.certain,
            Guards(with_callers(fence or parent_fence, run), versions, read_at),
        )

    def _required_by_deltas(self, new: Checkpoint, found: Surroundings) -> dict[str, int]:
        """Return the parent's key and version, if a checkpoint cannot be read without its parent.

        Raises:
            LostValueError: That parent is gone, so the thread would become unreadable.
        """
        if new.deltas.issubset(new.values):
            return {}
        if found.parent.exists:
            return {found.parent.key: found.parent.version}
        # After this error, a run still sends the rejected checkpoint's child.
        should_have_parent = self.run is not None or found.parent.committed_at is not None
        if found.latest and should_have_parent:
            raise pruned_ancestor_error(self.graph, new.parent_id)
        return {}

    async def _tag_for(self, parent: Parent, new: Checkpoint) -> Tag:
        """Return what sets the thread's attributes in the commit."""
        return await self.tagger.for_checkpoint(
            self.client,
            self.graph,
            new.id,
            parent.id,
            self.labels,
            is_parent_latest=parent.is_latest,
            state_user=self.tagger.user_in(new.values),
            users=self.run.users if self.run else None,
        )

    def _discard_outdated_state(self, error: ConflictError) -> None:
        # A task's interrupt often overtakes its checkpoint. That changes no chunk, and without the
        # cached state the next attempt would store all of the graph's values again.
        if {conflict.key for conflict in error.conflicts} != {STOPPED}:
            self.cache.discard(self.graph)


def _needs_reads(new: Checkpoint, parent: GraphState) -> bool:
    """Return whether a checkpoint must be checked against the stored ones despite the cache."""
    is_out_of_order = checkpoint_ids.precedes(new.id, parent.checkpoint_id)
    return is_out_of_order or rebuilt.needs_ancestors(new, parent)
