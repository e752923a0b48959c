"""The `find` command."""

import shlex
from datetime import datetime
from typing import Any

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import format_ts
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command, point
from statehouse.conversations._threads.redaction import for_display
from statehouse.models.attributes import FoundAgent


def _time(text: str) -> datetime:
    """Parse a date, a time or an age (a click type)."""
    time = point(text)
    if not isinstance(time, datetime):
        raise click.BadParameter(f'{text!r} is not a time; examples: 2026-03-01, "1h ago"')
    return time


@command()
@click.argument("conditions", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--prefix", type=TEXT_OR_EMPTY, default="", help="Only agents with this prefix.")
@click.option(
    "--since",
    "updated_from",
    type=_time,
    metavar="TIME",
    help='Only agents whose attributes were last written at or after this time, such as "1h ago".',
)
@click.option(
    "--before", "updated_before", type=_time, metavar="TIME", help="The same, before this time."
)
@click.option("--limit", type=click.IntRange(1), default=20, show_default=True, help="Page size.")
@click.option(
    "--cursor", type=TEXT_OR_EMPTY, help="Pagination cursor, printed after the previous page."
)
def find(settings: Settings, conditions: tuple[str, ...], limit: int, **options: Any) -> None:
    """Find agents by their attributes, newest first.

    An agent must have every NAME=VALUE. Without any, all agents that have attributes are listed.
    """
    where: dict[str, list[str]] = {}
    for condition in conditions:
        name, equals, value = condition.partition("=")
        if not equals:
            raise click.UsageError(f"{condition!r} is not NAME=VALUE; example: user_id=u217")
        where.setdefault(name, []).append(value)
    agents = for_display(settings.client.find_agents(where, limit=limit + 1, **options))
    if not agents:
        settings.require_readable()
    headers = ("AGENT", "UPDATED", "ATTRIBUTES")
    settings.show_table(headers, agents[:limit], _row, empty="No agent matches.")
    if len(agents) > limit:
        output.note(f"Next page: --cursor {shlex.quote(agents[limit - 1].cursor)}")


def _row(agent: FoundAgent) -> tuple[object, ...]:
    pairs = [f"{name}={value}" for name, values in agent.attributes.items() for value in values]
    return agent.agent_id, format_ts(agent.committed_at), " ".join(pairs)
