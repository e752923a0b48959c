"""Copies the checkpoints of one thread, and compares the copy with its source.

Each step is one commit, as if the thread had run in Statehouse: a task's result is committed with
the checkpoint that applies it. Steps are addressed by their commits, so larger commits would make
reading as of a step inexact. Of parallel tasks, only the last shares the checkpoint's commit.

The source is read a page at a time, and most threads are one page. A repeat reads only the
checkpoints whose rows have changed.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from msgspec import structs

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse._shared.replicated import markers
from statehouse.conversations._decoding.tagging import Labels
from statehouse.conversations._formats.content import as_dict
from statehouse.conversations.model import IMPORT_REASON
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.langgraph._decoder.serialization import loads
from statehouse.integrations.langgraph._format.labels import thread_metadata
from statehouse.integrations.langgraph._format.layout import (
    ERROR,
    IMPORT_DIGESTS,
    IMPORT_STAMP,
    IMPORTED_NODE,
    INTERRUPT,
    RESTORED_SEEDS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    StoredWrite,
    stored_writes,
    time_of_id,
    unpack_records,
    without_inherited,
)
from statehouse.integrations.langgraph._format.user_field import UserField, user_id_of
from statehouse.integrations.langgraph._runtime.step_inputs import NO_INPUTS
from statehouse.integrations.langgraph._saver.checkpoint import (
    Checkpoint,
    GraphState,
    delta_versions,
    value_versions,
)
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.reader import (
    Match,
    ancestors,
    read_channels,
    read_chunks,
)
from statehouse.integrations.langgraph._saver.parent import Parent
from statehouse.integrations.langgraph._saver.records import RawCodec
from statehouse.integrations.langgraph._saver.tagging import Tag, Tagger, no_tag
from statehouse.integrations.langgraph._saver.writing import writer
from statehouse.integrations.langgraph._saver.writing.base import read_base
from statehouse.integrations.langgraph._saver.writing.group_commit import takes_results, task_result
from statehouse.integrations.langgraph._saver.writing.plan import plan
from statehouse.integrations.langgraph._transfer.importer.fingerprints import Stamp
from statehouse.integrations.langgraph._transfer.importer.tables import (
    Original,
    Outline,
    SaverTables,
)
from statehouse.integrations.langgraph._transfer.importer.tasks import nodes_by_task

_CODEC: Final = RawCodec()


class DivergedError(Exception):
    """The source has changed what was already copied, so appending cannot bring it up to date."""


@dataclass(slots=True)
class _Copy:
    """What Statehouse has of a checkpoint. `channels` is None if retention has trimmed them."""

    record: Any = None
    writes: list[StoredWrite] = field(default_factory=list)
    channels: list[Any] | None = None

    def differs_from(self, original: Original) -> bool:
        """Return whether both have the checkpoint, with different contents."""
        checkpoint = original.checkpoint
        if checkpoint is None or not self.record:
            return False
        # Compare the record without what the saver adds to it, and then the channels' values.
        added = ("names", RESTORED_SEEDS)
        fields = {name: part for name, part in self.record.value.items() if name not in added}
        fields |= {"values": {}, "metadata": without_inherited(fields["metadata"])}
        if fields != checkpoint.record(_CODEC.plain(without_inherited(checkpoint.metadata)), {}):
            return True
        if self.channels is None:
            return False
        values = read_channels(_CODEC, original.graph, self.record, self.channels)
        return bool(values != checkpoint.content["channel_values"])

    def lacks_checkpoint_of(self, original: Original) -> bool:
        return original.checkpoint is not None and not self.record


@dataclass(frozen=True, slots=True)
class _HeldResult:
    """The result of a task, which waits for the checkpoint that applies it."""

    graph: GraphKeys
    checkpoint_id: str
    key: str
    record: bytes

    def fits(self, graph: GraphKeys, child: Checkpoint) -> bool:
        """Return whether a checkpoint applies this result, and has room for it in its commit."""
        if (graph, child.parent_id) != (self.graph, self.checkpoint_id):
            return False
        return takes_results(child.metadata, child.content["channel_values"], NO_INPUTS)


@dataclass(kw_only=True)
class ThreadCopier:
    """One attempt to copy a thread, oldest checkpoint first.

    Attributes:
        counts: Receives the result, unless the attempt raises.
        is_new: Whether Statehouse has nothing of the thread.
        copied: The `Outline.digests` of the checkpoints that earlier imports have copied.
        unchanged_since: The last commit of this attempt, or the one at which the thread was read.
            Each commit fails after any other, so it neither undoes an erasure nor disturbs a run.
        on_commit: Is called with the commit_ts of each of its commits.
    """

    client: AsyncStatehouse
    source: SaverTables
    outline: Outline
    stamp: Stamp
    counts: Counts
    is_new: bool
    copied: set[str]
    unchanged_since: int
    user_field: UserField | None
    on_commit: Callable[[int], None]

    def __post_init__(self) -> None:
        self._states: dict[GraphKeys, GraphState] = {}
        self._tagger = Tagger(self.user_field, time_of_id(self.outline.summary.newest_id))
        self._result = Counts()
        self._digests = set(self.outline.digests.values())
        self._resumable = set(self.outline.resumable())
        self._has_written = False
        self._held: _HeldResult | None = None

    async def run(self) -> None:
        """Copy the thread. If it is then complete, record the fingerprint of its source.

        Raises:
            ConflictError: Another client has written or erased the thread.
            DivergedError: What Statehouse had of the thread differs from the source.
        """
        changed = self.outline.changed_since(self.copied)
        self._result.present = len(self.outline.digests) - len(changed)
        for ids in self.outline.pages(changed):
            with self.source.database.snapshot():
                originals = self.source.read(ids)
            await self._copy_page(originals)
        if not self._result.skipped:
            await self._store_stamp(self.outline.summary.fingerprint)
        elif self._digests != self.copied:
            await self._store_stamp("")  # Every repeat tries the skipped checkpoints again.
        self.counts.new += self._result.new
        self.counts.present += self._result.present
        self.counts.skipped += self._result.skipped

    async def _store_stamp(self, fingerprint: str) -> None:
        stamp = structs.replace(self.stamp, fingerprint=fingerprint)
        tx = self._begin()
        tx.write(self.outline.agent_id, IMPORT_STAMP, stamp.to_dict())
        tx.write(self.outline.agent_id, IMPORT_DIGESTS, " ".join(sorted(self._digests)))
        await tx.commit()
        self._note_commit(tx)

    async def _copy_page(self, originals: list[Original]) -> None:
        copies = [_Copy() for _ in originals] if self.is_new else await self._read(originals)
        written = []
        for original, copy in zip(originals, copies, strict=True):
            with self._skip_invalid(original):
                self._check_copyable(original, copy)
                if self._is_complete(original, copy):
                    self._result.present += original.checkpoint is not None
                    await self._check_resumable(original, copy)
                else:
                    await self._write(original, copy)
                    written.append(original)
        await self._commit_held()
        await self._read_back(written)

    async def _read_back(self, written: list[Original]) -> None:
        """Compare new copies with the source, and count them.

        Reading every checkpoint would take half of the node's time, because each has the whole
        conversation so far. So of a new thread, this reads those that the next run may load. A
        `DeltaChannel` is rebuilt from earlier checkpoints, which are then read too.
        """
        has_deltas = any(each.checkpoint and each.checkpoint.deltas for each in written)
        selected = []
        for original in written:
            if has_deltas or not self.is_new or (original.graph, original.id) in self._resumable:
                selected.append(original)
            else:
                self._result.new += original.checkpoint is not None
        for original, copy in zip(selected, await self._read(selected), strict=True):
            with self._skip_invalid(original):
                if copy.lacks_checkpoint_of(original) or copy.differs_from(original):
                    self._digests.clear()  # The next import then compares every checkpoint.
                    raise ValueError("its copy differs from the source, or was deleted meanwhile")
                if copy.writes != original.writes:
                    error = ValueError if self.is_new else DivergedError
                    raise error("Statehouse has different pending writes for it")
                self._result.new += original.checkpoint is not None
                await self._check_resumable(original, copy)

    @contextmanager
    def _skip_invalid(self, original: Original) -> Iterator[None]:
        try:
            yield
        except (ValueError, LostValueError) as error:
            self._digests.discard(self.outline.digests[original.graph, original.id])
            self._result.skipped.append(
                f"thread {self.outline.thread_id}: checkpoint {original.id}: {error}"
            )

    def _check_copyable(self, original: Original, copy: _Copy) -> None:
        if original.error is not None:
            raise original.error
        if copy.differs_from(original):
            raise DivergedError

    async def _check_resumable(self, original: Original, copy: _Copy) -> None:
        """Raise if the next run would fail, because a `DeltaChannel` cannot be rebuilt."""
        checkpoint = original.checkpoint
        if checkpoint is None or (original.graph, original.id) not in self._resumable:
            return
        channels = checkpoint.deltas.difference(checkpoint.content["channel_values"])
        walk = await ancestors(self.client, None, original.graph, copy.record, channels)
        if walk.lost:
            raise ValueError(
                "the source has lost the checkpoints that its DeltaChannel"
                f" {min(walk.lost)!r} is rebuilt from, so the thread cannot be"
                " continued in Statehouse. To let it start empty, delete it in the source"
            )

    def _is_complete(self, original: Original, copy: _Copy) -> bool:
        if original.checkpoint is None and not original.writes:
            return True  # It was deleted in the source just now, which the next import will find.
        if copy.lacks_checkpoint_of(original):
            return False
        return original.writes == copy.writes

    async def _read(self, originals: list[Original]) -> list[_Copy]:
        """Read checkpoints as the saver does, in one call for records and one for values."""
        agent_id = self.outline.agent_id
        queries: list[Get | Scan] = []
        for original in originals:
            queries.append(Get(agent_id, original.graph.checkpoint(original.id)))
            queries.append(Scan(agent_id, original.graph.writes(original.id)))
        results = await self.client.read(*queries)
        copies, matches = [], []
        for original, record, rows in zip(originals, results[::2], results[1::2], strict=True):
            copies.append(_Copy(record, writes_in(rows)))
            if record.exists:
                matches.append((original.graph, record))
        existing = [copy for copy in copies if copy.record]
        for copy, channels in zip(existing, await self._read_channels(matches), strict=True):
            copy.channels = channels
        return copies

    async def _read_channels(self, matches: list[Match]) -> list[Any]:
        try:
            return (await read_chunks(self.client, matches))[0]
        except TrimmedError:
            if len(matches) == 1:
                return [None]
        return [rows for match in matches for rows in await self._read_channels([match])]

    async def _write(self, original: Original, copy: _Copy) -> None:
        if original.checkpoint is not None and not copy.record:
            await self._put(original.graph, original.checkpoint)
        nodes = {}
        if original.checkpoint is not None and not all(write.path for write in original.writes):
            nodes = nodes_by_task(original.graph.ns, original.checkpoint)
        already_stored = set(copy.writes)
        for _, group in groupby(sorted(original.writes, key=_attempt_of), key=_attempt_of):
            writes = list(group)
            if not already_stored.issuperset(writes):
                await self._put_writes(original, writes, node=nodes.get(writes[0].task, ""))

    async def _put(self, graph: GraphKeys, checkpoint: Checkpoint) -> None:
        if self._held and not self._held.fits(graph, checkpoint):
            await self._commit_held()
        results = {self._held.key: self._held.record} if self._held else {}
        # `delete_for_runs` finds checkpoints by the run id of their commits.
        run_id = str(checkpoint.metadata.get("run_id") or "")
        state = self._states.pop(graph, None)
        tag = await self._tagger.for_checkpoint(
            self.client,
            graph,
            checkpoint.content["id"],
            checkpoint.parent_id,
            Labels.of([thread_metadata(graph.ns, checkpoint.metadata)]),
            is_parent_latest=state is not None,
            state_user=self._state_user(checkpoint.content["channel_values"]),
        )
        parent = Parent(self.client, graph, checkpoint.parent_id, state)
        if not parent.is_latest:
            # A branch stores its snapshots again. Without the serializer, none is proven unneeded.
            checkpoint = replace(checkpoint, unlisted_deltas=frozenset(checkpoint.without_value))
        checkpoint = checkpoint.inheriting(await _inherited(parent, checkpoint))
        tx, state = await writer.commit(
            self.client,
            plan(graph, *await read_base(parent, _CODEC, checkpoint)),
            begin=lambda: (self._begin(run_id=run_id), results),
            tag=partial(self._tag_with_stamp, tag),
        )
        self._held = None
        self._states = {graph: state}  # The graphs are copied one after the other.
        self._note_commit(tx)

    async def _put_writes(self, original: Original, writes: list[StoredWrite], node: str) -> None:
        """Commit the writes of one attempt of a task, or hold them for the next checkpoint."""
        await self._commit_held()
        graph, path, task = original.graph, writes[0].path, writes[0].task
        numbered = [(write.idx, write.channel, write.value) for write in writes]
        packed = [
            replace(record, header=record.header | {IMPORTED_NODE: node})
            for record in writer.pack_writes(
                _CODEC, graph.task_writes(original.id, task), numbered, path
            )
        ]
        written = {write.channel: write.value for write in original.writes if write.task == task}
        tag = self._tagger.for_task(
            graph, set(written), time_of_id(original.id), state_user=self._state_user(written)
        )
        result = task_result(IMPORT_REASON, packed, path or node)
        if result and tag is no_tag and self._has_written:
            self._held = _HeldResult(graph, original.id, result.key, result.record)
            return
        tag = partial(self._tag_with_stamp, tag)
        self._note_commit(await writer.put_writes(self._begin, graph, packed, tag=tag))

    async def _commit_held(self) -> None:
        if self._held is None:
            return
        tx = self._begin()
        tx.create(self.outline.agent_id, self._held.key, self._held.record)
        await tx.commit()
        self._held = None
        self._note_commit(tx)

    def _begin(self, **metadata: Any) -> AsyncTransaction:
        tx = self.client.begin_transaction(
            actor="langgraph", reason=IMPORT_REASON, extra=markers.keep("reason"), **metadata
        )
        tx.require(self.outline.agent_id, unchanged_since=self.unchanged_since)
        return tx

    def _tag_with_stamp(self, tag: Tag, tx: AsyncTransaction) -> None:
        """Stamp the thread in the first commit, so that an unfinished copy can be deleted too."""
        tag(tx)
        if not self._has_written:
            tx.write(self.outline.agent_id, IMPORT_STAMP, self.stamp.to_dict())

    def _note_commit(self, tx: Any) -> None:
        self.unchanged_since = tx.commit_ts
        self.on_commit(tx.commit_ts)
        self._has_written = True

    def _state_user(self, values: Mapping[str, Any]) -> str | None:
        """Return the id in the user field. Only its channel is decoded, and only as plain data."""
        if self.user_field is None:
            return None
        channel = self.user_field.channel
        if WHOLE_CHECKPOINT in values:
            whole = as_dict(loads(*values[WHOLE_CHECKPOINT]))
            channel_value = as_dict(whole.get("channel_values")).get(channel)
        elif channel in values:
            channel_value = loads(*values[channel])
        else:
            return None
        return user_id_of(self.user_field.value_in(channel_value))


async def _inherited(parent: Parent, checkpoint: Checkpoint) -> set[str]:
    """Return the delta channels that a checkpoint takes over from the copy of its parent."""
    state, is_update = parent.state, checkpoint.metadata.get("source") == "update"
    if state is not None and parent.is_latest and not is_update:
        return rebuilt.from_parent(checkpoint, state.delta_versions, state.value_versions)
    if (record := await parent.record()) is None:
        return set()
    listed = delta_versions(record.value, record.value["metadata"])
    inherited = rebuilt.from_parent(checkpoint, listed, value_versions(record.value))
    if is_update:
        inherited |= await rebuilt.written_by_update(
            parent.client, parent.graph, checkpoint, record
        )
    return inherited


def writes_in(rows: Iterable[Any]) -> list[StoredWrite]:
    """Return the pending writes in the rows of one checkpoint, in LangGraph's order."""
    return sorted(stored_writes(unpack_records(rows)))


def _attempt_of(write: StoredWrite) -> tuple[str, str, bool]:
    """Order a task's errors and interrupts before its result, which a later attempt wrote."""
    return write.path, write.task, write.channel not in (ERROR, INTERRUPT)
