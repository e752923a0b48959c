"""The `history`, `blame`, `diff` and `label` commands."""

import sys
from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise
from typing import Any

import click

from statehouse._values.formatting import format_ts, one_line
from statehouse.cli.common import output
from statehouse.cli.common.conversation import diff_lines, raw_option
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    command,
    key_or_memory,
    note_commits_in_second,
    point,
    prefix_option,
    reason_option,
)
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import (
    StatehouseError,
)
from statehouse.models.diff import ABSENT, format_write
from statehouse.models.events import format_author, format_metadata, shown_reason
from statehouse.models.history import FieldBlame, KeyVersion


@command()
@key_or_memory
@click.option("--reverse", is_flag=True, help="List the newest version first.")
@click.option(
    "--limit", type=click.IntRange(min=0), default=0, help="Maximum number of versions; 0 for all."
)
def history(settings: Settings, agent: str, key: str, reverse: bool, limit: int) -> None:
    """Show every version of KEY of AGENT, including deletes.

    A value that is too long for its line is shown as the fields that changed.

    For the changes to all keys of AGENT, use `replay`.
    """
    entries: Iterable[KeyVersion | str]
    if settings.json:
        versions = settings.client.history(agent, key, reverse=reverse, limit=limit or None)
        entries = map(for_display, versions)
    else:
        entries = _history_lines(settings, agent, key, reverse, min(limit, sys.maxsize) or None)
    if not output.stream(entries):
        output.fail(f"Key not found: {settings.agent_text(agent)} never had {key!r}")


def _history_lines(
    settings: Settings, agent: str, key: str, reverse: bool, limit: int | None
) -> Iterator[str]:
    # In reverse, the last line needs one more version to be compared with.
    count = limit + 1 if limit and reverse else limit
    stored = settings.client.history(
        agent, key, reverse=reverse, limit=count, preview_bytes=settings.compared_bytes()
    )
    versions: Iterator[KeyVersion | None] = map(for_display, stored)
    padded = chain(versions, [None]) if reverse else chain([None], versions)
    for pair in islice(pairwise(padded), limit):
        previous, version = reversed(pair) if reverse else pair
        if version is not None:
            yield _format_version(agent, version, previous)


def _format_version(agent: str, version: KeyVersion, previous: KeyVersion | None) -> str:
    parts = [f"v={version.version}", f"commit={version.commit_ts}", format_ts(version.committed_at)]
    if version.agent_id != agent:
        parts.append(f"agent={one_line(version.agent_id)}")
    if version.trimmed:
        parts.append("(trimmed, up to the next version listed)")
    elif version.erased:
        parts.append("(erased)")
    elif not version.exists:
        parts.append("deleted")
    elif previous is not None and previous.exists and previous.version == version.version - 1:
        parts.append(format_write(previous.value, version.value))
    else:
        parts.append(format_write(ABSENT, version.value))
    return "  ".join([*parts, *format_metadata(version.metadata, version.login)])


@command("agent")
@at_option("Use the state at this point")
@prefix_option
@click.option("--no-fields", is_flag=True, help="Do not break objects down by field.")
def blame(settings: Settings, agent: str, at: Point | None, prefix: str, no_fields: bool) -> None:
    """Show which commit set each key and field of AGENT.

    To see what that commit had read, use `explain`.
    """
    keys = for_display(settings.client.blame(agent, at, prefix=prefix, fields=not no_fields))
    rows = []
    for key in keys:
        rows.append(_row(key.key, key.last))
        rows += [_row(f"  .{name}", field) for name, field in key.fields.items()]
    if keys and not settings.json:
        output.table(("KEY", "VERSION", "COMMIT", "WHEN", "ACTOR", "REASON"), rows)
    else:
        matching = f" with prefix {prefix!r}" if prefix else ""
        settings.show(keys, f"Agent {agent!r} has no keys{matching} at that point.")


def _row(name: str, setter: KeyVersion | FieldBlame) -> tuple[object, ...]:
    timestamp = format_ts(setter.committed_at)
    author = "  ".join(format_author(setter.metadata.actor, setter.login))
    if isinstance(setter, FieldBlame) and setter.is_uncertain:
        reason = "unknown: set then or earlier, in erased or trimmed history"
    else:
        reason = one_line(shown_reason(setter.metadata)) if setter.txn_id else "trimmed"
    return (one_line(name), setter.version, setter.commit_ts, timestamp, author, reason)


class DiffError(click.ClickException):
    """An error with `--exit-code`, where code 1 is reserved for "differences found"."""

    exit_code = 2


@command("agent")
@click.argument("a", type=point, required=False)
@click.argument("b", type=point, required=False)
@click.option("--with", "other", metavar="OTHER", help="Compare AGENT at A with OTHER at B.")
@prefix_option
@click.option("--exit-code", is_flag=True, help="Exit like diff(1): 0 same, 1 different, 2 error.")
@raw_option
def diff(settings: Settings, agent: str, exit_code: bool, raw: bool, **options: Any) -> None:
    """Compare two points of AGENT, or two agents.

    A and B are each a commit, a timestamp or a label. B defaults to now. Keys are marked + if
    added, - if removed, and ~ if changed, followed by the fields that changed. A framework's
    thread or session is compared as a conversation, unless --prefix selects keys.
    """
    if options["a"] is None and options["other"] is None:
        raise click.UsageError("pass a point to compare with, or another agent with --with")
    try:
        for name in filter(None, (agent, options["other"])):
            settings.require_agent(name)
        note_commits_in_second(settings, agent, options["a"])
        note_commits_in_second(settings, options["other"] or agent, options["b"])
        changes = for_display(settings.client.diff(agent, **options))
        is_raw = raw or settings.json or options["prefix"]
        lines = changes.lines() if is_raw else diff_lines(settings, changes)
    except StatehouseError as error:
        if exit_code:
            raise DiffError(output.escape(str(error))) from error
        raise
    if changes or settings.json:
        settings.show(changes, "\n".join(lines))
    else:
        output.note("no differences")
    if changes and exit_code:
        raise click.exceptions.Exit(1)


@click.group()
def label() -> None:
    """Manage named points in an agent's history.

    A label can be used wherever a commit number is accepted.
    """


@command("agent", "name", group=label, name="set")
@at_option("Label this point instead of now")
@reason_option
def set_label(settings: Settings, agent: str, name: str, at: Point | None) -> None:
    """Create or move the label NAME of AGENT."""
    commit_ts = settings.client.labels.set(agent, name, at, **settings.metadata)
    document = {"agent_id": agent, "name": name, "commit_ts": commit_ts}
    settings.show(document, f"{name} is commit {commit_ts}")


@command("agent", group=label, name="list")
def list_labels(settings: Settings, agent: str) -> None:
    """List the labels of AGENT, and when each was set."""
    settings.show_table(
        ("NAME", "COMMIT", "SET"),
        settings.client.labels.list(agent),
        lambda label: (label.name, label.commit_ts, format_ts(label.set_at_time)),
        empty=f"Agent {agent!r} has no labels.",
    )


@command("agent", "name", group=label)
@reason_option
def delete(settings: Settings, agent: str, name: str) -> None:
    """Delete the label NAME of AGENT."""
    settings.client.labels.delete(agent, name, **settings.metadata)
    document = {"agent_id": agent, "name": name, "deleted": True}
    settings.show(document, f"deleted label {name}")
