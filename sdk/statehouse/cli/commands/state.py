"""The `get`, `keys`, `agents` and `namespaces` commands."""

from __future__ import annotations

import json
from typing import Any

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.codec import Preview
from statehouse._values.formatting import format_ts, format_value_summary
from statehouse._values.names import may_have_metadata
from statehouse.cli.common import output
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    check_one_point,
    command,
    key_or_memory,
    prefix_option,
    preview_option,
    version_option,
)
from statehouse.models.state import StateResult


@command()
@key_or_memory
@click.option("--json-output", is_flag=True, help="Same as -o json.")
@click.option("--pretty", is_flag=True, help="Show the timestamp and value on one line.")
@at_option("Read at this point")
@version_option
@preview_option
def get(
    settings: Settings, agent: str, key: str, json_output: bool, pretty: bool, **options: Any
) -> None:
    """Show the value of KEY of AGENT."""
    check_one_point(options)
    result = settings.client.get_state(agent, key, **options)
    if may_have_metadata(key, result.value):
        from statehouse.conversations._threads.redaction import for_display  # Slow to import.

        result = for_display(result)
    if json_output or settings.json:
        output.json_document(result)
    elif result.exists:
        one_line = f"{format_ts(result.committed_at)}  {key}  {format_value_summary(result.value)}"
        output.line(one_line if pretty else _format_record(key, result))
    if not result.exists:
        at, version = options["at"], options["version"]
        output.fail(_not_found_message(settings, agent, key, result, at, version))


def _format_record(key: str, result: StateResult) -> str:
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


def _not_found_message(
    settings: Settings,
    agent: str,
    key: str,
    result: StateResult,
    at: Point | None,
    version: int | None,
) -> str:
    if version is not None and result.version == 0:
        return (
            f"Version not found: {settings.agent_text(agent)} has no version {version} of {key!r}"
        )
    if result.erased:
        return (
            f"The value was erased: {key!r} of agent {agent!r}, version {result.version}; "
            f"`replay {agent}` shows when and why"
        )
    if result.version == 0:
        hint = " at that point" if at is not None else f"; `keys {agent}` lists its keys"
        return f"Key not found: {settings.agent_text(agent)} has no {key!r}{hint}"
    return (
        f"Key not found: {key!r} of {settings.agent_text(agent)} was deleted by commit "
        f"{result.commit_ts} (version {result.version})"
    )


@command("agent")
@prefix_option
@click.option(
    "--delimiter",
    type=TEXT_OR_EMPTY,
    default="",
    help="Group keys up to this delimiter, such as /.",
)
@click.option("--limit", type=click.IntRange(1), help="Maximum number of keys.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option(
    "--after", type=TEXT_OR_EMPTY, default="", help="Start after this key, for pagination."
)
@at_option("List at this point")
def keys(settings: Settings, agent: str, **options: Any) -> None:
    """List the live keys of AGENT, in bytewise order."""
    names = settings.client.list_keys(agent, **options)
    lines = [f"Keys of agent {agent}:", *(f"  • {key}" for key in names), f"Total: {len(names)}"]
    matching = f" with prefix {options['prefix']!r}" if options["prefix"] else ""
    settings.show(names, "\n".join(lines) if names else f"Agent {agent!r} has no keys{matching}.")


@command()
@click.option("--live", is_flag=True, help="Only agents that have at least one live key.")
@click.option("--removed", is_flag=True, help="List removed agents instead.")
@click.option("--prefix", type=TEXT_OR_EMPTY, default="", help="Only agents with this prefix.")
@click.option(
    "--after", type=TEXT_OR_EMPTY, default="", help="Start after this agent, for pagination."
)
@click.option("--limit", type=click.IntRange(1), help="Maximum number of agents.")
def agents(settings: Settings, **options: Any) -> None:
    """List the agents of the namespace."""
    names = settings.client.list_agents(**options)
    if not names:
        settings.require_readable()
    kind = "removed agents" if options["removed"] else "agents"
    if options["prefix"] or options["after"]:
        kind = f"matching {kind}"
    settings.show(names, "\n".join(names) or f"Namespace {settings.namespace!r} has no {kind}.")


@command(namespaced=False)
def namespaces(settings: Settings) -> None:
    """List all namespaces that have been written to."""
    names = settings.client.list_namespaces()
    settings.show(names, "\n".join(names) or "There are no namespaces yet.")
