"""Records which database a namespace is a copy of, and notices when an application takes it over.

An import makes the copy equal to its source, so it deletes and overwrites. That is safe only if the
source is the same as last time, has not gone back in time, and is still what the application uses.
"""

from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from itertools import count
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from statehouse import AsyncStatehouse, StatehouseError
from statehouse._shared import markers
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._settings.imports import IMPORT_KEY, UNFINISHED_FIELD
from statehouse.conversations.model import ASSIGNMENT_REASON, IMPORT_REASON
from statehouse.errors import TrimmedError
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.database import Database
from statehouse.integrations._base.migration import Progress, RefusedError
from statehouse.integrations.langgraph._format.layout import THREAD_CORRECTED
from statehouse.integrations.langgraph._format.store_layout import BACKFILL_REASON, STORE_ACTOR
from statehouse.integrations.langgraph._transfer.importer.fingerprints import digest_of
from statehouse.models.events import ReplayEvent

_OPERATOR_REASONS: Final = (IMPORT_REASON, ASSIGNMENT_REASON, THREAD_CORRECTED, BACKFILL_REASON)
"""The commits that have the actor of the saver and the store, but are not an application's."""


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


class _Stored(msgspec.Struct):
    sources: dict[str, Source] = {}
    unfinished: list[str] = msgspec.field(default_factory=list, name=UNFINISHED_FIELD)
    # The stored name differs from that of 0.7.0, whose value cannot be trusted: that release
    # ignored the store's writes, and its `--force` skipped past an application's commits.
    checked_through: int = msgspec.field(default=0, name="no_application_through")


class ImportRecord:
    """What a namespace's settings say about earlier imports.

    Attributes:
        sources: The source of the threads and that of the items, by the name of their table.
        unfinished: The tables whose first import has begun, but not finished.
        checked_through: Up to this commit, no application has written to the namespace.
    """

    def __init__(self, client: AsyncStatehouse, stored: _Stored) -> None:
        self._client = client
        self.sources = stored.sources
        self.unfinished = stored.unfinished
        self.checked_through = stored.checked_through
        self._was_checked = stored.checked_through > 0
        self._own_commits: set[int] = set()

    @classmethod
    async def read(cls, client: AsyncStatehouse) -> Self:
        """Read the record of the client's namespace, which is empty before the first import."""
        return cls(client, _parse((await client.get_state(SETTINGS_AGENT, IMPORT_KEY)).value))

    def is_finished(self, table: str) -> bool:
        """Return whether a table's first import has finished, and its record needs no update.

        A record of 0.7.0 needs one, or every import would check the whole history again.
        """
        return table in self.sources and table not in self.unfinished and self._was_checked

    def note_own_commit(self, commit_ts: int) -> None:
        """Let `check_no_application` skip a commit that this import has made.

        Reading those commits back would make the import cost about a tenth more.
        """
        self._own_commits.add(commit_ts)

    async def check_no_application(self, progress: Progress | None = None) -> None:
        """Advance `checked_through` to the namespace's latest commit.

        Raises:
            RefusedError: An application has made one of those commits.
        """
        while self.checked_through + 1 in self._own_commits:
            self.checked_through += 1
        self._own_commits.clear()
        label = "Checking who wrote to the copy"
        with progress(count(), label=label) if progress else nullcontext(count()) as counter:
            steps = iter(counter)
            async for event in self._unchecked_events():
                next(steps)
                if _is_from_application(event):
                    is_incomplete = bool(self.unfinished)
                    namespace = self._client.namespace
                    raise RefusedError(_in_use_message(namespace, event, is_incomplete))
                self.checked_through = event.commit_ts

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
                tx = self._client.begin_transaction(
                    reason=IMPORT_REASON, extra=markers.keep("reason")
                )
                tx.put(SETTINGS_AGENT, IMPORT_KEY, value, if_version=row.version)
                await tx.commit()

        await retry_conflicts(self._client, attempt)
        self.sources[table] = source

    async def _unchecked_events(self) -> AsyncIterator[ReplayEvent]:
        try:
            async for event in self._events_from(self.checked_through or None):
                yield event
        except TrimmedError:
            # Retention keeps the event of every checkpoint and item that still exists.
            async for event in self._events_from(None):
                yield event

    async def _events_from(self, start: int | None) -> AsyncIterator[ReplayEvent]:
        async for event in self._client.replay(start_ts=start, preview_bytes=0):
            if event.commit_ts > self.checked_through:
                yield event


def _parse(value: Any) -> _Stored:
    # Any client may have overwritten it. The source of the copies then counts as unknown.
    with suppress(msgspec.ValidationError):
        return msgspec.convert(value, _Stored)
    return _Stored()


def _is_from_application(event: ReplayEvent) -> bool:
    """Return whether a saver or a store made a commit. Both have the same actor."""
    return event.metadata.actor == STORE_ACTOR and event.metadata.reason not in _OPERATOR_REASONS


def _in_use_message(namespace: str, event: ReplayEvent, is_incomplete: bool) -> str:
    refusal = (
        f"an application has written to the namespace {namespace!r} (commit {event.commit_ts}, to"
        f" {event.operations[0].agent_id!r}), so nothing more is imported there, even with --force."
    )
    start_over = "import into a new namespace (STATEHOUSE_NAMESPACE) or a new directory (--url)"
    if is_incomplete:
        return (
            f"{refusal} Its first import had not finished, so older threads and some memories may"
            f" be missing. Keep your old database. For a complete copy, {start_over}; that will"
            " lack what the application wrote here. To accept this copy as it is, and end its"
            f" warnings, run `statehousectl delete {SETTINGS_AGENT} {IMPORT_KEY}`."
        )
    return (
        f"{refusal} If your application has switched to Statehouse, stop importing, and remove the"
        f" schedule. Otherwise {start_over}."
    )


def _server_of(database: Database) -> str:
    """Identify a PostgreSQL server together with its replicas, whatever address leads to it."""
    (may_ask,) = next(
        database.query("SELECT has_function_privilege('pg_control_system()', 'EXECUTE')")
    )
    if may_ask:
        return str(next(database.query("SELECT system_identifier FROM pg_control_system()"))[0])
    return f"{database.connection.info.host}:{database.connection.info.port}"
