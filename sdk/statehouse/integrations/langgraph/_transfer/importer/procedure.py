"""The steps that the imports of threads and of store items have in common.

1. List the source, with a fingerprint of each entry in place of its values.
2. Compare that list with the `Origin` of each copy in Statehouse.
3. Delete the copies that came from this source, and are gone there.
4. Copy the entries that are new or have changed, several at a time.

The source is read in many short transactions, while its application may write. A fingerprint is
never newer than the rows that were copied, so a repeat finds whatever changed meanwhile. See
docs/design/integrations.md#importing.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import count
from typing import ClassVar, Final

from statehouse import AsyncStatehouse, ConflictError, StaleOwnerError, StatehouseError
from statehouse.conversations.clients import raising_abort_cause
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.migration import Counts, Migration
from statehouse.integrations.langgraph._transfer.importer.inventory import Entry, Inventory
from statehouse.integrations.langgraph._transfer.importer.origins import Origin

PAGE_SIZE: Final = 500
WORKERS: Final = 32
"""Enough for commits to share an fsync, and to hide the network's latency."""

_DELETIONS_ALWAYS_ALLOWED: Final = 5
"""In a trial with three threads, clearing two is no sign of a wrong database."""
_NAMES_SHOWN_MAX: Final = 10

Step = Callable[[Entry], Awaitable[None]]


class Importer(ABC):
    """One import of one kind of entry."""

    noun: ClassVar[str]
    """What the entries are called, in the plural."""
    table: ClassVar[str]
    """The table that identifies the source."""

    def __init__(self, client: AsyncStatehouse, migration: Migration) -> None:
        self._client = client
        self._migration = migration
        self._database = migration.database
        self._origin = Origin.of_table(migration.database, self.table)
        self._counts = Counts()
        self._kept_count = 0
        self._kept_names: list[str] = []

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
            gone, changed = inventory.count("gone"), inventory.count("changed")
            with progress(inventory.entries("gone"), gone, f"Deleting {self.noun}") as entries:
                await self._for_each(entries, self._delete)
            with progress(inventory.entries("changed"), changed, f"Copying {self.noun}") as entries:
                await self._copy_all(entries)
            await self._add_notes(inventory)
        if self._kept_count:
            more = ", ..." if self._kept_count > _NAMES_SHOWN_MAX else ""
            self._migration.note(
                f"{self._kept_count:,} imported {self.noun} are not in the source, but were kept:"
                f" {', '.join(self._kept_names)}{more}. They were written in Statehouse since, or"
                " came from another database, a later state of this one, or a release before 0.6.0"
            )
        return self._counts

    @abstractmethod
    def _list_source(self) -> Iterator[Entry]:
        """Yield what the source has."""

    @abstractmethod
    def _list_copies(self, inventory: Inventory) -> AsyncIterator[tuple[Entry, Origin | None]]:
        """Yield the address of each imported entry in Statehouse, and its origin if it has one."""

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

    def _is_current(self, entry: Entry, origin: Origin | None) -> bool:
        return replace(self._origin, fingerprint=entry.fingerprint).has_same_rows_as(origin)

    def _keep(self, entry: Entry) -> None:
        """Note that a copy stays although the source lacks it."""
        self._kept_count += 1
        if len(self._kept_names) < _NAMES_SHOWN_MAX:
            self._kept_names.append(self._describe(entry))

    async def _compare(self, inventory: Inventory) -> None:
        copies_of_source = 0
        with self._migration.progress(count(), label=f"Comparing {self.noun}") as progress:
            steps = iter(progress)
            async for copy, origin in self._list_copies(inventory):
                next(steps)
                is_from_source = self._origin.supersedes(origin)
                copies_of_source += is_from_source
                entry = inventory.get(copy.agent_id, copy.key)
                if entry is None and is_from_source:
                    inventory.put([copy], "gone")
                elif entry is None:
                    self._keep(copy)
                elif self._is_current(entry, origin):
                    inventory.put([entry], "unchanged")
                    self._counts.present += entry.size
        self._check_deletions(inventory.count("gone"), copies_of_source)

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
                f"{gone:,} of the {total:,} {self.noun} that came from this database are gone"
                f" there, so no {self.noun} were deleted or copied. Check that it was not emptied"
                f" or replaced. Only to delete them in Statehouse too, pass --max-deletions {gone}"
            )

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
