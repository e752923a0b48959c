"""Records which database a namespace is a copy of, and whether that copy is complete.

An import makes the copy equal to its source, so it deletes and overwrites. That is safe only if the
source is the same as last time, and has not gone back in time. An importer that deletes nothing
accepts any source, and compares the age of each value instead: see `Copy`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Self

import msgspec
from msgspec.structs import replace

from statehouse import AsyncStatehouse, StatehouseError
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._settings.imports import IMPORT_KEY, UNFINISHED_FIELD
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.database import Database, digest_of
from statehouse.integrations._base.importing.commits import begin_import


class Source(msgspec.Struct, frozen=True):
    """The table that a namespace's threads, or its items, are copied from.

    Attributes:
        id: Identifies the table. It is empty if the source of a copy is not known.
        position: The database's next transaction id when it was last read. It is 0 for SQLite.
        epoch: Changes with each import with `--force`. Another database, or a restored one, uses
            the same transaction ids for other rows, so earlier fingerprints then prove nothing.
        renewed_until: For items, the source's Unix time up to which renewals of TTLs were copied.
    """

    id: str = msgspec.field(default="", name="source")
    position: int = 0
    epoch: int = 0
    renewed_until: float = 0

    @classmethod
    def of_table(cls, database: Database, table: str) -> Self:
        """Identify a table in its present state."""
        with database.snapshot():
            if database.is_sqlite:
                _, _, file = next(database.query("PRAGMA database_list"))
                return cls(digest_of([file, table]))
            position, *oids = next(
                database.query(
                    "SELECT txid_snapshot_xmax(txid_current_snapshot()), oid, ?::regclass::oid"
                    " FROM pg_database WHERE datname = current_database()",
                    table,
                )
            )
            # The None keeps the ids that 0.6.0 has stored valid.
            return cls(digest_of([_server_of(database), *oids, None]), position)

    @classmethod
    async def of_stamps(cls, stamps: AsyncIterator[Any]) -> Self | None:
        """Return the source that 0.6.0 stored with every copy, or None if there are no copies."""
        newest = None
        async for stamp in stamps:
            try:
                source = msgspec.convert(stamp, cls)
            except msgspec.ValidationError:
                return cls()
            if newest is not None and newest.id != source.id:
                return cls()
            if newest is None or source.position > newest.position:
                newest = source
        return newest

    def objection_to(self, other: "Source", noun: str) -> str | None:
        """Say why another source must not update the copy of this one, or return None if it may."""
        if not self.id:
            return (
                f"Its {noun} were imported from several databases, or by a release before 0.6.0,"
                " which did not record from where."
            )
        if other.id != self.id:
            return (
                f"Its {noun} are a copy of another database. Another schema, a restored dump, an"
                " upgraded server and a moved SQLite file count as other databases too."
            )
        if other.position < self.position:
            return (
                f"Its {noun} are newer than this database, which may be a lagging replica or a"
                " restored backup."
            )
        return None


class StoredRecord(msgspec.Struct):
    """The value in the namespace's settings. See `SourceRecord`."""

    sources: dict[str, Source] = {}
    unfinished: list[str] = msgspec.field(default_factory=list, name=UNFINISHED_FIELD)
    # The stored name differs from that of 0.7.0, whose value cannot be trusted: that release
    # ignored the store's writes, and its `--force` skipped past an application's commits.
    checked_through: int = msgspec.field(default=0, name="no_application_through")


class SourceRecord:
    """What a namespace's settings say about earlier imports.

    Attributes:
        sources: The source of each kind of entry, by the name of its table.
        unfinished: The tables whose first import has begun, but not finished.
        checked_through: Up to this commit, no LangGraph application has written to the namespace.
    """

    def __init__(self, client: AsyncStatehouse, stored: StoredRecord) -> None:
        self._client = client
        self.sources = stored.sources
        self.unfinished = stored.unfinished
        self.checked_through = stored.checked_through

    @classmethod
    async def read(cls, client: AsyncStatehouse) -> Self:
        """Read the record of the client's namespace, which is empty before the first import."""
        return cls(client, _parse((await client.get_state(SETTINGS_AGENT, IMPORT_KEY)).value))

    def is_finished(self, table: str) -> bool:
        """Return whether a table's first import has finished."""
        return table in self.sources and table not in self.unfinished

    async def store(
        self, table: str, source: Source, *, begins_copy: bool = False, finishes_copy: bool = False
    ) -> None:
        """Store a table's source, whether its first import is unfinished, and `checked_through`.

        Raises:
            StatehouseError: A concurrent import has recorded another source.
        """

        async def attempt() -> None:
            row = await self._client.get_state(SETTINGS_AGENT, IMPORT_KEY)
            stored = _parse(row.value)
            previous, position = stored.sources.get(table), source.position
            if previous and (previous.id, previous.epoch) == (source.id, source.epoch):
                position = max(position, previous.position)
            elif previous != self.sources.get(table):
                raise StatehouseError("another import has changed this namespace's source")
            stored.sources[table] = replace(source, position=position)
            if begins_copy and previous is None:
                stored.unfinished.append(table)
            if finishes_copy:
                stored.unfinished = [name for name in stored.unfinished if name != table]
            self.unfinished = stored.unfinished
            stored.checked_through = max(stored.checked_through, self.checked_through)
            if (value := msgspec.to_builtins(stored)) != row.value:
                tx = begin_import(self._client)
                tx.put(SETTINGS_AGENT, IMPORT_KEY, value, if_version=row.version)
                await tx.commit()

        await retry_conflicts(self._client, attempt)
        self.sources[table] = source


@asynccontextmanager
async def incomplete_until_done(client: AsyncStatehouse, table: str) -> AsyncIterator[None]:
    """Mark the copy as incomplete until a block first succeeds. `forget` fails meanwhile."""
    record = await SourceRecord.read(client)
    is_first = not record.is_finished(table)
    if is_first:
        await record.store(table, Source(), begins_copy=True)
    yield
    if is_first:
        await record.store(table, Source(), finishes_copy=True)


def _parse(value: Any) -> StoredRecord:
    # Any client may have overwritten it. The source of the copies then counts as unknown.
    with suppress(msgspec.ValidationError):
        return msgspec.convert(value, StoredRecord)
    return StoredRecord()


def _server_of(database: Database) -> str:
    """Identify a PostgreSQL server together with its replicas, whatever address leads to it."""
    (may_ask,) = next(
        database.query("SELECT has_function_privilege('pg_control_system()', 'EXECUTE')")
    )
    if may_ask:
        return str(next(database.query("SELECT system_identifier FROM pg_control_system()"))[0])
    return f"{database.connection.info.host}:{database.connection.info.port}"
