"""The steps that the imports of threads and of store items have in common.

1. Check that the namespace is still a copy of this source. See sources.py.
2. List the source, with a fingerprint of each entry in place of its values.
3. Compare that list with the `Stamp` of each copy in Statehouse.
4. Delete the copies of what is gone from the source.
5. Copy the entries that are new or have changed, several at a time.

The source is read in many short transactions, while its application may write. A fingerprint is
never newer than the rows that were copied, so a repeat finds whatever changed meanwhile. See
docs/design/integrations.md#importing.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from statehouse import AsyncStatehouse, ConflictError, StaleOwnerError, StatehouseError
from statehouse.conversations.clients import raising_abort_cause
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.migration import Counts, Migration, RefusedError
from statehouse.integrations.langgraph._transfer.importer.fingerprints import Stamp
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.sources import ImportRecord, Source

PAGE_SIZE: Final = 500
WORKERS: Final = 32
"""Enough for commits to share an fsync, and to hide the network's latency."""

_DELETIONS_ALWAYS_ALLOWED: Final = 5
"""In a trial with three threads, clearing two is no sign of a wrong database."""
_NAMES_SHOWN_MAX: Final = 10

_WHAT_FORCE_DOES: Final = (
    "--force goes on anyway, and makes this database the source. Every thread and item that was"
    " only imported then becomes what it is there, and is deleted if it is missing there, even if"
    " your application needs it. What was written or erased in Statehouse stays as it is. To keep"
    " both, import into another namespace, with STATEHOUSE_NAMESPACE."
)

Step = Callable[[Entry], Awaitable[None]]


