"""The page of one run with its agents."""

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from starlette.responses import Response

from statehouse import (
    NotFoundError,
    PermissionDeniedError,
    ReplayEvent,
)
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext

EVENTS_MAX: Final = 200
LANES_MAX: Final = 12


@dataclass(frozen=True, slots=True)
class Axis:
    """The time range of a page."""

    start: datetime
    end: datetime

    def percent(self, timestamp: datetime) -> str:
        """Return the position of a timestamp, clamped to the range."""
        length = (self.end - self.start) or timedelta(microseconds=1)
        return f"{100 * min(max((timestamp - self.start) / length, 0.0), 1.0):.2f}%"


async def show(context: RequestContext) -> Response:
    """Render one run: a lane for each agent, and the log."""
    run_id, view = context.text("run"), await context.view()
    events = await _events(view, run_id)
    if not events:
        raise NotFoundError(f"there is no run {run_id!r} in namespace {context.namespace}")
    times = [event.committed_at for event in events if event.committed_at] or [context.now]
    return context.page(
        "run.html",
        axis=Axis(min(times), max(times)),
        events=events[::-1],
        is_truncated=len(events) == EVENTS_MAX,
        lanes=list(_lanes(events).items())[:LANES_MAX],
        run_id=run_id,
    )


def _lanes(events: list[ReplayEvent]) -> dict[str, list[ReplayEvent]]:
    """Group events by the agents that they changed."""
    lanes: dict[str, list[ReplayEvent]] = {}
    for event in events:
        for agent_id in dict.fromkeys(operation.agent_id for operation in event.operations):
            lanes.setdefault(agent_id, []).append(event)
    return lanes


async def _events(view: NamespaceView, run_id: str) -> list[ReplayEvent]:
    """Return the run's last commits in the agents that the user may read."""
    options: dict[str, Any] = {"run_id": run_id, "last": EVENTS_MAX, "preview_bytes": 0}
    try:
        return await view.changes("", **options)
    except PermissionDeniedError:
        agents = {event.agent_id for event in await view.latest()}
        recent = await view.recent_runs(run_id)
        agents.update(*(run.agents for run in recent.runs if run.run_id == run_id))
    per_agent = await asyncio.gather(*(view.changes(agent_id, **options) for agent_id in agents))
    return sorted(
        (event for events in per_agent for event in events), key=lambda event: event.commit_ts
    )
