"""`watch` and `cursor`: follow new events, and manage the cursors of readers."""

from __future__ import annotations

import sys
from itertools import islice

import click

from statehouse.cli import output
from statehouse.cli.settings import Settings, command, reason_option, verbose_option


@command()
@click.argument("agent", default="")
@click.option("--prefix", default="", help="Only operations on keys with this prefix.")
@click.option(
    "--after",
    type=click.IntRange(min=0),
    help="Begin behind this commit_ts; 0: at the first commit. Default: only new events.",
)
@click.option(
    "--subscribe",
    "name",
    default="",
    help="Continue behind the last event shown under this name; the cluster remembers it.",
)
@click.option("--limit", type=click.IntRange(min=0), default=0, help="So many events; 0: no end.")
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
    """Show events as they are committed, until Ctrl-C. Without AGENT: of the whole namespace.

    Nothing is left out or shown twice, whichever nodes come and go. With --subscribe an event
    counts as seen once it is shown; who is stopped in between sees it again.
    """
    most = min(limit, sys.maxsize) or None
    if not name:
        events = settings.client.watch(agent, prefix=prefix, after=after)
        output.each(settings.entries(islice(events, most), verbose))
        return
    with settings.client.subscribe(name, agent, prefix=prefix, start=after) as subscription:
        if after not in (None, subscription.position):
            output.note(
                f"{name} has seen all up to commit_ts {subscription.position} and goes on there; "
                f"to begin anew: statehousectl cursor delete {name}"
            )
        for event in islice(subscription, most):
            output.each(settings.entries([event], verbose))
            subscription.ack(event)


@click.group()
def cursor() -> None:
    """List and delete the cursors of readers."""


@command(group=cursor, name="list")
def list_cursors(settings: Settings) -> None:
    """List the cursors of the namespace, with their positions."""
    settings.show_table(
        ("NAME", "THROUGH", "AGENT", "PREFIX"),
        settings.client.list_cursors(),
        lambda cursor: (cursor.name, cursor.position, cursor.agent_id or "(all)", cursor.prefix),
        nothing=f"Namespace {settings.namespace!r} has no cursors.",
    )


@command("name", group=cursor)
@reason_option
def delete(settings: Settings, name: str) -> None:
    """Delete the cursor NAME; a reader of that name starts anew."""
    settings.client.delete_cursor(name, **settings.about)
    settings.show({"name": name, "deleted": True}, f"deleted cursor {name}")
