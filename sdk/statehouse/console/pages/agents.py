"""Lists agents by their last commit, with what each did and how active it was."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from statehouse import PermissionDeniedError, RecentAgent, RecentAgents

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse.console.queries import Source
    from statehouse.console.request_context import Visit

ROWS: Final = 40
HOURS: Final = 12
COLUMNS: Final = 72


@dataclass(frozen=True, slots=True)
class Row:
    """An agent or a folder, and the (column, count) of its activity in the last hours."""

    one: RecentAgent
    name: str
    """Of the agent; that of the only one, if a folder has but one."""
    events: int
    bars: list[tuple[int, int]]

    @property
    def is_folder(self) -> bool:
        """Whether it stands for several agents."""
        return self.one.agents > 1


async def show(visit: Visit) -> Response:
    """The first page."""
    source = await visit.source()
    prefix = visit.text("prefix")
    found = await _recent(visit, source, prefix)
    rows = await asyncio.gather(*(_row(source, visit, one) for one in found.agents))
    namespaces = await visit.console.client.list_namespaces(stale=True)
    return visit.page(
        "agents.html",
        hours=HOURS,
        columns=COLUMNS,
        namespaces=namespaces,
        next=found.next,
        prefix=prefix,
        rows=rows,
    )


async def _recent(visit: Visit, source: Source, prefix: str) -> RecentAgents:
    try:
        return await visit.console.client.recent_agents(
            prefix,
            delimiter="/",
            before=visit.number("before"),
            limit=ROWS,
            namespace=visit.namespace,
            stale=True,
        )
    except PermissionDeniedError:
        latest = [RecentAgent(event.agent_id, event) for event in await source.latest(prefix)]
        return RecentAgents(tuple(latest[:ROWS]), None)


async def _row(source: Source, visit: Visit, one: RecentAgent) -> Row:
    if one.agents > 1:
        return Row(one, one.agent_id, 0, [])
    name = one.last.operations[0].agent_id if one.agents else one.agent_id
    since = visit.now - timedelta(hours=HOURS)
    activity = await source.activity(name, start_ts=since, end_ts=visit.now, columns=COLUMNS)
    bars = [(column, count) for column, count in enumerate(activity.counts) if count]
    return Row(one, name, activity.events, bars)
