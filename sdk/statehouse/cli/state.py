"""`get`, `keys`, `agents` and `namespaces`: read the state."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import (
    Point,
    Settings,
    at_option,
    check_one_point,
    command,
    prefix_option,
    preview_option,
    version_option,
)
from statehouse.formatting import format_ts, format_value_summary
from statehouse.values import Preview

if TYPE_CHECKING:
    from statehouse.models.state import StateResult


@command("agent", "key")
@click.option("--json-output", is_flag=True, help="The same as -o json.")
@click.option("--pretty", is_flag=True, help="The time and the value on one line.")
@at_option("As it was")
@version_option
@preview_option
def get(
    settings: Settings, agent: str, key: str, json_output: bool, pretty: bool, **options: Any
) -> None:
    """Show the value of KEY of AGENT. Now, at a point of history, or of one version."""
    check_one_point(options)
    result = settings.client.get_state(agent, key, **options)
    if json_output or settings.json:
        output.json_document(result)
    elif result.exists:
        one_line = f"{format_ts(result.committed_at)}  {key}  {format_value_summary(result.value)}"
        output.line(one_line if pretty else _text(key, result))
    if not result.exists:
        output.fail(_missing(agent, key, result, options["at"], options["version"]))


def _text(key: str, result: StateResult) -> str:
    lines = [f"Key: {key}\nVersion: {result.version}\nCommit TS: {result.commit_ts}"]
    if result.committed_at is not None:
        lines.append(f"Committed at: {result.committed_at.isoformat()}")
    if isinstance(result.value, Preview):
        lines.append(f"Value: {format_value_summary(result.value, len(result.value.start))}")
    elif isinstance(result.value, bytes):
        lines.append(f"Value: {len(result.value)} bytes; -o json shows them in base64")
    else:
        lines.append(f"Value:\n{json.dumps(result.value, ensure_ascii=False, indent=2)}")
    return "\n".join(lines)


def _missing(
    agent: str, key: str, result: StateResult, at: Point | None, version: int | None
) -> str:
    if version is not None and result.version == 0:
        return f"Version not found: agent {agent!r} has no version {version} of {key!r}"
    if result.erased:
        return (
            f"The value was erased: that of {key!r} of agent {agent!r}, version {result.version}; "
            f"`replay {agent}` shows when, and why"
        )
    if result.version == 0:
        there = " there" if at is not None else f"; `keys {agent}` lists what it has"
        return f"Key not found: agent {agent!r} has no {key!r}{there}"
    return (
        f"Key not found: {key!r} of agent {agent!r} was deleted by commit {result.commit_ts}, "
        f"its version {result.version}"
    )


@command("agent")
@prefix_option
@click.option("--limit", type=click.IntRange(1), help="How many at most.")
@click.option("--reverse", is_flag=True, help="The last first.")
@click.option("--after", default="", help="Only keys behind this one: the next page.")
@at_option("As they were")
def keys(settings: Settings, agent: str, **options: Any) -> None:
    """List the live keys of AGENT, in bytewise order."""
    names = settings.client.list_keys(agent, **options)
    lines = [f"Keys of agent {agent}:", *(f"  • {key}" for key in names), f"Total: {len(names)}"]
    beginning = f" beginning with {options['prefix']!r}" if options["prefix"] else ""
    nothing = f"Agent {agent!r} has no keys{beginning}."
    settings.show(names, "\n".join(lines) if names else nothing)


@command()
@click.option("--live", is_flag=True, help="Only those of which any key holds a value.")
@click.option("--removed", is_flag=True, help="The removed ones instead; their history is kept.")
@click.option("--prefix", default="", help="Only names with this prefix.")
@click.option("--after", default="", help="Only names after this one.")
@click.option("--limit", type=click.IntRange(1), help="At most this many.")
def agents(settings: Settings, **options: Any) -> None:
    """List the agents of the namespace."""
    names = settings.client.list_agents(**options)
    which = "removed agents" if options["removed"] else "agents"
    if options["prefix"] or options["after"]:
        which = f"such {which}"
    settings.show(names, "\n".join(names) or f"Namespace {settings.namespace!r} has no {which}.")


@command(scope=False)
def namespaces(settings: Settings) -> None:
    """List the namespaces that were ever written to."""
    names = settings.client.list_namespaces()
    settings.show(names, "\n".join(names) or "There are no namespaces yet.")