class Importer(ABC):
    """One import of one kind of entry."""

    noun: ClassVar[str]
    """What the entries are called, in the plural."""
    counted_noun: ClassVar[str]
    """What the report counts."""
    table: ClassVar[str]
    """The table that identifies the source."""

    def __init__(self, client: AsyncStatehouse, migration: Migration, record: ImportRecord) -> None:
        self._client = client
        self._migration = migration
        self._database = migration.database
        self._record = record
        self._source = Source.of_table(migration.database, self.table)
        self._counts = Counts()
        self._kept_count = 0
        self._kept_names: list[str] = []

    async def check_source(self) -> str | None:
        """Return the reason to refuse this source, if there is one.

        Call this before `run`. It also decides whether the stored fingerprints are still valid: if
        `--force` overrides the refusal, `run` compares every entry in full.
        """
        earlier = self._record.sources.get(self.table)
        if earlier is None:
            earlier = await Source.of_stamps(stamp async for _, stamp in self._list_copies())
        if earlier is None:
            return None
        objection = earlier.objection_to(self._source, self.noun)
        if objection is None:
            self._source = replace(earlier, position=self._source.position)
        else:
            self._source = replace(self._source, epoch=(await self._client.head()).commit_ts)
        return objection

    def is_source_empty(self) -> bool:
        """Return whether the source's table has no rows."""
        with self._database.snapshot():
            return not list(self._database.query(f"SELECT 1 FROM {self.table} LIMIT 1"))

    async def run(self) -> Counts:
        """Bring Statehouse up to date with the source.

        Raises:
            StatehouseError: A call failed, or too many entries are gone from the source.
        """
        progress = self._migration.progress
        with closing(Inventory()) as inventory:
            with progress(self._list_source(), label=f"Listing {self.noun}") as entries:
                inventory.put(entries, "changed")
            await self._compare(inventory)
            has_changes = inventory.count("gone") or inventory.count("changed")
            lacks_record = self.table not in self._record.sources and inventory.count("unchanged")
            if has_changes or lacks_record or self._migration.force:
                await self._apply(inventory)
            await self._add_notes(inventory)
        if self._kept_count:
            more = ", ..." if self._kept_count > _NAMES_SHOWN_MAX else ""
            self._migration.note(
                f"{self._kept_count:,} imported {self.noun} are not in the source, but were kept:"
                f" {', '.join(self._kept_names)}{more}. They were written in Statehouse since"
            )
        return self._counts

    @abstractmethod
    def _list_source(self) -> Iterator[Entry]:
        """Yield what the source has."""

    @abstractmethod
    def _list_copies(self) -> AsyncIterator[tuple[Entry, Any]]:
        """Yield the address of each imported entry in Statehouse, and its stamp as it is stored."""

    @abstractmethod
    async def _copy(self, entry: Entry) -> None:
        """Copy and count an entry. This is called again after a ConflictError."""

    @abstractmethod
    async def _delete(self, entry: Entry) -> None:
        """Delete and count a copy, unless it was written in Statehouse."""

    @abstractmethod
    def _describe(self, entry: Entry) -> str:
        """Name an entry in a message."""

    @abstractmethod
    async def _add_notes(self, inventory: Inventory) -> None:
        """Tell the user what is no failure, but needs attention."""

    def _is_current(self, entry: Entry, stamp: Stamp | None) -> bool:
        if stamp is None:
            return False
        return (stamp.epoch, stamp.fingerprint) == (self._source.epoch, entry.fingerprint)

    def _keep(self, entry: Entry) -> None:
        """Note that a copy stays although the source lacks it."""
        self._kept_count += 1
        if len(self._kept_names) < _NAMES_SHOWN_MAX:
            self._kept_names.append(self._describe(entry))

    async def _compare(self, inventory: Inventory) -> None:
        copies = 0
        with self._migration.progress(count(), label=f"Comparing {self.noun}") as progress:
            steps = iter(progress)
            async for copy, stamp in self._list_copies():
                next(steps)
                copies += 1
                entry = inventory.get(copy.agent_id, copy.key)
                if entry is None:
                    inventory.put([copy], "gone")
                elif self._is_current(entry, Stamp.of_stored(stamp)):
                    inventory.put([entry], "unchanged")
                    self._counts.present += entry.size
        self._check_deletions(inventory.count("gone"), copies)

    def _check_deletions(self, gone: int, total: int) -> None:
        """Stop if the source looks emptied.

        Nothing is copied either: new copies would raise the total, until a later run passed this
        check and deleted the old ones.
        """
        limit = self._migration.max_deletions
        if limit is None:
            limit = max(total // 2, _DELETIONS_ALWAYS_ALLOWED)
        if gone > limit:
            raise StatehouseError(
                f"{gone:,} of the {total:,} imported {self.noun} are missing from this"
                f" source, so no {self.noun} were deleted or copied. Check that it was not emptied"
                f" or replaced. Only to delete them in Statehouse too, pass --max-deletions {gone}"
            )

    async def _apply(self, inventory: Inventory) -> None:
        await self._record.store(self.table, self._source)
        progress = self._migration.progress
        gone, changed = inventory.count("gone"), inventory.count("changed")
        with progress(inventory.entries("gone"), gone, f"Deleting {self.noun}") as entries:
            await self._for_each(entries, self._delete)
        with progress(inventory.entries("changed"), changed, f"Copying {self.noun}") as entries:
            await self._copy_all(entries)
        # Move `checked_through` past this import's own commits. Otherwise the next import would
        # have to read them, perhaps while the bot is stopped.
        await self._record.find_application_thread(progress)
        # The copy may include whatever the source has committed meanwhile.
        position = Source.of_table(self._database, self.table).position
        await self._record.store(self.table, replace(self._source, position=position))

    async def _copy_all(self, entries: Iterable[Entry]) -> None:
        await self._for_each(entries, self._copy)

    async def _for_each(self, entries: Iterable[Entry], step: Step, workers: int = WORKERS) -> None:
        """Run a step for each entry. After a failure, only the steps in progress are finished."""
        remaining = iter(entries)
        failures: list[Exception] = []

        async def work() -> None:
            try:
                while not failures and (entry := next(remaining, None)):
                    await self._run_step(step, entry)
            except Exception as error:  # raised below
                failures.append(error)

        await asyncio.gather(*(work() for _ in range(workers)))
        if failures:
            raise failures[0]

    async def _run_step(self, step: Step, entry: Entry) -> None:
        name = self._describe(entry)
        try:
            with self._counts.skip_invalid(name), raising_abort_cause():
                await retry_conflicts(self._client, partial(step, entry))
        except (ConflictError, StaleOwnerError):
            self._counts.skipped.append(f"{name}: it is in use in Statehouse; repeat the import")

    async def _agent_pages(self, prefix: str = "") -> AsyncIterator[list[str]]:
        after = ""
        while page := await self._client.list_agents(prefix=prefix, after=after, limit=PAGE_SIZE):
            yield page
            after = page[-1]


async def import_all(
    client: AsyncStatehouse, migration: Migration, kinds: Iterable[type[Importer]]
) -> None:
    """Check the sources of all kinds of entries, and only then import and report each kind.

    Raises:
        RefusedError: The namespace is not, or is no longer, a copy of this database.
    """
    record = await ImportRecord.read(client)
    candidates = [kind(client, migration, record) for kind in kinds]
    has_data = not all(importer.is_source_empty() for importer in candidates)
    importers, reasons = [], []
    for importer in candidates:
        objection = await importer.check_source()
        # An application with two databases may have created all of LangGraph's tables in both.
        # Even with --force, the unused tables of one must not empty the copy of the other.
        if objection and has_data and importer.is_source_empty():
            migration.note(f"this database has no {importer.noun}; those of another one were kept")
            continue
        importers.append(importer)
        if objection:
            reasons.append(objection)

    if migration.force:
        record.checked_through = (await client.head()).commit_ts
    elif thread := await record.find_application_thread(migration.progress):
        reasons.append(
            f"An application has written checkpoints to it, as in the thread {thread!r}. If your"
            " application has switched to Statehouse, stop importing, and remove the schedule."
        )
    if reasons and not migration.force:
        heading = f"no threads or store items were written to the namespace {client.namespace!r}:"
        raise RefusedError("\n  ".join([heading, *reasons]) + f"\n{_WHAT_FORCE_DOES}")
    for importer in importers:
        migration.report(importer.counted_noun, await importer.run())
