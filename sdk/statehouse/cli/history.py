"""`history`, `blame`, `explain`, `diff` and `label`: show how a value came about."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import (
    Point,
    Settings,
    at_option,
    check_one_point,
    command,
    point,
    prefix_option,
    reason_option,
    version_option,
)
from statehouse.errors import StatehouseError
from statehouse.formatting import format_ts, format_value_summary
from statehouse.models.events import format_metadata

if TYPE_CHECKING:
    from statehouse.models.history import FieldBlame, KeyVersion


@command("agent", "key")
@click.option("--newest-first", is_flag=True, help="From the last version back to the first.")
@click.option("--limit", type=click.IntRange(min=0), default=0, help="So many versions; 0: all.")
def history(settings: Settings, agent: str, key: str, newest_first: bool, limit: int) -> None:
    """Show every version of KEY of AGENT. With when, who and why; deletes too."""
    versions = settings.client.history(agent, key, reverse=newest_first, limit=limit or None)
    if not output.each(versions if settings.json else (_text(agent, one) for one in versions)):
        output.fail(f"Key not found: agent {agent!r} never had {key!r}")


def _text(agent: str, version: KeyVersion) -> str:
    parts = [f"v={version.version}", f"ts={version.commit_ts}", format_ts(version.committed_at)]
    if version.agent_id != agent:
        parts.append(f"agent={version.agent_id}")
    if version.trimmed:
        parts.append("(trimmed, and all up to the next one)")
    elif version.erased:
        parts.append("(erased)")
    else:
        parts.append(format_value_summary(version.value) if version.exists else "deleted")
    return "  ".join([*parts, *format_metadata(version.metadata)])


@command("agent")
@at_option("The state as it was")
@prefix_option
@click.option("--no-fields", is_flag=True, help="Whole keys only, not the fields of objects.")
def blame(settings: Settings, agent: str, at: Point | None, prefix: str, no_fields: bool) -> None:
    """Show which commit set each key and field of AGENT."""
    keys = settings.client.blame(agent, at, prefix=prefix, fields=not no_fields)
    rows = []
    for key in keys:
        rows.append(_row(key.key, key.last))
        rows += [_row(f"  .{name}", field) for name, field in key.fields.items()]
    if keys and not settings.json:
        output.table(("KEY", "VERSION", "COMMIT_TS", "WHEN", "ACTOR", "REASON"), rows)
    else:
        beginning = f" beginning with {prefix!r}" if prefix else ""
        settings.show(keys, f"Agent {agent!r} has no keys{beginning} there.")


def _row(name: str, setter: KeyVersion | FieldBlame) -> tuple[object, ...]:
    moment = format_ts(setter.committed_at)
    is_trimmed = not setter.txn_id
    who = ("", "trimmed") if is_trimmed else (setter.metadata.actor, setter.metadata.reason)
    return (name, setter.version, setter.commit_ts, moment, *who)


@command("agent", "key")
@at_option("The value as it was")
@version_option
@click.option(
    "--limit", type=click.IntRange(min=1), default=1000, show_default=True, help="Commits shown."
)
def explain(settings: Settings, agent: str, key: str, **options: Any) -> None:
    """Show what led to the value of KEY of AGENT.

    A tree: the commit that set it, what that had read, what caused it, and so on back to the roots.
    A commit that led to several others is shown once.
    """
    check_one_point(options)
    explanation = settings.client.explain(agent, key, **options)
    if explanation.root is not None or settings.json:
        settings.show(explanation, "\n".join(explanation.tree()))
    if explanation.root is None:
        output.fail(f"Key not found: agent {agent!r} has no {key!r} there")


class Trouble(click.ClickException):
    """An error under --exit-code, where 1 means a difference."""

    exit_code = 2


@command("agent")
@click.argument("a", type=point, required=False)
@click.argument("b", type=point, required=False)
@click.option("--with", "other", help="Compare with this agent: A is of AGENT, B is of OTHER.")
@prefix_option
@click.option("--exit-code", is_flag=True, help="As diff(1): 0 equal, 1 not, 2 for trouble.")
def diff(settings: Settings, agent: str, exit_code: bool, **options: Any) -> None:
    """Compare two points of AGENT, or two agents.

    A and B are each a commit_ts, a time, or a label; without B, A is compared with now. Added keys
    are marked +, removed ones -, changed ones ~, with the fields that changed.
    """
    if options["a"] is None and options["other"] is None:
        raise click.UsageError("give a point to compare with, or another agent by --with")
    try:
        changes = settings.client.diff(agent, **options)
        if not changes:
            settings.check_known(agent)
    except StatehouseError as error:
        if exit_code:
            raise Trouble(output.plain(str(error))) from error
        raise
    if changes or settings.json:
        settings.show(changes, "\n".join(changes.lines()))
    else:
        output.note("nothing differs")
    if changes and exit_code:
        raise click.exceptions.Exit(1)


@click.group()
def label() -> None:
    """Name points of an agent's history. A name can stand wherever a commit_ts can."""


@command("agent", "name", group=label, name="set")
@at_option("The point to name; now, if it is left out")
@reason_option
def set_label(settings: Settings, agent: str, name: str, at: Point | None) -> None:
    """Name a point of AGENT. A label that exists moves; its history keeps the old point."""
    commit_ts = settings.client.label(agent, name, at, **settings.about)
    document = {"agent_id": agent, "name": name, "commit_ts": commit_ts}
    settings.show(document, f"{name} is commit_ts {commit_ts}")


@command("agent", group=label, name="list")
def list_labels(settings: Settings, agent: str) -> None:
    """List the labels of AGENT, and when each was set."""
    settings.show_table(
        ("NAME", "COMMIT_TS", "SET"),
        settings.client.list_labels(agent),
        lambda label: (label.name, label.commit_ts, format_ts(label.set_at_time)),
        nothing=f"Agent {agent!r} has no labels.",
    )


@command("agent", "name", group=label)
@reason_option
def delete(settings: Settings, agent: str, name: str) -> None:
    """Delete the label NAME of AGENT; its history stays."""
    settings.client.delete_label(agent, name, **settings.about)
    document = {"agent_id": agent, "name": name, "deleted": True}
    settings.show(document, f"deleted label {name}")
