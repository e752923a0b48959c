"""`recent-agents`, `recent-runs` and `activity`: what happened last, and how much."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from statehouse.cli import output
from statehouse.cli.settings import Settings, command, point, start_option
from statehouse.formatting import format_ts

if TYPE_CHECKING:
    from statehouse.models.activity import RecentAgent, RecentRun

_BAR_WIDTH = 40


_before_option = click.option("--before", type=click.IntRange(1), help="The next page: see NEXT.")
_limit_option = click.option("--limit", type=click.IntRange(1), default=20, show_default=True)


@command()
@click.option("--prefix", default="", help="Only agents with this prefix.")
@click.option("--delimiter", default="/", show_default=True, help="Ends folders; '' for none.")
@_limit_option
@_before_option
def recent_agents(settings: Settings, **options: Any) -> None:
    """List agents, and folders of them, by their last commit."""
    page = settings.client.recent_agents(**options)
    if settings.json:
        output.json_document(page)
        return
    headers = ("AGENT", "LAST", "WHEN", "EVENTS", "BY")
    settings.show_table(headers, page.agents, _agent_row, nothing="There are no agents.")
    _tell_next(page.next)


def _agent_row(one: RecentAgent) -> tuple[object, ...]:
    last = one.last
    size = f"{one.agents} agents" if one.agents else one.events
    name = one.agent_id if one.is_live else f"{one.agent_id} (empty)"
    return name, last.commit_ts, format_ts(last.committed_at), size, last.metadata.actor


@command()
@click.option("--agent", "agent_id", default="", help="Only runs that wrote to this agent.")
@click.option("--prefix", default="", help="Only runs with this prefix.")
@_limit_option
@_before_option
def recent_runs(settings: Settings, **options: Any) -> None:
    """List runs by their last commit."""
    page = settings.client.recent_runs(**options)
    if settings.json:
        output.json_document(page)
        return
    headers = ("RUN", "FIRST", "LAST", "WHEN", "AGENTS")
    settings.show_table(headers, page.runs, _run_row, nothing="There are no runs.")
    _tell_next(page.next)


def _run_row(one: RecentRun) -> tuple[object, ...]:
    when = format_ts(one.last.committed_at)
    return one.run_id, one.first.commit_ts, one.last.commit_ts, when, ", ".join(one.agents)


def _tell_next(before: int | None) -> None:
    if before is not None:
        output.note(f"NEXT: --before {before}")


@command("agent")
@start_option
@click.option("--end-ts", type=point, help="Up to this point, itself too.")
@click.option("--columns", type=click.IntRange(1, 1000), default=12, show_default=True)
def activity(settings: Settings, agent: str, columns: int, **span: Any) -> None:
    """Count the events of AGENT in equal stretches of time."""
    found = settings.client.activity(agent, columns=columns, **span)
    if settings.json:
        output.json_document(found)
        return
    if found.start is None or found.end is None:
        output.line(f"Agent {agent!r} has no events there.")
        return
    width = (found.end - found.start) / columns
    most = max(found.counts) or 1
    for place, count in enumerate(found.counts):
        bar = "█" * -(-count * _BAR_WIDTH // most)
        output.line(f"{format_ts(found.start + place * width)}  {count:>8}  {bar}".rstrip())
    output.line(f"Total: {sum(found.counts)} of {found.events} events")
