"""The `put`, `create`, `append`, `increment` and `delete` commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from statehouse._shared import suggestions
from statehouse._shared.command_line import TEXT_OR_EMPTY, UserPath
from statehouse.cli.common import value_input
from statehouse.cli.common.settings import Settings, command, creates_database, reason_option
from statehouse.errors import OutcomeUnknownError

if TYPE_CHECKING:
    from statehouse._client.blocking.transaction import Transaction


def _value_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options that supply a value, and pass the parsed result as `value`."""

    @click.argument("value", type=TEXT_OR_EMPTY, required=False)
    @click.option("--json", "as_json", is_flag=True, help="Parse VALUE as JSON (the default).")
    @click.option("--string", "as_string", is_flag=True, help="Store VALUE as a string.")
    @click.option(
        "--bytes-file",
        type=UserPath(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
        help="Store the bytes of this file instead of VALUE.",
    )
    @wraps(function)
    def with_value(
        *arguments: Any,
        value: str | None,
        as_json: bool,
        as_string: bool,
        bytes_file: Path | None,
        **options: Any,
    ) -> None:
        if (value is None) == (bytes_file is None):
            raise click.UsageError("pass either VALUE or --bytes-file")
        if as_json + as_string + (bytes_file is not None) > 1:
            raise click.UsageError("--json, --string and --bytes-file are mutually exclusive")
        stored: Any
        if bytes_file is not None:
            stored = value_input.read_bytes(str(bytes_file))
        elif as_string:
            stored = value_input.parse_string(value or "")
        else:
            stored = value_input.parse_json(value or "")
        function(*arguments, value=stored, **options)

    return with_value


_ttl_option = click.option(
    "--ttl", type=float, metavar="SECONDS", help="Delete the key after this many seconds."
)


@command("agent", "key")
@_value_options
@click.option("--if-version", type=click.IntRange(min=0), help="Only if the key has this version.")
@click.option("--if-absent", is_flag=True, help="Only if the key does not exist.")
@_ttl_option
@reason_option
@creates_database
def put(settings: Settings, agent: str, key: str, value: Any, **options: Any) -> None:
    """Write VALUE to KEY of AGENT.

    If VALUE is "-", it is read from stdin. Without --ttl the key no longer expires, unless it is an
    item of the LangGraph store: that is changed as by `memory edit`.
    """
    from statehouse.memories import editing

    if options["if_absent"] and options["if_version"] is not None:
        raise click.UsageError("--if-version and --if-absent are mutually exclusive")
    tx = _begin_edit(settings, agent, key)
    if edit := editing.plan_write(settings.client, (agent, key), value):
        if options["ttl"] is None:
            options["ttl"] = edit.ttl
        value = replace(edit, ttl=options["ttl"]).stored
    tx.write(agent, key, value, **options)
    _commit(tx, suggestions.command("get", agent, key))
    _show_write(settings, tx, agent, key, f"wrote {key}")


@command("agent", "key")
@_value_options
@_ttl_option
@reason_option
@creates_database
def create(settings: Settings, agent: str, key: str, value: Any, ttl: float | None) -> None:
    """Write VALUE to KEY of AGENT unless the key exists.

    Exits with code 1 if it exists.
    """
    tx = _begin_edit(settings, agent, key)
    tx.create(agent, key, value, ttl=ttl)
    _commit(tx, suggestions.command("get", agent, key))
    if not tx.results[0]:
        raise click.ClickException(
            f"{key!r} of agent {agent!r} already exists; nothing was written"
        )
    _show_write(settings, tx, agent, key, f"wrote {key}")


@command("agent", "prefix")
@_value_options
@_ttl_option
@reason_option
@creates_database
def append(settings: Settings, agent: str, prefix: str, value: Any, ttl: float | None) -> None:
    """Write VALUE to the next sequential key under PREFIX."""
    tx = _begin_edit(settings, agent, f"{prefix}{0:016}-0000")
    tx.append(agent, prefix, value, ttl=ttl)
    _commit(tx, suggestions.command("keys", agent, options=[f"--prefix={prefix}"]))
    key = str(tx.results[0])
    _show_write(settings, tx, agent, key, f"wrote {key}")


@command("agent", "key")
@click.argument("amount", type=int, default=1)
@reason_option
@creates_database
def increment(settings: Settings, agent: str, key: str, amount: int) -> None:
    """Atomically add AMOUNT to the integer in KEY of AGENT.

    AMOUNT defaults to 1 and may be negative. A missing key starts at 0.
    """
    tx = _begin_edit(settings, agent, key)
    tx.increment(agent, key, amount)
    _commit(tx, suggestions.command("get", agent, key))
    total = tx.results[0]
    text = f"incremented {key}, which was then erased" if total is None else f"{key} is {total}"
    _show_write(settings, tx, agent, key, text, value=total)


# Parse "-5" as an argument, not as an option.
increment.context_settings["ignore_unknown_options"] = True


@command("agent", "key")
@click.option("--if-version", type=click.IntRange(min=1), help="Only if the key has this version.")
@reason_option
def delete(settings: Settings, agent: str, key: str, if_version: int | None) -> None:
    """Delete KEY of AGENT, keeping its history.

    Exits with code 1 if the key does not exist.

    To destroy the history too, use `erase`. To delete all keys of AGENT, use `remove-agent`.
    """
    tx = _begin_edit(settings, agent, key)
    # Reading in the transaction makes the commit fail if the key changes in between.
    if not tx.get_state(agent, key).exists:
        tx.abort()
        raise click.ClickException(
            f"Key not found: {settings.agent_text(agent)} has no {key!r} to delete"
        )
    tx.delete(agent, key, if_version=if_version)
    _commit(tx, suggestions.command("get", agent, key))
    _show_write(settings, tx, agent, key, f"deleted {key}")


def _begin_edit(settings: Settings, agent: str, key: str) -> Transaction:
    """Begin a transaction that changes a key, unless an integration owns it."""
    settings.client.ownerships.check(agent, [key])
    return settings.client.begin_transaction(**settings.metadata, extra=extra_for(agent))


def extra_for(agent: str) -> dict[str, str] | None:
    """Mark a change to the memories, because an erasure may remove the commit's actor."""
    from statehouse.memories.editing import operator_extra  # Slow to import.

    return operator_extra(agent)


def _commit(tx: Transaction, check_command: str) -> None:
    """Commit. If the outcome is unknown, tell the user to find out with `check_command`."""
    try:
        tx.commit()
    except OutcomeUnknownError:
        # The SDK's advice, to commit the same object again, does not work across processes.
        raise click.ClickException(
            "the request timed out, so the write may or may not have been committed; "
            f"check with `{check_command}` before retrying"
        ) from None


def _show_write(
    settings: Settings, tx: Transaction, agent: str, key: str, text: str, **extra: Any
) -> None:
    version, commit_ts = tx.versions[-1], tx.commit_ts
    document = {"agent_id": agent, "key": key, "version": version, "commit_ts": commit_ts, **extra}
    settings.show(document, f"{text}: version {version}, commit {commit_ts}")
