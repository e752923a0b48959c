"""The `watch` and `cursor` commands."""

import sys
from itertools import islice

import click

from statehouse._shared import suggestions
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import format_ts
from statehouse.cli.common import output
from statehouse.cli.common.settings import (
    CommitTs,
    Settings,
    command,
    reason_option,
    verbose_option,
)
from statehouse.models.history import Cursor


@command()
@click.argument("agent", type=TEXT_OR_EMPTY, default="")
@click.option(
    "--prefix", type=TEXT_OR_EMPTY, default="", help="Only operations on keys with this prefix."
)
@click.option(
    "--after",
    type=CommitTs(min=0),
    help="Start after this commit_ts; 0 starts at the first commit. Defaults to new events only.",
)
@click.option(
    "--subscribe",
    "name",
    default="",
    help="Store the position in the cursor with this name, and resume from it.",
)
@click.option(
    "--limit", type=click.IntRange(min=0), default=0, help="Exit after this many events; 0: never."
)
@verbose_option
def watch(
    settings: Settings,
    agent: str,
    prefix: str,
    after: int | None,
    name: str,
    limit: int,
    verbose: bool,
) -> None:
    """Stream new events of AGENT, or of the whole namespace.

    No event is skipped or repeated across failovers. With --subscribe, each event is acknowledged
    after it is printed, so an event may be repeated if the command is killed in between.

    To print past events and exit, use `replay` or `tail`.
    """
    maximum = min(limit, sys.maxsize) or None
    options = settings.event_options(verbose)
    if not name:
        events = settings.client.watch(agent, prefix=prefix, after=after, **options)
        output.stream(settings.entries(islice(events, maximum), verbose))
        return
    with settings.client.subscribe(
        name, agent, prefix=prefix, start=after, **options
    ) as subscription:
        if after not in (None, subscription.position):
            output.note(
                f"resuming cursor {name} after commit {subscription.position}; "
                f"to start over: {suggestions.command('cursor delete', name)}"
            )
        for event in islice(subscription, maximum):
            output.stream(settings.entries([event], verbose))
            subscription.ack(event)


@click.group()
def cursor() -> None:
    """List and delete subscription cursors."""


@command(group=cursor, name="list")
def list_cursors(settings: Settings) -> None:
    """List the cursors, and show which of them block retention."""
    settings.show_table(
        ("NAME", "POSITION", "MOVED", "BLOCKS RETENTION", "AGENT", "PREFIX"),
        settings.client.cursors.list(),
        _cursor_row,
        empty=f"Namespace {settings.namespace!r} has no cursors.",
    )


def _cursor_row(cursor: Cursor) -> tuple[object, ...]:
    moved = format_ts(cursor.set_at_time)
    blocks = "yes" if cursor.blocks_retention else "no"
    return cursor.name, cursor.position, moved, blocks, cursor.agent_id or "(all)", cursor.prefix


@command("name", group=cursor)
@reason_option
def delete(settings: Settings, name: str) -> None:
    """Delete the cursor NAME, so that its subscriber starts over."""
    settings.client.cursors.delete(name, **settings.metadata)
    settings.show({"name": name, "deleted": True}, f"deleted cursor {name}")
