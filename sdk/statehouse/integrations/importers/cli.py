"""The commands `statehouse-import` and `statehouse-export`."""

import os
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import iter_modules, resolve_name
from typing import Any, Final, NoReturn

import click

from statehouse import StatehouseError, integrations
from statehouse._shared.command_line import Command, PastedOption, require_database
from statehouse._shared.extras import MissingDependencyError, requires_extra
from statehouse.config import directory_of
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.database import open_postgres, open_sqlite, open_writable
from statehouse.integrations._base.migration import Counts, Migration, RefusedError
from statehouse.integrations.importers.progress import with_progress

POSTGRES_URL_PREFIXES = ("postgresql://", "postgres://")

_SQLALCHEMY_DRIVER: Final = re.compile(r"^(\w+)\+\w+(?=://)")


_url_option = click.option(
    "--url",
    cls=PastedOption,
    envvar="STATEHOUSE_URL",
    metavar="HOST:PORT[,...]|DIR",
    help="Statehouse's endpoints, or a data directory such as ./agent-data. Defaults to"
    " STATEHOUSE_URL. Set the namespace with STATEHOUSE_NAMESPACE.",
)


@click.command(cls=Command)
@click.argument("source")
@_url_option
@click.option(
    "--user-field",
    metavar="FIELD",
    help="The field of a LangGraph state that has the id of a thread's user, such as customer_id"
    " or customer.id. It also applies to threads that are already present.",
)
@click.option(
    "--max-deletions",
    type=click.IntRange(min=0),
    metavar="N",
    help="Stop if more than N imported threads, or store items, are gone from SOURCE. By default,"
    " N is half of them, and at least 5.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Make SOURCE the source of the namespace, even if that is a copy of another database or of"
    " a later state, and compare everything afresh. What was only imported is overwritten or"
    " deleted to match SOURCE. Do not put this in a schedule.",
)
def main(
    source: str, url: str | None, user_field: str | None, max_deletions: int | None, force: bool
) -> None:
    """Copy an agent framework's data into Statehouse.

    SOURCE is a SQLite file or a postgresql:// URL that contains LangGraph threads, a LangGraph
    store, OpenAI Agents SDK sessions or Google ADK sessions. It is opened read-only. Values are
    copied in serialized form, the newest threads first. The latest state of each copy is compared
    with its source. The exit code is 1 if anything was skipped.

    The application may keep running. Run the command again to resume, or to copy what has changed.
    A repeat leaves out what was erased or deleted in Statehouse, and an older state of SOURCE
    overwrites nothing.

    With LangGraph, a repeat also deletes the threads and items that are gone from SOURCE, unless
    you changed them in Statehouse, and refuses another database. Even with --force, it refuses a
    namespace that a LangGraph application has written to.
    """
    with _reported_errors("import"), _open(source) as database:
        migration = Migration(
            database,
            with_progress,
            partial(_show, "imported"),
            _note,
            url,
            user_field=user_field,
            max_deletions=max_deletions,
            force=force,
        )
        for module in _migration_modules():
            import_module(module).run(migration)
    if not migration.results and not migration.skipped:
        raise click.ClickException(
            "the source contains no LangGraph threads, LangGraph store, OpenAI sessions or ADK"
            " sessions"
        )
    if migration.unread:
        _note(f"tables that were not read: {', '.join(sorted(migration.unread))}")
    _exit(migration)


