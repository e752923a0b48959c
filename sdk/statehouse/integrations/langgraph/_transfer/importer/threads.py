"""Decides whether a thread is copied, replaced, deleted or left alone."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace

from statehouse import AsyncStatehouse, Get, Scan
from statehouse.conversations._decoding.tagging import FRAMEWORK, Labels
from statehouse.conversations.model import ASSIGNMENT_REASON, IMPORT_REASON
from statehouse.integrations._base.migration import Migration
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, ORIGIN, WRITES, GraphKeys
from statehouse.integrations.langgraph._format.store_layout import AGENTS
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._format.user_field import UserField
from statehouse.integrations.langgraph._saver.tagging import NAME
from statehouse.integrations.langgraph._transfer.assignment import assign, examine
from statehouse.integrations.langgraph._transfer.importer.checkpoints import (
    DivergedError,
    Mode,
    ThreadCopier,
    positions,
    writes_in,
)
from statehouse.integrations.langgraph._transfer.importer.erasures import (
    erases_thread,
    last_erased_checkpoint,
)
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.origins import Origin
from statehouse.integrations.langgraph._transfer.importer.procedure import PAGE_SIZE, Importer
from statehouse.integrations.langgraph._transfer.importer.tables import (
    CheckpointIds,
    Outline,
    SaverTables,
)
from statehouse.models.events import LeaseChange, ReplayEvent


@dataclass(slots=True)
class _StoredThread:
    """What Statehouse has of a thread.

    Attributes:
        read_at: The commit at which it was read. Every write requires that it is unchanged since.
        origin: Where it was imported from, if that is known.
        ids: The graph and the id of each checkpoint, oldest first within a graph.
        write_prefixes: The `GraphKeys.writes` of the checkpoints that have pending writes.
        is_written: Whether anything but an import has changed a thread that has an origin.
        is_partly_erased: Whether such a change was an erasure.
    """

    read_at: int
    origin: Origin | None = None
    ids: list[tuple[GraphKeys, str]] = field(default_factory=list)
    write_prefixes: set[str] = field(default_factory=set)
    is_written: bool = False
    is_partly_erased: bool = False


class ThreadImporter(Importer):
    """Imports the threads of LangGraph's official savers."""

    noun = "threads"
    table = "checkpoints"

    def __init__(self, client: AsyncStatehouse, migration: Migration) -> None:
        super().__init__(client, migration)
        self._source = SaverTables(migration.database)
        self._user_field = None if migration.user_field is None else UserField(migration.user_field)
        self._origin = replace(self._origin, user_field=migration.user_field)
        self._counts.removed_noun = self.noun

    def _list_source(self) -> Iterator[Entry]:
        for thread_id, summary in self._source.summaries(PAGE_SIZE):
            yield Entry(
                thread_agent(thread_id),
                name=thread_id,
                fingerprint=summary.fingerprint,
                size=summary.checkpoints,
            )

    async def _compare(self, inventory: Inventory) -> None:
        names = (entry.name for entry in inventory.entries("changed"))
        self._migration.warn_of_personal_ids("thread ids", names)
        await super()._compare(inventory)

    async def _list_copies(
        self, inventory: Inventory
    ) -> AsyncIterator[tuple[Entry, Origin | None]]:
        async for page in self._agent_pages():
            agents = [agent_id for agent_id in page if not agent_id.startswith(AGENTS)]
            # Verifying would make the node read every thread. Each is read again before a write.
            rows = await self._client.read(*(Get(name, ORIGIN) for name in agents), verified=False)
            for agent_id, row in zip(agents, rows, strict=True):
                if row.exists:
                    yield Entry(agent_id), Origin.of_stored(row.value)
                elif not inventory.get(agent_id) and await self._ends_with_import(agent_id):
                    yield Entry(agent_id), None

    async def _ends_with_import(self, agent_id: str) -> bool:
        """Recognize a thread that an earlier release imported, without recording its origin."""
        events = self._client.replay(agent_id, prefix=CHECKPOINTS, last=1, preview_bytes=0)
        return [event.metadata.reason async for event in events] == [IMPORT_REASON]

    def _is_current(self, entry: Entry, origin: Origin | None) -> bool:
        return super()._is_current(entry, origin) and not self._has_new_user_field(origin)

    def _has_new_user_field(self, origin: Origin | None) -> bool:
        if self._origin.user_field is None:
            return False
        return origin is None or origin.user_field != self._origin.user_field

    def _describe(self, entry: Entry) -> str:
        return f"thread {entry.name or entry.agent_id}"

    async def _delete(self, entry: Entry) -> None:
        stored = await self._read(entry.agent_id)
        if self._is_mere_copy(stored):
            await self._remove(entry.agent_id, unchanged_since=stored.read_at)
        elif stored.ids:
            self._keep(entry)

    async def _copy(self, entry: Entry) -> None:
        stored = await self._read(entry.agent_id)
        if self._user_field and stored.ids and self._has_new_user_field(stored.origin):
            assignment = await examine(self._client, entry.agent_id, self._user_field)
            await assign(self._client, assignment, self._user_field, actor="langgraph")
            stored = await self._read(entry.agent_id)
        # The source is read second, so it is no older than what a concurrent import has copied.
        with self._database.snapshot():
            outline = self._source.outline(entry.name)
        if not outline.ids:
            await self._delete(entry)  # It was deleted after the listing.
        elif await self._was_erased(outline, stored):
            self._leave_out(outline, stored)
        elif self._is_mere_copy(stored):
            await self._update_or_replace(outline, stored)
        else:
            is_continued = await self._was_continued(outline, stored)
            await self._copier(outline, stored, "compare" if is_continued else "append").run()

    async def _update_or_replace(self, outline: Outline, stored: _StoredThread) -> None:
        """Append to a copy, unless the source has cleared, pruned or rewritten the thread."""
        unchanged_since = stored.read_at
        write_prefixes = {graph.writes(checkpoint_id) for graph, checkpoint_id in outline.ids}
        if set(outline.ids).issuperset(stored.ids) and write_prefixes >= stored.write_prefixes:
            copier = self._copier(outline, stored, "mirror")
            try:
                return await copier.run()
            except DivergedError:
                unchanged_since = copier.unchanged_since
        removed_at = await self._remove(outline.agent_id, unchanged_since=unchanged_since)
        return await self._copier(outline, _StoredThread(removed_at), "append").run()

    def _copier(self, outline: Outline, stored: _StoredThread, mode: Mode) -> ThreadCopier:
        return ThreadCopier(
            client=self._client,
            source=self._source,
            outline=outline,
            origin=self._origin,
            counts=self._counts,
            mode=mode,
            is_new=not (stored.ids or stored.write_prefixes),
            unchanged_since=stored.read_at,
            user_field=self._user_field,
        )

    async def _read(self, agent_id: str) -> _StoredThread:
        row, first_keys = await self._client.read(
            Get(agent_id, ORIGIN), Scan(agent_id, "", limit=1)
        )
        stored = _StoredThread(row.served_at, Origin.of_stored(row.value))
        for key in await self._client.list_keys(agent_id) if first_keys else ():
            if key.startswith(CHECKPOINTS):
                stored.ids.append(GraphKeys.of_checkpoint(agent_id, key))
            elif key.startswith(WRITES):
                stored.write_prefixes.add(f"{key.rsplit('/', 2)[0]}/")
        if stored.origin is not None:
            # Retention keeps the event of every current version, so it cannot hide a change.
            async for event in self._client.replay(agent_id, preview_bytes=0):
                stored.is_written |= _is_local_change(event)
                stored.is_partly_erased |= event.commit_ts > row.commit_ts and erases_thread(event)
        return stored

    def _is_mere_copy(self, stored: _StoredThread) -> bool:
        """Return whether a thread came from this source, and nothing else has written it."""
        return self._origin.supersedes(stored.origin) and not stored.is_written

    async def _remove(self, agent_id: str, *, unchanged_since: int) -> int:
        tx = self._client.begin_transaction(actor="langgraph", reason=IMPORT_REASON)
        tx.require(agent_id, unchanged_since=unchanged_since)
        tx.remove_agent(agent_id)
        commit_ts = await tx.commit()
        self._counts.deleted += 1
        return commit_ts

    async def _was_erased(self, outline: Outline, stored: _StoredThread) -> bool:
        """Return whether the source's thread may hold anything that was erased in Statehouse.

        Every later checkpoint repeats the erased messages. So only a thread that has begun anew
        under the same id, after all the erased checkpoints, is certain not to.
        """
        if self._origin.supersedes(stored.origin) and not stored.is_partly_erased:
            return False  # The import that stored the origin has checked the earlier erasures.
        erased_id = await last_erased_checkpoint(self._client, outline.agent_id)
        if erased_id is None:
            return False
        first = min(outline.ids, key=lambda pair: pair[1])
        if not erased_id or first[1] <= erased_id:
            return True
        with self._database.snapshot():
            (oldest,) = self._source.read([first])
        return not oldest.begins_thread

    def _leave_out(self, outline: Outline, stored: _StoredThread) -> None:
        self._counts.erased += 1
        if stored.ids and _newest_id(outline.ids) > _newest_id(stored.ids):
            self._counts.skipped.append(
                f"thread {outline.thread_id}: a part of it was erased in Statehouse, so its new"
                " checkpoints were not copied"
            )

    async def _was_continued(self, outline: Outline, stored: _StoredThread) -> bool:
        """Return whether Statehouse has checkpoints or newer writes that the source lacks."""
        if not set(outline.ids).issuperset(stored.ids):
            return True
        newest_ids = dict(stored.ids)
        for graph, checkpoint_id in outline.ids:
            if newest_ids.get(graph) == checkpoint_id:
                rows = await self._client.scan_prefix(graph.thread, graph.writes(checkpoint_id))
                with self._database.snapshot():
                    (original,) = self._source.read([(graph, checkpoint_id)])
                if positions(writes_in(rows)) - positions(original.writes):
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
            self._migration.note(_no_user_warning(without_user, total, self._user_field))


def _newest_id(ids: CheckpointIds) -> str:
    return max(checkpoint_id for _, checkpoint_id in ids)


def _is_local_change(event: ReplayEvent) -> bool:
    """Return whether a commit did more than import a thread, assign its user, or claim it."""
    if event.metadata.reason in (IMPORT_REASON, ASSIGNMENT_REASON):
        return False
    return not all(isinstance(each.system_change, LeaseChange) for each in event.operations)


def _no_user_warning(count: int, total: int, user_field: UserField | None) -> str:
    if user_field is None:
        advice = (
            "If a field of the graph's state has the customer's id, repeat the import with"
            " --user-field FIELD. Otherwise list their thread_id and user_id in a file, for"
            " `statehousectl threads --assign-users FILE.csv`"
        )
    else:
        advice = f"Their {user_field.path} never had an id, or is encrypted or pickled"
    return (
        f"warning: {count:,} of {total:,} threads have no user, so neither a trace nor `forget`"
        f" can tell whose they are. {advice}"
    )
