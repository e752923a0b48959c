"""The commands that write keys: values, lists, counters, deletes, and earlier values back."""

from __future__ import annotations

from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from statehouse import values
from statehouse.cli.settings import (
    Point,
    Settings,
    at_option,
    command,
    prefix_option,
    reason_option,
)
from statehouse.errors import OutcomeUnknownError

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse._sync.transaction import Transaction


def _value_options(function: Callable[..., None]) -> Callable[..., None]:
    """The ways to give a value; the function gets it as `value`."""

    @click.argument("value", required=False)
    @click.option("--json", "as_json", is_flag=True, help="VALUE is JSON text; the default.")
    @click.option("--string", "as_string", is_flag=True, help="VALUE is a string, as it stands.")
    @click.option(
        "--bytes-file",
        type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
        help="Store the raw bytes of this file; there is no VALUE then.",
    )
    @wraps(function)
    def with_value(
        *arguments: Any,
        value: str | None,
        as_json: bool,
        as_string: bool,
        bytes_file: Path | None,
        **others: Any,
    ) -> None:
        if (value is None) == (bytes_file is None):
            raise click.UsageError("give either VALUE or --bytes-file")
        if as_json + as_string + (bytes_file is not None) > 1:
            raise click.UsageError("--json, --string and --bytes-file exclude each other")
        stored: Any
        if bytes_file is not None:
            with click.open_file(str(bytes_file), "rb") as file:
                stored = file.read()
        else:
            stored = _parse(value or "", as_string)
        function(*arguments, value=stored, **others)

    return with_value


_ttl_option = click.option(
    "--ttl", type=float, metavar="SECONDS", help="Delete the key again after this time."
)


@command("agent", "key")
@_value_options
@click.option("--if-version", type=click.IntRange(min=0), help="Only if the key has this version.")
@click.option("--if-absent", is_flag=True, help="Only if the key holds no value.")
@_ttl_option
@reason_option
def put(
    settings: Settings,
    agent: str,
    key: str,
    value: Any,
    if_version: int | None,
    if_absent: bool,
    ttl: float | None,
) -> None:
    """Write VALUE to KEY of AGENT. VALUE - reads it from standard input."""
    if if_absent and if_version is not None:
        raise click.UsageError("--if-version and --if-absent exclude each other")
    tx = settings.client.begin_transaction(**settings.about)
    tx.write(agent, key, value, ttl=ttl, if_version=if_version, if_absent=if_absent)
    _commit(tx, f"get {agent} {key}")
    _show(settings, tx, agent, key, f"wrote {key}")


@command("agent", "key")
@_value_options
@_ttl_option
@reason_option
def create(settings: Settings, agent: str, key: str, value: Any, ttl: float | None) -> None:
    """Write VALUE to KEY of AGENT unless it holds one. Exit code 1 if it does."""
    tx = settings.client.begin_transaction(**settings.about)
    tx.create(agent, key, value, ttl=ttl)
    _commit(tx, f"get {agent} {key}")
    if not tx.results[0]:
        raise click.ClickException(f"{key!r} of agent {agent!r} holds a value: nothing was written")
    _show(settings, tx, agent, key, f"wrote {key}")


@command("agent", "prefix")
@_value_options
@_ttl_option
@reason_option
def append(settings: Settings, agent: str, prefix: str, value: Any, ttl: float | None) -> None:
    """Write VALUE to a new key of AGENT, behind all of PREFIX."""
    tx = settings.client.begin_transaction(**settings.about)
    tx.append(agent, prefix, value, ttl=ttl)
    _commit(tx, f"keys {agent} --prefix {prefix}")
    key = str(tx.results[0])
    _show(settings, tx, agent, key, f"wrote {key}")


@command("agent", "key")
@click.argument("number", type=int, default=1)
@reason_option
def add(settings: Settings, agent: str, key: str, number: int) -> None:
    """Add NUMBER to the whole number in KEY of AGENT. By default 1; an absent key counts as 0."""
    tx = settings.client.begin_transaction(**settings.about)
    tx.increment(agent, key, number)
    _commit(tx, f"get {agent} {key}")
    total = tx.results[0]
    text = f"added to {key}, which was then erased" if total is None else f"{key} is {total}"
    _show(settings, tx, agent, key, text, value=total)


# -5 is a number, not an option.
add.context_settings["ignore_unknown_options"] = True


@command("agent", "key")
@click.option("--if-version", type=click.IntRange(min=1), help="Only if the key has this version.")
@reason_option
def delete(settings: Settings, agent: str, key: str, if_version: int | None) -> None:
    """Delete KEY of AGENT; its history stays. Exit code 1 if it holds no value."""
    tx = settings.client.begin_transaction(**settings.about)
    # The read becomes part of the transaction: what is deleted is what was seen.
    if not tx.get_state(agent, key).exists:
        tx.abort()
        raise click.ClickException(f"Key not found: agent {agent!r} has no {key!r} to delete")
    tx.delete(agent, key, if_version=if_version)
    _commit(tx, f"get {agent} {key}")
    _show(settings, tx, agent, key, f"deleted {key}")


def _commit(tx: Transaction, look: str) -> None:
    """Commits; `look`: the command that shows whether it did, if no answer comes."""
    try:
        tx.commit()
    except OutcomeUnknownError:
        # The SDK says to commit the same object again, which a new process cannot.
        raise click.ClickException(
            f"no answer came in time, so the change may or may not have been made: "
            f"look with `statehousectl {look}` before trying again"
        ) from None


def _show(
    settings: Settings, tx: Transaction, agent: str, key: str, text: str, **more: Any
) -> None:
    version, commit_ts = tx.versions[-1], tx.commit_ts
    document = {"agent_id": agent, "key": key, "version": version, "commit_ts": commit_ts, **more}
    settings.show(document, f"{text}: version {version}, commit_ts {commit_ts}")


def _parse(text: str, as_string: bool) -> Any:
    try:
        if text == "-":
            with click.open_file("-", encoding="utf-8") as stdin:
                text = stdin.read()
        return text if as_string else values.typed(text)
    except UnicodeDecodeError:
        raise click.UsageError(
            "standard input is not text in UTF-8: --bytes-file - stores it as it stands"
        ) from None
    except (ValueError, RecursionError) as error:
        raise click.UsageError(
            f"VALUE is not JSON ({error}): quote it as JSON, or give --string to store it as text"
        ) from None


@command("agent")
@click.argument("commit_ts", type=click.IntRange(1))
@reason_option
def revert(settings: Settings, agent: str, commit_ts: int) -> None:
    """Take back what a commit did to AGENT. Refused if its keys were written to since."""
    made = settings.client.revert(agent, commit_ts, **settings.about)
    settings.show_commit(f"reverted commit {commit_ts} of agent {agent}", made)


@command("agent")
@at_option("What AGENT shall be again")
@prefix_option
@reason_option
def restore(settings: Settings, agent: str, at: Point | None, prefix: str) -> None:
    """Make AGENT what it was at a point. Its history stays."""
    if at is None:
        raise click.UsageError("give the point with --at: a commit_ts, a time or a label")
    made = settings.client.rollback(agent, at, prefix=prefix, **settings.about)
    if not made:
        settings.check_known(agent)
    text = f"restored agent {agent}: commit_ts {made}"
    settings.show({"commit_ts": made}, text if made else "Nothing differs: nothing was written.")
