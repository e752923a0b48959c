"""The steps that the imports of threads and of store items have in common.

1. Check that the namespace is still a copy of this source. See `Source` and takeover.py.
2. List the source, with a fingerprint of each entry in place of its values.
3. Compare that list with the `Stamp` of each copy in Statehouse.
4. Delete the copies of what is gone from the source.
5. Copy the entries that are new or have changed, several at a time. The newest threads come first,
   and the items are copied beside them, so that a copy is useful long before it is complete.

The source is read in many short transactions, while its application may write. A fingerprint is
never newer than the rows that were copied, so a repeat finds whatever changed meanwhile. See
docs/design/integrations.md#importing.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from statehouse import AsyncStatehouse, StatehouseError
from statehouse.integrations._base.importing.commits import run_step
from statehouse.integrations._base.importing.sources import Source
from statehouse.integrations._base.migration import Counts, Migration, RefusedError
from statehouse.integrations.langgraph._transfer.importer.fingerprints import Stamp
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.takeover import ImportRecord
from statehouse.integrations.langgraph._transfer.importer.workers import Step, Workers

PAGE_SIZE: Final = 500

_DELETIONS_ALWAYS_ALLOWED: Final = 5
"""In a trial with three threads, clearing two is no sign of a wrong database."""
_NAMES_SHOWN_MAX: Final = 10

_WHAT_FORCE_DOES: Final = (
    "--force goes on anyway, and makes this database the source. Every thread and item that was"
    " only imported then becomes what it is there, and is deleted if it is missing there, even if"
    " your application needs it. What you repaired or erased in Statehouse stays as it is. To keep"
    " both, import into another namespace, with STATEHOUSE_NAMESPACE."
)
_CONSOLE_WORKS: Final = (
    "Copying the newest threads first. You can already open the console on this copy."
)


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
        self._is_first = False
        self._inventory = Inventory()
        self._counts = Counts()
        self._kept_count = 0
        self._kept_names: list[str] = []

    async def check_source(self) -> str | None:
        """Return the reason to refuse this source, if there is one.

        Call this before `plan`. With `--force`, it makes the stored fingerprints invalid even if
        there is no such reason: a replica that was promoted after losing commits may look current.
        """
        earlier = self._record.sources.get(self.table)
        if earlier is None:
            earlier = await Source.of_stamps(stamp async for _, stamp in self._list_copies())
        if earlier is None:
            self._is_first = True
            return None
        objection = earlier.objection_to(self._source, self.noun)
        if objection is None and not self._migration.force:
            self._source = replace(earlier, position=self._source.position)
        else:
            self._source = replace(self._source, epoch=(await self._client.head()).commit_ts)
        return objection

    def is_source_empty(self) -> bool:
        """Return whether the source's table has no rows."""
        with self._database.snapshot():
            return not list(self._database.query(f"SELECT 1 FROM {self.table} LIMIT 1"))

    async def plan(self) -> bool:
        """Compare the source with its copy, and return whether there is anything to write.

        Raises:
            StatehouseError: A call failed, or too many entries are gone from the source.
        """
        inventory = self._inventory
        with self._migration.progress(self._list_source(), label=f"Listing {self.noun}") as entries:
            inventory.put(entries, "changed")
        await self._compare(inventory)
        if self.size_of_changes():
            return True
        is_record_outdated = not (self._is_first or self._record.is_finished(self.table))
        return is_record_outdated or self._migration.force

    def size_of_changes(self) -> int:
        """Return the total `Entry.size` of what `apply` deletes and copies."""
        return self._inventory.size("gone") + self._inventory.size("changed")

    async def begin(self) -> None:
        """Record the source, before anything is copied from it."""
        await self._record.store(self.table, self._source, begins_copy=self._is_first)

    async def apply(self, workers: Workers) -> None:
        """Delete and copy what `plan` has found."""
        delete, copy = partial(self._run_step, self._delete), partial(self._run_step, self._copy)
        await workers.for_each(self._inventory.entries("gone"), delete)
        await self._copy_all(workers, self._inventory.entries("changed"), copy)

    async def finish(self) -> None:
        """Record that every entry was copied, or is reported as skipped."""
        # The copy may include whatever the source has committed meanwhile.
        position = Source.of_table(self._database, self.table).position
        source = replace(self._source, position=position)
        await self._record.store(self.table, source, finishes_copy=True)

    async def report(self) -> None:
        """Show the result."""
        await self._add_notes(self._inventory)
        if self._kept_count:
            more = ", ..." if self._kept_count > _NAMES_SHOWN_MAX else ""
            self._migration.note(
                f"{self._kept_count:,} imported {self.noun} are not in the source, but were kept:"
                f" {', '.join(self._kept_names)}{more}. They were written in Statehouse since"
            )
        self._migration.report(self.counted_noun, self._counts)

    def close(self) -> None:
        """Delete the list of the source."""
        self._inventory.close()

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
                " source, so nothing was deleted or copied. Check that it was not emptied"
                f" or replaced. Only to delete them in Statehouse too, pass --max-deletions {gone}"
            )

    async def _copy_all(self, workers: Workers, entries: Iterable[Entry], copy: Step) -> None:
        await workers.for_each(entries, copy)

    async def _run_step(self, step: Step, entry: Entry) -> None:
        await run_step(self._client, self._counts, self._describe(entry), partial(step, entry))

    async def _agent_pages(self, prefix: str = "") -> AsyncIterator[list[str]]:
        after = ""
        while page := await self._client.list_agents(prefix=prefix, after=after, limit=PAGE_SIZE):
            yield page
            after = page[-1]


async def import_all(
    client: AsyncStatehouse, migration: Migration, kinds: Iterable[type[Importer]]
) -> None:
    """Check the sources of all kinds of entries, and only then import and report them.

    Raises:
        RefusedError: The namespace is not, or is no longer, a copy of this database.
    """
    record = await ImportRecord.read(client)
    await record.check_no_application(migration.progress)
    with ExitStack() as stack:
        candidates = [
            stack.enter_context(closing(kind(client, migration, record))) for kind in kinds
        ]
        importers = await _check_sources(candidates, migration, client.namespace)
        if outdated := [importer for importer in importers if await importer.plan()]:
            await _apply(outdated, migration, record)
        for importer in importers:
            await importer.report()


async def _check_sources(
    candidates: list[Importer], migration: Migration, namespace: str
) -> list[Importer]:
    """Return the importers that this database is the source of, or raise RefusedError."""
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

    if reasons and not migration.force:
        heading = f"no threads or store items were written to the namespace {namespace!r}:"
        raise RefusedError("\n  ".join([heading, *reasons]) + f"\n{_WHAT_FORCE_DOES}")
    return importers


async def _apply(importers: list[Importer], migration: Migration, record: ImportRecord) -> None:
    await record.check_no_application()  # Listing a large source takes minutes.
    for importer in importers:
        await importer.begin()
    if "checkpoints" in record.unfinished:
        migration.note(_CONSOLE_WORKS)
    total = sum(importer.size_of_changes() for importer in importers)
    label = f"Copying {' and '.join(importer.counted_noun for importer in importers)}"
    with migration.progress(range(total), label=label) as progress:
        workers = Workers(progress)
        # The regular check stops this import once an application writes. It also advances
        # `checked_through`, so that the next import need not read this one's commits.
        jobs = [importer.apply(workers) for importer in importers]
        await workers.run(jobs, record.check_no_application)
    for importer in importers:
        await importer.finish()
