"""The start page: agents ordered by their last commit, with recent activity."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from starlette.responses import Response

from statehouse import PermissionDeniedError, RecentAgent, RecentAgents
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext

ROWS: Final = 40
HOURS: Final = 12
COLUMNS: Final = 72


@dataclass(frozen=True, slots=True)
class Row:
    """An agent or a group of agents, with (column, count) bars of its recent activity."""

    agent: RecentAgent
    name: str
    """The name of the agent or group. A group with one agent shows that agent."""
    events: int
    bars: list[tuple[int, int]]

    @property
    def is_prefix(self) -> bool:
        """Whether the row stands for several agents."""
        return self.agent.agents > 1


async def show(context: RequestContext) -> Response:
    """Render one page of agents."""
    view = await context.view()
    prefix = context.text("prefix")
    page = await _recent(context, view, prefix)
    rows = await asyncio.gather(*(_row(view, context, agent) for agent in page.agents))
    namespaces = await context.console.client.list_namespaces(stale=True)
    return context.page(
        "agents.html",
        hours=HOURS,
        columns=COLUMNS,
        namespaces=namespaces,
        next=page.next,
        prefix=prefix,
        rows=rows,
    )


async def _recent(context: RequestContext, view: NamespaceView, prefix: str) -> RecentAgents:
    try:
        return await context.console.client.recent_agents(
            prefix,
            delimiter="/",
            before=context.number("before"),
            limit=ROWS,
            namespace=context.namespace,
            stale=True,
        )
    except PermissionDeniedError:
        latest = [RecentAgent(event.agent_id, event) for event in await view.latest(prefix)]
        return RecentAgents(tuple(latest[:ROWS]), None)


async def _row(view: NamespaceView, context: RequestContext, agent: RecentAgent) -> Row:
    if agent.agents > 1:
        return Row(agent, agent.agent_id, 0, [])
    name = agent.last.operations[0].agent_id if agent.agents else agent.agent_id
    since = context.now - timedelta(hours=HOURS)
    activity = await view.activity(name, start_ts=since, end_ts=context.now, columns=COLUMNS)
    bars = [(column, count) for column, count in enumerate(activity.counts) if count]
    return Row(agent, name, activity.events, bars)
