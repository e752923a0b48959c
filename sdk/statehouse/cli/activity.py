"""The `recent-agents`, `recent-runs` and `activity` commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from statehouse import NotFoundError, PermissionDeniedError, TrimmedError, conversations
from statehouse._values.formatting import format_ts
from statehouse.cli import output
from statehouse.cli.settings import Settings, command, point, start_option
from statehouse.models.activity import RecentAgent, RecentRun
from statehouse.models.state import Model

if TYPE_CHECKING:
    from statehouse import Statehouse

_BAR_WIDTH = 40
_STEPS_MAX = 40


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
@click.option("--prefix", default="", help="Only runs or threads with this prefix.")
@_limit_option
@_before_option
def recent_runs(settings: Settings, **options: Any) -> None:
    """List runs, most recently written first.

    A run is a call of a framework, such as `invoke`, or the commits that share a run_id. Of each
    thread, only the runs in its last 40 steps are listed.
    """
    client = settings.client
    page = client.activity.recent_runs(**options)
    threads, next_thread = _recent_threads(client, **options)
    # Both lists are ordered by their last commit. The page ends where the shorter one does.
    end = max(page.next or 0, next_thread or 0)
    runs = [run for run in page.runs if run.last.commit_ts >= end]
    framework_runs = [
        run for agent_id, last in threads if last >= end for run in _runs_of(client, agent_id)
    ]
    if settings.json:
        document = replace(page, runs=tuple(runs), next=end or None).to_dict()
        output.json_document(
            document | {"framework_runs": [run.to_dict() for run in framework_runs]}
        )
        return
    listed = {run.run_id for run in framework_runs}
    rows = framework_runs + [_row_of(run) for run in runs if run.run_id not in listed]
    rows.sort(key=lambda row: -row.last)
    headers = ("RUN", "FIRST", "LAST", "WHEN", "STATUS", "AGENTS")
    settings.show_table(headers, rows, _run_cells, empty="There are no runs.")
    _show_next_page(end or None)


@dataclass(frozen=True, slots=True)
class _RunRow(Model):
    run_id: str
    first: int
    last: int
    ended_at: datetime | None
    status: str
    agents: tuple[str, ...]


def _row_of(run: RecentRun) -> _RunRow:
    first, last = run.first.commit_ts, run.last.commit_ts
    return _RunRow(run.run_id, first, last, run.last.committed_at, "", run.agents)


def _run_cells(row: _RunRow) -> tuple[object, ...]:
    timestamp = format_ts(row.ended_at) if row.ended_at else ""
    return row.run_id, row.first, row.last, timestamp, row.status, ", ".join(row.agents)


def _recent_threads(
    client: Statehouse, agent_id: str, prefix: str, limit: int, before: int | None
) -> tuple[list[tuple[str, int]], int | None]:
    """Return a page of agents, each with its last commit_ts, and the cursor of the next page."""
    if agent_id:
        events = (
            client.replay(agent_id, last=1, preview_bytes=0) if agent_id.startswith(prefix) else ()
        )
        return [(agent_id, e.commit_ts) for e in events if not before or e.commit_ts < before], None
    page = client.activity.recent_agents(prefix, delimiter="", before=before, limit=limit)
    return [(agent.agent_id, agent.last.commit_ts) for agent in page.agents], page.next


def _runs_of(client: Statehouse, agent_id: str) -> Iterator[_RunRow]:
    """Yield the latest runs of an agent's conversations, except those that it inherited."""
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        paths = conversations.list_paths(client, agent_id)
        forks = client.lineage(agent_id).ancestry[:1] if paths else ()
        for path in [""] if "" in paths else paths:
            for run in conversations.read(client, agent_id, path=path, limit=_STEPS_MAX).runs:
                commits = sorted(step.commit_ts for step in run.steps)
                if all(commits[-1] > fork.commit_ts for fork in forks):
                    timestamp = run.ended_at or run.started_at
                    yield _RunRow(
                        run.id, commits[0], commits[-1], timestamp, run.status, (agent_id,)
                    )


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
