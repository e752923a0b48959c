"""The `statehouse-import` command."""

import re
import sqlite3
import sys
from collections.abc import Iterable
from contextlib import nullcontext
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import iter_modules
from typing import Any, Final

import click

from statehouse import StatehouseError, integrations
from statehouse._shared.extras import MissingDependencyError
from statehouse.integrations._base.database import Database, open_postgres, open_sqlite
from statehouse.integrations._base.migration import Counts, Migration

POSTGRES_URL_PREFIXES = ("postgresql://", "postgres://")

_SQLALCHEMY_DRIVER: Final = re.compile(r"^(\w+)\+\w+(?=://)")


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
    migration = Migration(database, _with_progress, _show)
    for module in _migration_modules():
        import_module(module).run(migration)
    if not migration.results and not migration.skipped:
        raise click.ClickException(
            "the source contains no LangGraph threads, LangGraph store, OpenAI sessions or ADK"
            " sessions"
        )
    for line in migration.skipped:
        click.echo(line, err=True)
    if migration.unread:
        click.echo(f"tables that were not read: {', '.join(sorted(migration.unread))}", err=True)
    return not migration.skipped and not any(counts.skipped for counts in migration.results)


def _migration_modules() -> list[str]:
    """Return the `migration` module of each integration that has one."""
    names = [
        f"{integrations.__name__}.{package.name}.migration"
        for package in iter_modules(integrations.__path__)
        if package.ispkg and not package.name.startswith("_")
    ]
    return [name for name in names if find_spec(name)]


def _show(noun: str, counts: Counts) -> None:
    expired = f", {counts.expired} expired" if counts.expired else ""
    click.echo(f"{counts.new} {noun} imported, {counts.present} already present{expired}")
    for message in counts.skipped:
        click.echo(message, err=True)


def _with_progress(items: Iterable[Any], length: int | None = None) -> Any:
    """Wrap items in a progress bar if stderr is a terminal."""
    if not sys.stderr.isatty():
        return nullcontext(items)
    return click.progressbar(items, length, file=sys.stderr)
