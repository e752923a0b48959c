"""Runs `statehouse-import`."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from statehouse import AsyncStatehouse, StatehouseError
from statehouse.integrations.clients import Clients
from statehouse.integrations.importers.counts import Counts
from statehouse.integrations.importers.database import open_postgres, open_sqlite

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse.integrations.importers.database import Database

POSTGRES = ("postgresql://", "postgres://")

_SAVER_TABLES: Final = {"checkpoints", "checkpoint_blobs", "checkpoint_writes", "writes"}
_CHECKPOINT_COLUMNS: Final = {"thread_id", "checkpoint_ns", "checkpoint"}
_STORE_COLUMNS: Final = {"prefix", "key", "value"}
_SESSION_COLUMNS: Final = {"id", "session_id", "message_data"}
_UNSUPPORTED_TABLES: Final = {
    "store_vectors": "embeddings of store items",
    "turn_usage": "usage records of sessions",
}
_BOOKKEEPING_TABLES: Final = {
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
    """Copy what an agent framework has kept elsewhere into Statehouse.

    SOURCE is a SQLite file or a postgresql://... address with LangGraph's threads, LangGraph's
    store, or sessions of the OpenAI Agents SDK. It is only read. Values are copied as they were
    serialized, and each copy is compared with its source. An interrupted import resumes when it is
    repeated. The exit code is 1 if anything was left out.

    STATEHOUSE_URL names the cluster.
    """
    expected: tuple[type[Exception], ...] = (sqlite3.Error, StatehouseError, *_postgres_errors())
    try:
        with _open(source) as database:
            is_complete = _import(database)
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"the package {error.name} is missing here; run this where your agent is installed"
        ) from None
    except expected as error:
        raise click.ClickException(
            f"{error}; what was copied stays: fix the cause and repeat the import to resume"
        ) from None
    sys.exit(0 if is_complete else 1)


def _postgres_errors() -> tuple[type[Exception], ...]:
    try:
        import psycopg
    except ModuleNotFoundError:
        return ()
    return (psycopg.Error,)


def _open(source: str) -> Any:
    if source.startswith(POSTGRES):
        return open_postgres(source)
    if not Path(source).is_file():
        raise click.ClickException(f"there is no file {source}")
    return open_sqlite(Path(source))


def _import(database: Database) -> bool:
    """Copies all known tables and reports on them; returns whether nothing was left out."""
    tables, results = database.tables, []
    remaining = tables.keys() - _BOOKKEEPING_TABLES - _UNSUPPORTED_TABLES.keys()
    if tables.get("checkpoints", set()) >= _CHECKPOINT_COLUMNS:
        results.append(_report("checkpoints", _copy_threads(database)))
        remaining -= _SAVER_TABLES
    if tables.get("store", set()) >= _STORE_COLUMNS:
        results.append(_report("store items", _copy_store(database)))
        remaining.remove("store")
    # The OpenAI Agents SDK lets applications name this table.
    for table in sorted(remaining):
        if tables[table] >= _SESSION_COLUMNS and table.isidentifier():
            results.append(_report("items", asyncio.run(_copy_sessions(database, table))))
            remaining.remove(table)
    left_out = list(_left_out(database, remaining))
    if not results and not left_out:
        raise click.ClickException(
            "the source holds neither threads or a store of LangGraph nor OpenAI's sessions"
        )
    for line in left_out:
        click.echo(line, err=True)
    if remaining:
        click.echo(f"tables that were not read: {', '.join(sorted(remaining))}", err=True)
    return all(results) and not left_out


def _left_out(database: Database, remaining: set[str]) -> Iterator[str]:
    """Describes the tables that hold a framework's data and were not copied."""
    for table, content in _UNSUPPORTED_TABLES.items():
        if count := database.count(table):
            yield f"table {table}: not copied: {count} {content}, which Statehouse does not store"
    for table in sorted(remaining):
        columns = database.tables[table]
        if {"thread_ts", "checkpoint"} <= columns:
            yield f"table {table}: not copied: LangGraph 0.2 and later cannot read its schema"
        elif any(map(columns.issuperset, (_CHECKPOINT_COLUMNS, _STORE_COLUMNS, _SESSION_COLUMNS))):
            yield (
                f"table {table}: not copied: it has an unexpected name, or is in a PostgreSQL"
                " schema outside the search_path (add ?options=-csearch_path%3DSCHEMA)"
            )


def _report(what: str, counts: Counts) -> bool:
    """Prints the counts; returns whether everything was copied."""
    expired = f", {counts.expired} had expired" if counts.expired else ""
    click.echo(f"{counts.new} {what} are new, {counts.present} were there already{expired}")
    for refusal in counts.refused:
        click.echo(refusal, err=True)
    return not counts.refused


def _copy_threads(database: Database) -> Counts:
    from statehouse.integrations.importers.langgraph import copy_thread
    from statehouse.integrations.importers.langgraph_tables import SaverTables

    counts, source = Counts(), SaverTables(database)
    with closing(Clients()) as clients, _shown(source.threads()) as threads:
        for thread in threads:
            with _refusing(f"thread {thread}", counts):
                clients.run(copy_thread, source, thread, counts)
    return counts


def _copy_store(database: Database) -> Counts:
    from statehouse.integrations.importers.langgraph_store import copy_item, item_rows

    counts = Counts()
    with (
        closing(Clients()) as clients,
        _shown(item_rows(database), database.count("store")) as rows,
    ):
        for row in rows:
            with _refusing(f"store item {row[1]!r} in {row[0]!r}", counts):
                copy_item(clients.blocking, row, counts)
    return counts


async def _copy_sessions(database: Database, table: str) -> Counts:
    from statehouse.integrations.importers.openai_agents import copy_session, session_ids

    counts = Counts()
    # Two imports at once would each add what the other one does.
    async with AsyncStatehouse() as client, client.lease("statehouse-import", "openai-agents"):
        with _shown(session_ids(database, table)) as sessions:
            for session_id in sessions:
                with _refusing(f"session {session_id}", counts):
                    await copy_session(database, table, client, session_id, counts)
    return counts


@contextmanager
def _refusing(name: str, counts: Counts) -> Iterator[None]:
    """Reports what is corrupt or invalid, and lets the import continue with the rest."""
    try:
        yield
    except ValueError as error:
        counts.refused.append(f"{name}: not all of it was copied: {error}")


def _shown(items: Iterable[Any], length: int | None = None) -> Any:
    """The items, with a bar that moves while a person watches."""
    if not sys.stderr.isatty():
        return nullcontext(items)
    return click.progressbar(items, length, file=sys.stderr)
