"""Decides whether a thread is copied, replaced, deleted or left alone."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import Any

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._shared.suggestions import Target
from statehouse.conversations._decoding.tagging import FRAMEWORK, Labels
from statehouse.conversations._threads.generations import last_removal
from statehouse.conversations.model import ASSIGNMENT_REASON, IMPORT_REASON
from statehouse.integrations._base.importing.commits import begin_import
from statehouse.integrations._base.migration import Migration
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    IMPORT_DIGESTS,
    IMPORT_STAMP,
    THREAD_KEYS,
    WRITES,
    GraphKeys,
    time_of_id,
)
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._format.user_field import UserField
from statehouse.integrations.langgraph._saver.tagging import NAME
from statehouse.integrations.langgraph._transfer.assignment import assign, examine
from statehouse.integrations.langgraph._transfer.importer.checkpoints import (
    DivergedError,
    ThreadCopier,
    writes_in,
)
from statehouse.integrations.langgraph._transfer.importer.erasures import (
    erases_thread,
    last_erased_id,
)
from statehouse.integrations.langgraph._transfer.importer.fingerprints import Stamp
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.procedure import PAGE_SIZE, Importer
from statehouse.integrations.langgraph._transfer.importer.tables import (
    CheckpointIds,
    Outline,
    SaverTables,
)
from statehouse.integrations.langgraph._transfer.importer.takeover import ImportRecord
from statehouse.memories.store_layout import AGENTS
from statehouse.models.events import LeaseChange, ReplayEvent


@dataclass(slots=True)
class _StoredThread:
    """What Statehouse has of a thread.

    Attributes:
        read_at: The commit at which it was read. Every write requires that it is unchanged since.
        stamp: What the last import stored with it.
        copied: The `Outline.digests` of the checkpoints that imports have copied.
        ids: The graph and the id of each checkpoint, oldest first within a graph.
        write_prefixes: The `GraphKeys.writes` of the checkpoints that have pending writes.
        is_written: Whether anything but an import has changed its agent, if only by a label.
        is_corrected: Whether such a change, after the last import, was to the saver's keys.
        is_partly_erased: Whether such a change was an erasure.
    """

    read_at: int
    stamp: Stamp | None = None
    copied: set[str] = field(default_factory=set)
    ids: list[tuple[GraphKeys, str]] = field(default_factory=list)
    write_prefixes: set[str] = field(default_factory=set)
    is_written: bool = False
    is_corrected: bool = False
    is_partly_erased: bool = False

    @property
    def is_empty(self) -> bool:
        return not (self.ids or self.write_prefixes)


class ThreadImporter(Importer):
    """Imports the threads of LangGraph's official savers."""

    noun = "threads"
    counted_noun = "checkpoints"
    table = "checkpoints"

    def __init__(self, client: AsyncStatehouse, migration: Migration, record: ImportRecord) -> None:
        super().__init__(client, migration, record)
        self._tables = SaverTables(migration.database)
        self._user_field = None if migration.user_field is None else UserField(migration.user_field)
        self._counts.removed_noun = self.noun

    def _list_source(self) -> Iterator[Entry]:
        for thread_id, summary in self._tables.summaries(PAGE_SIZE):
            last_activity = time_of_id(summary.newest_id)
            yield Entry(
                thread_agent(thread_id),
                name=thread_id,
                fingerprint=summary.fingerprint,
                size=summary.checkpoints,
                rank=-last_activity.timestamp() if last_activity else 0,
            )

    async def _compare(self, inventory: Inventory) -> None:
        await super()._compare(inventory)
        changed = (entry.name for entry in inventory.entries("changed"))
        unchanged = (entry.name for entry in inventory.entries("unchanged"))
        self._migration.warn_of_personal_ids("thread ids", changed, known=unchanged)

    async def _list_copies(self) -> AsyncIterator[tuple[Entry, Any]]:
        async for page in self._agent_pages():
            agents = [agent_id for agent_id in page if not agent_id.startswith(AGENTS)]
            # Verifying would make the node read every thread. Each is read again before a write.
            stamps = [Get(agent_id, IMPORT_STAMP) for agent_id in agents]
            rows = await self._client.read(*stamps, verified=False)
            for agent_id, row in zip(agents, rows, strict=True):
                if row.exists or await self._ends_with_import(agent_id):
                    yield Entry(agent_id), row.value

    async def _ends_with_import(self, agent_id: str) -> bool:
        """Recognize a thread that a release before 0.6.0 imported, which has no stamp."""
        events = self._client.replay(agent_id, prefix=CHECKPOINTS, last=1, preview_bytes=0)
        return [event.metadata.reason async for event in events] == [IMPORT_REASON]

    def _is_current(self, entry: Entry, stamp: Stamp | None) -> bool:
        return super()._is_current(entry, stamp) and not self._has_new_user_field(stamp)

    def _has_new_user_field(self, stamp: Stamp | None) -> bool:
        if self._migration.user_field is None:
            return False
        return stamp is None or stamp.user_field != self._migration.user_field

    def _describe(self, entry: Entry) -> str:
        return f"thread {entry.name or entry.agent_id}"

    async def _delete(self, entry: Entry) -> None:
        stored = await self._read(entry.agent_id)
        if stored.is_written:
            self._keep(entry)
        elif stored.stamp or not stored.is_empty:
            await self._remove(entry.agent_id, unchanged_since=stored.read_at)
            self._counts.deleted += 1

    async def _copy(self, entry: Entry) -> None:
        stored = await self._read(entry.agent_id)
        if self._user_field and stored.ids and self._has_new_user_field(stored.stamp):
            assignment = await examine(self._client, entry.agent_id, self._user_field)
            await assign(self._client, assignment, self._user_field, actor="langgraph")
            stored = await self._read(entry.agent_id)
        # The source is read second, so it is no older than what a concurrent import has copied.
        with self._database.snapshot():
            outline = self._tables.outline(entry.name, self._source.epoch)
        if not outline.summary.checkpoints:
            await self._delete(entry)  # It was deleted after the listing.
            return
        if self._was_erased(outline, await self._erased_id(entry.agent_id, stored)):
            self._leave_out(outline, stored)
        elif stored.is_empty or not stored.is_corrected:
            await self._update_or_replace(outline, stored)
        elif await self._has_new_steps(outline, stored):
            self._report_conflict(outline)
        else:
            self._counts.present += outline.summary.checkpoints

    async def _update_or_replace(self, outline: Outline, stored: _StoredThread) -> None:
        """Append to a copy, unless the source has cleared, pruned or rewritten the thread."""
        unchanged_since = stored.read_at
        write_prefixes = {graph.writes(checkpoint_id) for graph, checkpoint_id in outline.ids}
        if set(outline.ids).issuperset(stored.ids) and write_prefixes >= stored.write_prefixes:
            copier = self._copier(outline, stored)
            try:
                return await copier.run()
            except DivergedError:
                unchanged_since = copier.unchanged_since
        if stored.is_written:
            return self._report_conflict(outline)
        removed_at = await self._remove(outline.agent_id, unchanged_since=unchanged_since)
        self._counts.replaced += 1
        return await self._copier(outline, _StoredThread(removed_at)).run()

    def _report_conflict(self, outline: Outline) -> None:
        self._counts.skipped.append(
            f"thread {outline.thread_id}: it has changed both in Statehouse and in the source, so"
            " the source's changes were not copied"
        )

    def _copier(self, outline: Outline, stored: _StoredThread) -> ThreadCopier:
        return ThreadCopier(
            client=self._client,
            source=self._tables,
            outline=outline,
            stamp=Stamp("", self._source.epoch, self._migration.user_field),
            counts=self._counts,
            is_new=stored.is_empty,
            copied=stored.copied & {outline.digests[pair] for pair in stored.ids},
            unchanged_since=stored.read_at,
            user_field=self._user_field,
            on_commit=self._record.note_own_commit,
        )

    async def _read(self, agent_id: str) -> _StoredThread:
        row, digests, first_keys = await self._client.read(
            Get(agent_id, IMPORT_STAMP), Get(agent_id, IMPORT_DIGESTS), Scan(agent_id, "", limit=1)
        )
        if not first_keys:
            return _StoredThread(row.served_at)
        stamp = Stamp.of_stored(row.value)
        stored = _StoredThread(row.served_at, stamp, set(str(digests.value or "").split()))
        for key in await self._client.list_keys(agent_id):
            if key.startswith(CHECKPOINTS):
                stored.ids.append(GraphKeys.of_checkpoint(agent_id, key))
            elif key.startswith(WRITES):
                stored.write_prefixes.add(f"{key.rsplit('/', 2)[0]}/")
        # Retention keeps the event of every current version, so it cannot hide a change.
        async for event in self._client.replay(agent_id, preview_bytes=0):
            stored.is_written |= _is_local_change(event)
            stored.is_partly_erased |= event.commit_ts > row.commit_ts and erases_thread(event)
            if any(operation.key.startswith(THREAD_KEYS) for operation in event.operations):
                stored.is_corrected = event.metadata.reason != IMPORT_REASON
        return stored

    async def _remove(self, agent_id: str, *, unchanged_since: int) -> int:
        tx = begin_import(self._client, "langgraph")
        tx.require(agent_id, unchanged_since=unchanged_since)
        tx.remove_agent(agent_id)
        return await tx.commit()

    async def _erased_id(self, agent_id: str, stored: _StoredThread) -> str | None:
        is_from_source = stored.stamp is not None and stored.stamp.epoch == self._source.epoch
        if is_from_source and not stored.is_partly_erased:
            return None  # The import that stored the stamp has checked the earlier ones.
        removed_at = await last_removal(self._client, agent_id)
        if removed_at > self._record.checked_through:
            # The regular check would notice an application's deletion only after it was undone.
            await self._record.check_no_application()
        return await last_erased_id(self._client, agent_id)

    def _was_erased(self, outline: Outline, erased_id: str | None) -> bool:
        """Return whether the source's thread may hold anything that was erased in Statehouse.

        Every later checkpoint repeats the erased messages. So only a thread that has begun anew
        under the same id, after all the erased checkpoints, is certain not to.
        """
        if erased_id is None:
            return False
        first = min(outline.ids, key=lambda pair: pair[1])
        if not erased_id or first[1] <= erased_id:
            return True
        with self._database.snapshot():
            (oldest,) = self._tables.read([first])
        return not oldest.begins_thread

    def _leave_out(self, outline: Outline, stored: _StoredThread) -> None:
        self._counts.erased += 1
        if stored.ids and _newest_id(outline.ids) > _newest_id(stored.ids):
            self._counts.skipped.append(
                f"thread {outline.thread_id}: a part of it was erased in Statehouse, so its new"
                " checkpoints were not copied"
            )

    async def _has_new_steps(self, outline: Outline, stored: _StoredThread) -> bool:
        """Return whether the source has gone on with a thread that was corrected in Statehouse."""
        for graph, checkpoint_id in outline.resumable():
            if outline.digests[graph, checkpoint_id] in stored.copied:
                continue
            if (graph, checkpoint_id) not in stored.ids:
                return True
            rows = await self._client.scan_prefix(graph.thread, graph.writes(checkpoint_id))
            with self._database.snapshot():
                (original,) = self._tables.read([(graph, checkpoint_id)])
            if not set(writes_in(rows)).issuperset(original.writes):
                return True
        return False

    async def _add_notes(self, inventory: Inventory) -> None:
        without_user, cursor = 0, None
        while page := await self._client.find_agents(
            {FRAMEWORK: NAME}, limit=PAGE_SIZE, cursor=cursor
        ):
            for agent in page:
                has_user = bool(Labels.of_attributes(agent.attributes).users)
                if not has_user and inventory.get(agent.agent_id):
                    without_user += 1
            cursor = page[-1].cursor
        if without_user:
            total = inventory.count("changed") + inventory.count("unchanged")
            self._migration.note(
                _no_user_warning(without_user, total, self._user_field, self._client.tooling.target)
            )


def _newest_id(ids: CheckpointIds) -> str:
    return max(checkpoint_id for _, checkpoint_id in ids)


def _is_local_change(event: ReplayEvent) -> bool:
    """Return whether a commit did more than import a thread, assign its user, or claim it."""
    if event.metadata.reason in (IMPORT_REASON, ASSIGNMENT_REASON):
        return False
    return not all(isinstance(each.system_change, LeaseChange) for each in event.operations)


def _no_user_warning(count: int, total: int, user_field: UserField | None, target: Target) -> str:
    if user_field is None:
        advice = (
            "If a field of the graph's state has the customer's id, repeat the import with"
            " --user-field FIELD. Otherwise list their thread_id and user_id in a file, for"
            f" `{target.command('threads --assign-users FILE.csv')}`"
        )
    else:
        advice = f"Their {user_field.path} never had an id, or is encrypted or pickled"
    return (
        f"warning: {count:,} of {total:,} threads have no user, so neither a trace nor `forget`"
        f" can tell whose they are. {advice}"
    )
