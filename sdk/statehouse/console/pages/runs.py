"""The page of one run with its agents."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import chain
from typing import Any, Final, NamedTuple

from starlette.responses import Response

from statehouse import (
    NotFoundError,
    PermissionDeniedError,
    ReplayEvent,
)
from statehouse.console.queries import AGENTS_PER_PAGE, NamespaceView, commit_of
from statehouse.console.request_context import RequestContext

EVENTS_MAX: Final = 200
LANES_MAX: Final = 12

_Events = list[ReplayEvent]


@dataclass(frozen=True, slots=True)
class Axis:
    """The time range of a page."""

    start: datetime
    end: datetime

    def percent(self, timestamp: datetime) -> str:
        """Return the position of a timestamp, clamped to the range."""
        length = (self.end - self.start) or timedelta(microseconds=1)
        return f"{100 * min(max((timestamp - self.start) / length, 0.0), 1.0):.2f}%"


class _Log(NamedTuple):
    """One page of a run's commits, oldest first."""

    events: _Events
    with_ends: _Events
    """These events, and also the first and the last of the whole run."""
    has_earlier: bool
    may_lack_agents: bool = False
    """Whether the user has agents that were not searched for the run."""


async def show(context: RequestContext) -> Response:
    """Render one run: a page of its log, and a lane for each agent in that page."""
    run_id, before, view = context.text("run"), context.number("before"), await context.view()
    log = await _log(view, run_id, before)
    if not log.events:
        raise NotFoundError(f"there is no run {run_id!r} in namespace {context.namespace}")
    return context.page(
        "run.html",
        LANES_MAX=LANES_MAX,
        axis=_axis(log.events, context.now),
        before=before,
        lanes=list(_lanes(log.events).items()),
        log=log,
        run_id=run_id,
        whole=_axis(log.with_ends, context.now),
    )


def _axis(events: _Events, now: datetime) -> Axis:
    times = [event.committed_at for event in events if event.committed_at] or [now]
    return Axis(min(times), max(times))


def _lanes(events: list[ReplayEvent]) -> dict[str, list[ReplayEvent]]:
    """Group events by the agents that they changed."""
    lanes: dict[str, list[ReplayEvent]] = {}
    for event in events:
        for agent_id in dict.fromkeys(operation.agent_id for operation in event.operations):
            lanes.setdefault(agent_id, []).append(event)
    return lanes


async def _log(view: NamespaceView, run_id: str, before: int | None) -> _Log:
    """Read a page of the run from the whole namespace, or else from the user's agents."""
    try:
        return await _read_log(view, run_id, before, [""])
    except PermissionDeniedError:
        pass
    recent, run = await asyncio.gather(
        view.recent_agents("", None, AGENTS_PER_PAGE), view.run(run_id)
    )
    # An agent of the run has a commit that is no older than the run.
    began_ts = run.first.commit_ts if run else 0
    agents = {item.agent_id for item in recent.agents if item.last.commit_ts >= began_ts}
    log = await _read_log(view, run_id, before, sorted(agents.union(run.agents if run else ())))
    return log._replace(may_lack_agents=bool(recent.next) and commit_of(recent.next) >= began_ts)


async def _read_log(
    view: NamespaceView, run_id: str, before: int | None, agents: list[str]
) -> _Log:
    async def merged(read: Callable[..., Awaitable[_Events]], **options: Any) -> _Events:
        options |= {"run_id": run_id, "preview_bytes": 0}
        per_agent = await asyncio.gather(*(read(agent_id, **options) for agent_id in agents))
        return sorted(chain.from_iterable(per_agent), key=lambda event: event.commit_ts)

    end_ts = min(before - 1, view.head) if before else view.head
    events = await merged(view.changes, last=EVENTS_MAX + 1, end_ts=end_ts)
    commits = sorted({event.commit_ts for event in events})
    has_earlier = len(commits) > EVENTS_MAX
    ends = list(events)
    if has_earlier:
        events = [event for event in events if event.commit_ts >= commits[-EVENTS_MAX]]
        ends += await merged(view.events, limit=1)
    if before:
        ends += await merged(view.events, last=1)
    return _Log(events, ends, has_earlier)
