"""The `recent-agents`, `recent-runs` and `activity` commands."""

from typing import Any

import click

from statehouse._values.formatting import format_ts
from statehouse.cli import output
from statehouse.cli.settings import Settings, command, point, start_option
from statehouse.models.activity import RecentAgent, RecentRun

_BAR_WIDTH = 40


_before_option = click.option(
    "--before", type=click.IntRange(1), help="Pagination cursor, printed after the previous page."
)
_limit_option = click.option(
    "--limit", type=click.IntRange(1), default=20, show_default=True, help="Page size."
)


@command()
@click.option("--prefix", default="", help="Only agents with this prefix.")
@click.option(
    "--delimiter",
    default="/",
    show_default=True,
    help="Group agent names up to this delimiter; '' disables grouping.",
)
@_limit_option
@_before_option
def recent_agents(settings: Settings, **options: Any) -> None:
    """List agents, most recently written first."""
    page = settings.client.activity.recent_agents(**options)
    if settings.json:
        output.json_document(page)
        return
    headers = ("AGENT", "LAST", "WHEN", "EVENTS", "BY")
    settings.show_table(headers, page.agents, _agent_row, empty="There are no agents.")
    _show_next_page(page.next)


def _agent_row(agent: RecentAgent) -> tuple[object, ...]:
    last = agent.last
    size = f"{agent.agents} agents" if agent.agents else agent.events
    name = agent.agent_id if agent.is_live else f"{agent.agent_id} (empty)"
    return name, last.commit_ts, format_ts(last.committed_at), size, last.metadata.actor


@command()
@click.option("--agent", "agent_id", default="", help="Only runs that wrote to this agent.")
@click.option("--prefix", default="", help="Only runs with this prefix.")
@_limit_option
@_before_option
def recent_runs(settings: Settings, **options: Any) -> None:
    """List runs, most recently written first."""
    page = settings.client.activity.recent_runs(**options)
    if settings.json:
        output.json_document(page)
        return
    headers = ("RUN", "FIRST", "LAST", "WHEN", "AGENTS")
    settings.show_table(headers, page.runs, _run_row, empty="There are no runs.")
    _show_next_page(page.next)


def _run_row(run: RecentRun) -> tuple[object, ...]:
    timestamp = format_ts(run.last.committed_at)
    return run.run_id, run.first.commit_ts, run.last.commit_ts, timestamp, ", ".join(run.agents)


def _show_next_page(before: int | None) -> None:
    if before is not None:
        output.note(f"Next page: --before {before}")


@command("agent")
@start_option
@click.option("--end-ts", type=point, help="End at this point (inclusive).")
@click.option(
    "--columns",
    type=click.IntRange(1, 1000),
    default=12,
    show_default=True,
    help="Number of time buckets.",
)
def activity(settings: Settings, agent: str, columns: int, **span: Any) -> None:
    """Show a histogram of the events of AGENT over time."""
    histogram = settings.client.activity.histogram(agent, columns=columns, **span)
    if settings.json:
        output.json_document(histogram)
        return
    if histogram.start is None or histogram.end is None:
        output.line(f"Agent {agent!r} has no events in that range.")
        return
    bucket_duration = (histogram.end - histogram.start) / columns
    peak = max(histogram.counts) or 1
    for index, count in enumerate(histogram.counts):
        bar = "█" * -(-count * _BAR_WIDTH // peak)
        output.line(
            f"{format_ts(histogram.start + index * bucket_duration)}  {count:>8}  {bar}".rstrip()
        )
    output.line(f"Total: {sum(histogram.counts)} of {histogram.events} events")
