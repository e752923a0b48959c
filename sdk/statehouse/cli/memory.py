"""The `memory` commands, for the items of the LangGraph store."""

import shlex
from collections.abc import Callable
from typing import Any

import click

from statehouse import _memories as memories
from statehouse._values.formatting import format_ts, format_value_summary
from statehouse.cli import output, retention, state
from statehouse.cli.settings import Settings, command, reason_option, version_option
from statehouse.errors import OutcomeUnknownError
from statehouse.integrations.langgraph.store_layout import (
    memory_address,
    memory_name,
    namespace_name,
    parse_namespace,
)
from statehouse.models.diff import ABSENT, json_diff
from statehouse.models.state import value_to_dict

_VALUE_CHARS_MAX = 400


@click.group()
def memory() -> None:
    """Browse and repair the LangGraph store's memories.

    A memory's NAME is its namespace and key, joined by slashes, as the console shows it:
    memories/u217/address. The commands get, history, explain and impact accept it too.
    """


@command(group=memory, name="list")
@click.argument("path", default="")
@click.option("--prefix", default="", help="Only labels and keys that start with this.")
@click.option("--after", default="", help="Continue where the previous page ended.")
@click.option(
    "--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="The page size."
)
def list_memories(settings: Settings, path: str, **options: Any) -> None:
    """List what is in the namespace PATH, such as memories/u217."""
    page = memories.browse(settings.client, parse_namespace(path), **options)
    namespaces = [f"{namespace_name(namespace)}/" for namespace in page.namespaces]
    items = {memory_name(page.agent_id, item.key): item for item in page.items}
    if settings.json or not (namespaces or items):
        records = [{"name": name, **item.to_dict()} for name, item in items.items()]
        document = {"namespaces": namespaces, "memories": records, "next": page.next}
        settings.show(document, "There are no such memories.")
    else:
        rows: list[tuple[object, ...]] = [(name, "", "", "") for name in namespaces]
        rows += [
            (name, item.version, format_ts(item.committed_at), format_value_summary(item.value))
            for name, item in items.items()
        ]
        output.table(("NAME", "VERSION", "UPDATED", "VALUE"), rows)
    if page.next is not None:
        output.note(f"there are more: add --after {shlex.quote(page.next)}")


@command("name", group=memory)
@version_option
def get(settings: Settings, name: str, version: int | None) -> None:
    """Show the memory NAME."""
    agent, key = memory_address(name)
    click.get_current_context().invoke(state.get, agent=agent, key=key, version=version)


def _repair_options(function: Callable[..., None]) -> Callable[..., None]:
    for option in (
        reason_option,
        click.option("--dry-run", is_flag=True, help="Only show what would change."),
        click.option(
            "--if-version", type=click.IntRange(1), help="Only if this is still its version."
        ),
    ):
        function = option(function)
    return function


@command("name", "value", group=memory)
@_repair_options
def edit(settings: Settings, name: str, value: str, **options: Any) -> None:
    """Replace the value of NAME with the JSON object VALUE.

    If VALUE is "-", it is read from stdin. The store embeds the new text when it next searches.
    """
    parsed = state.parse_value(value, as_string=False)
    _repair(settings, memories.plan_edit(settings.client, memory_address(name), parsed), **options)


@command("name", group=memory)
@click.option(
    "--version", type=click.IntRange(1), help="Defaults to the last one with another value."
)
@_repair_options
def restore(settings: Settings, name: str, version: int | None, **options: Any) -> None:
    """Write an earlier version of NAME again, with its vectors."""
    repair = memories.plan_restore(settings.client, memory_address(name), version)
    _repair(settings, repair, **options)


@command("name", group=memory)
@_repair_options
def delete(settings: Settings, name: str, **options: Any) -> None:
    """Delete the memory NAME, keeping its history."""
    _repair(settings, memories.plan_delete(settings.client, memory_address(name)), **options)


@command("name", group=memory)
@click.option("--dry-run", is_flag=True, help="List what would be erased and what would remain.")
@click.option("--reason", default="", help="Recorded permanently. Required unless --dry-run.")
def erase(settings: Settings, name: str, **options: Any) -> None:
    """Permanently erase all versions of the memory NAME."""
    agent, key = memory_address(name)
    click.get_current_context().invoke(retention.erase, agent=agent, key=key, **options)


def _repair(
    settings: Settings, repair: memories.Repair, dry_run: bool, if_version: int | None
) -> None:
    """Show a repair, and commit it unless this is a dry run."""
    name, version = memory_name(repair.agent_id, repair.current.key), repair.current.version
    if not (dry_run or settings.reason.strip()):
        raise click.UsageError("--reason is required; it is recorded with the commit")
    if if_version not in (None, version):
        raise click.ClickException(
            output.escape(f"{name} is at version {version}, not {if_version}; nothing was written")
        )
    commit_ts = None if dry_run else _commit(settings, repair, name)
    document = {
        "name": name,
        "replaced_version": version,
        "before": None if repair.before is ABSENT else value_to_dict(repair.before),
        "after": None if repair.value is ABSENT else value_to_dict(repair.value),
        "commit_ts": commit_ts,
    }
    outcome = (
        f"nothing was written; to make exactly this change, add --if-version {version}"
        if dry_run
        else f"version {version + 1}, commit_ts {commit_ts}\nwho read the replaced version:"
        f" statehousectl impact {shlex.quote(name)} --version {version}"
    )
    settings.show(document, "\n".join([f"{name} v{version}", *_changes(repair), outcome]))


def _commit(settings: Settings, repair: memories.Repair, name: str) -> int:
    try:
        return memories.commit(settings.client, repair, **settings.metadata)
    except OutcomeUnknownError:
        # Repeating a restore that did commit would bring the bad value back.
        raise click.ClickException(
            "the request timed out, so the change may or may not have been committed; check with"
            f" `statehousectl history {output.escape(shlex.quote(name))}` before retrying"
        ) from None


def _changes(repair: memories.Repair) -> list[str]:
    def text(value: Any) -> str:
        return "nothing" if value is ABSENT else format_value_summary(value, _VALUE_CHARS_MAX)

    if repair.before is ABSENT or repair.value is ABSENT:
        return [f"  {text(repair.before)} -> {text(repair.value)}"]
    return [
        f"  {change.path or 'value'}: {text(change.before)} -> {text(change.after)}"
        for change in json_diff(repair.before, repair.value)
    ] or ["  the value is unchanged"]