@click.command(cls=Command)
@click.argument("target")
@_url_option
@click.option(
    "--serde",
    metavar="MODULE:NAME",
    help="Your application's serializer, for encrypted or pickled threads that must be converted.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Overwrite the threads and items for which TARGET has other data, and delete those that"
    " were deleted or erased in Statehouse. What was written only in TARGET's copy is lost.",
)
def export(target: str, url: str | None, serde: str | None, replace: bool) -> None:
    """Copy LangGraph threads and store items out of Statehouse.

    TARGET is a SQLite file or a postgresql:// URL, in which LangGraph's own savers and stores then
    continue them. It should be empty: if it has other data for these threads or items, nothing is
    written without --replace. Each copy is read back through LangGraph and compared with its
    source. Statehouse is only read. The exit code is 1 if anything was skipped, or has changed
    meanwhile.

    Export while the application runs. Then stop it, and export again with --replace, which copies
    only what has changed. That also resumes an interrupted export.
    """
    with _reported_errors("export"):
        with requires_extra("export"):
            from statehouse.integrations.langgraph._transfer.exporter import procedure

        serializer = _load_serializer(serde) if serde else None
        require_database(directory_of(url))
        with closing(Clients(url)) as clients, open_writable(_location(target)) as database:
            migration = Migration(database, with_progress, partial(_show, "exported"), _note, url)
            clients.run(procedure.export, migration, serializer, replace)
    if not migration.results and not migration.skipped:
        raise click.ClickException(
            f"the namespace {clients.namespace!r} has no LangGraph threads or store items;"
            " check --url and STATEHOUSE_NAMESPACE"
        )
    _exit(migration)


def _load_serializer(name: str) -> Any:
    sys.path.append(str(Path.cwd()))
    try:
        serializer = resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise click.BadParameter(f"cannot import {name}: {error}", param_hint="--serde") from None
    if not hasattr(serializer, "loads_typed"):
        raise click.BadParameter(f"{name} is not a LangGraph serializer", param_hint="--serde")
    return serializer


@contextmanager
def _reported_errors(verb: str) -> Iterator[None]:
    expected: tuple[type[Exception], ...] = (sqlite3.Error, StatehouseError, *_postgres_errors())
    try:
        yield
    except (MissingDependencyError, RefusedError) as error:
        raise click.ClickException(str(error)) from None
    except expected as error:
        raise click.ClickException(
            f"{error}; copied data is kept: fix the cause and repeat the {verb} to resume"
        ) from None


def _exit(migration: Migration) -> NoReturn:
    for line in migration.skipped:
        _note(line)
    sys.exit(1 if migration.has_skipped else 0)


def _postgres_errors() -> tuple[type[Exception], ...]:
    try:
        import psycopg
    except ModuleNotFoundError:
        return ()
    return (psycopg.Error,)


def _location(argument: str) -> Path | str:
    """Return the path of a SQLite file, or the URL of a PostgreSQL database."""
    # Applications that use SQLAlchemy have URLs such as sqlite+aiosqlite:///sessions.db.
    argument = _SQLALCHEMY_DRIVER.sub(r"\1", argument).removeprefix("sqlite:///")
    if argument.startswith(POSTGRES_URL_PREFIXES):
        return argument
    # SQLite would take the last two for a database that vanishes.
    if "://" in argument or argument in ("", ":memory:"):
        raise click.ClickException("the database must be a SQLite file or a postgresql:// URL")
    return Path(os.path.expanduser(argument))


def _open(source: str) -> Any:
    location = _location(source)
    if isinstance(location, str):
        return open_postgres(location)
    if not location.is_file():
        raise click.ClickException(f"there is no file {location}")
    return open_sqlite(location)


def _migration_modules() -> list[str]:
    """Return the `migration` module of each integration that has one."""
    names = [
        f"{integrations.__name__}.{package.name}.migration"
        for package in iter_modules(integrations.__path__)
        if package.ispkg and not package.name.startswith("_")
    ]
    return [name for name in names if find_spec(name)]


def _note(message: str) -> None:
    click.echo(message, err=True)


def _show(verb: str, noun: str, counts: Counts) -> None:
    parts = [f"{counts.new} {noun} {verb}", f"{counts.present} already present"]
    removed = f" {counts.removed_noun}".rstrip()
    outcomes = {
        "expired": counts.expired,
        "deleted": counts.deleted,
        "replaced": counts.replaced,
        "left out as deleted": counts.left_deleted,
        "left out as erased": counts.erased,
    }
    parts += [f"{count}{removed} {outcome}" for outcome, count in outcomes.items() if count]
    click.echo(", ".join(parts))
    for message in counts.skipped:
        _note(message)
