"""The `statehouse-import` command."""

import asyncio
import re
import sqlite3
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

import click

from statehouse import AsyncStatehouse, StatehouseError
from statehouse._shared.extras import MissingDependencyError
from statehouse.errors import LostValueError
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.counts import Counts
from statehouse.integrations._base.database import Database, open_postgres, open_sqlite

POSTGRES_URL_PREFIXES = ("postgresql://", "postgres://")

_SQLALCHEMY_DRIVER: Final = re.compile(r"^(\w+)\+\w+(?=://)")
_SAVER_TABLES: Final = {"checkpoints", "checkpoint_blobs", "checkpoint_writes", "writes"}
_CHECKPOINT_COLUMNS: Final = {"thread_id", "checkpoint_ns", "checkpoint"}
_STORE_COLUMNS: Final = {"prefix", "key", "value"}
_SESSION_COLUMNS: Final = {"id", "session_id", "message_data"}
_ADK_TABLES: Final = {"sessions", "events", "app_states", "user_states"}
_ADK_EVENT_COLUMNS: Final = {"app_name", "user_id", "session_id", "invocation_id"}
_KNOWN_COLUMNS: Final = (_CHECKPOINT_COLUMNS, _STORE_COLUMNS, _SESSION_COLUMNS, _ADK_EVENT_COLUMNS)
_UNSUPPORTED_TABLES: Final = {
    "store_vectors": "embeddings of store items; call store.backfill_embeddings() to compute them",
    "turn_usage": "usage records of sessions, which Statehouse does not store",
}
_BOOKKEEPING_TABLES: Final = {
    "adk_internal_metadata",
    "agent_sessions",
    "branch_reservations",
    "checkpoint_migrations",
    "message_structure",
    "session_clear_generations",
    "store_migrations",
    "vector_migrations",
}


@click.command()
@click.argument("source")
def main(source: str) -> None:
    """Copy an agent framework's data into Statehouse.

    SOURCE is a SQLite file or a postgresql:// URL that contains LangGraph threads, a LangGraph
    store, OpenAI Agents SDK sessions or Google ADK sessions. It is opened read-only. Values are
    copied in serialized form, and each copy is compared with its source. Run the command again to
    resume an interrupted import. The exit code is 1 if anything was skipped.

    Set STATEHOUSE_URL to the cluster's address, or to a data directory such as ~/agent-data.
    """
    expected_errors: tuple[type[Exception], ...] = (
        sqlite3.Error,
        StatehouseError,
        *_postgres_errors(),
    )
    try:
        with _open(source) as database:
            is_complete = _import(database)
    except MissingDependencyError as error:
        raise click.ClickException(str(error)) from None
    except expected_errors as error:
        raise click.ClickException(
            f"{error}; copied data is kept: fix the cause and repeat the import to resume"
        ) from None
    sys.exit(0 if is_complete else 1)


def _postgres_errors() -> tuple[type[Exception], ...]:
    try:
        import psycopg
    except ModuleNotFoundError:
        return ()
    return (psycopg.Error,)


def _open(source: str) -> Any:
    # Applications that use SQLAlchemy have URLs such as sqlite+aiosqlite:///sessions.db.
    source = _SQLALCHEMY_DRIVER.sub(r"\1", source).removeprefix("sqlite:///")
    if source.startswith(POSTGRES_URL_PREFIXES):
        return open_postgres(source)
    if not Path(source).is_file():
        raise click.ClickException(f"there is no file {source}")
    return open_sqlite(Path(source))


def _import(database: Database) -> bool:
    """Copy all known tables, print the results, and return whether nothing was skipped."""
    tables, results = database.tables, []
    unread_tables = tables.keys() - _BOOKKEEPING_TABLES - _UNSUPPORTED_TABLES.keys()
    if tables.get("checkpoints", set()) >= _CHECKPOINT_COLUMNS:
        results.append(_report("checkpoints", _copy_threads(database)))
        unread_tables -= _SAVER_TABLES
    if tables.get("store", set()) >= _STORE_COLUMNS:
        results.append(_report("store items", _copy_store(database)))
        unread_tables.remove("store")
    if tables.keys() >= _ADK_TABLES and tables["events"] >= _ADK_EVENT_COLUMNS | {"event_data"}:
        shared_state, sessions = asyncio.run(_copy_adk_sessions(database))
        results += [
            _report("app and user state values", shared_state),
            _report("sessions", sessions),
        ]
        unread_tables -= _ADK_TABLES
    # The OpenAI Agents SDK lets applications name this table.
    for table in sorted(unread_tables):
        if tables[table] >= _SESSION_COLUMNS and table.isidentifier():
            results.append(_report("items", asyncio.run(_copy_sessions(database, table))))
            unread_tables.remove(table)
    skipped = list(_skipped_tables(database, unread_tables))
    if not results and not skipped:
        raise click.ClickException(
            "the source contains no LangGraph threads, LangGraph store, OpenAI sessions or ADK"
            " sessions"
        )
    for line in skipped:
        click.echo(line, err=True)
    if unread_tables:
        click.echo(f"tables that were not read: {', '.join(sorted(unread_tables))}", err=True)
    return all(results) and not skipped


def _skipped_tables(database: Database, unread_tables: set[str]) -> Iterator[str]:
    """Describe the framework tables that were not copied."""
    for table, content in _UNSUPPORTED_TABLES.items():
        if count := database.count(table):
            yield f"table {table}: not copied: {count} {content}"
    for table in sorted(unread_tables):
        columns = database.tables[table]
        if {"thread_ts", "checkpoint"} <= columns:
            yield f"table {table}: not copied: LangGraph 0.2 and later cannot read its schema"
        elif _ADK_EVENT_COLUMNS | {"actions"} <= columns:
            yield (
                f"table {table}: not copied: it has ADK's old schema, whose events are pickled."
                " Unpickling can run code, so only if you trust this database, convert it with"
                " `adk migrate session --source_db_url URL --dest_db_url sqlite:///new.db`, and"
                " import new.db"
            )
        elif any(map(columns.issuperset, _KNOWN_COLUMNS)):
            yield (
                f"table {table}: not copied: it has an unexpected name, or is in a PostgreSQL"
                " schema outside the search_path (add ?options=-csearch_path%3DSCHEMA)"
            )


def _report(noun: str, counts: Counts) -> bool:
    """Print the counts, and return whether everything was copied."""
    expired = f", {counts.expired} expired" if counts.expired else ""
    click.echo(f"{counts.new} {noun} imported, {counts.present} already present{expired}")
    for message in counts.skipped:
        click.echo(message, err=True)
    return not counts.skipped


def _copy_threads(database: Database) -> Counts:
    from statehouse.integrations.langgraph.importer.tables import SaverTables
    from statehouse.integrations.langgraph.importer.threads import copy_thread

    counts, source = Counts(), SaverTables(database)
    with closing(Clients()) as clients, _with_progress(source.threads()) as threads:
        for thread in threads:
            with _skip_invalid(f"thread {thread}", counts):
                clients.run(copy_thread, source, thread, counts)
    return counts


def _copy_store(database: Database) -> Counts:
    from statehouse.integrations.langgraph.importer.store import copy_item, item_rows

    counts = Counts()
    with (
        closing(Clients()) as clients,
        _with_progress(item_rows(database), database.count("store")) as rows,
    ):
        for row in rows:
            with _skip_invalid(f"store item {row[1]!r} in {row[0]!r}", counts):
                clients.run(copy_item, row, counts)
    return counts


async def _copy_sessions(database: Database, table: str) -> Counts:
    from statehouse.integrations.openai_agents.importer import copy_session, session_ids

    counts = Counts()
    # Two concurrent imports would both add the same items.
    async with AsyncStatehouse() as client, client.lease("statehouse-import", "openai-agents"):
        with _with_progress(session_ids(database, table)) as sessions:
            for session_id in sessions:
                with _skip_invalid(f"session {session_id}", counts):
                    await copy_session(database, table, client, session_id, counts)
    return counts


async def _copy_adk_sessions(database: Database) -> tuple[Counts, Counts]:
    """Return the counts of shared state values and of sessions."""
    from statehouse.integrations.google_adk import importer as google_adk
    from statehouse.integrations.google_adk import importer_tables as google_adk_tables

    values, sessions = Counts(), Counts()
    async with AsyncStatehouse() as client:
        with _with_progress(google_adk_tables.shared_states(database)) as states:
            for names, text in states:
                with _skip_invalid(f"state of {'/'.join(names)}", values):
                    state = google_adk_tables.json_object(text)
                    await google_adk.copy_state(client, names, state, values)
        with _with_progress(google_adk_tables.session_names(database)) as all_names:
            for names in all_names:
                with _skip_invalid(f"session {'/'.join(names)}", sessions):
                    session = google_adk_tables.read_session(database, names)
                    await google_adk.copy_session(client, session, sessions)
    return values, sessions


@contextmanager
def _skip_invalid(name: str, counts: Counts) -> Iterator[None]:
    """Record a corrupt, invalid or partly erased item as skipped, and let the import continue."""
    try:
        yield
    except (ValueError, LostValueError) as error:
        counts.skipped.append(f"{name}: only partially copied: {error}")


def _with_progress(items: Iterable[Any], length: int | None = None) -> Any:
    """Wrap items in a progress bar if stderr is a terminal."""
    if not sys.stderr.isatty():
        return nullcontext(items)
    return click.progressbar(items, length, file=sys.stderr)
