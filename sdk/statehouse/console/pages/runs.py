"""The page of one run with its agents and recorded calls."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from urllib.parse import quote

from starlette.responses import Response

from statehouse import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    ReplayEvent,
    StateResult,
)
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.conversations.content import as_time

EVENTS_MAX: Final = 200
LANES_MAX: Final = 12
LOG_RUNS_MAX: Final = 8
"""Maximum number of runs whose calls are drawn on an agent's timeline."""
RECORDER_ACTOR: Final = "recorder"
"""The actor of the flight recorder's commits."""
LATENCY_MS_MAX: Final = 1e11
"""About three years. A larger latency cannot be a real measurement."""
YEAR_MAX: Final = 9990
"""Leaves a margin before `datetime` overflows."""


class CallInfo(dict[str, Any]):
    """Fields stored by the flight recorder. Missing ones are None, as versions may differ."""

    def __missing__(self, name: str) -> None:
        return None


@dataclass(frozen=True, slots=True)
class Axis:
    """The time range of a page."""

    start: datetime
    end: datetime

    def percent(self, timestamp: datetime) -> str:
        """Return the position of a timestamp, clamped to the range."""
        length = (self.end - self.start) or timedelta(microseconds=1)
        return f"{100 * min(max((timestamp - self.start) / length, 0.0), 1.0):.2f}%"


@dataclass(frozen=True, slots=True)
class Call:
    """A model or tool call recorded by the flight recorder."""

    agent_id: str
    key: str
    info: CallInfo
    started_at: datetime
    latency_ms: float
    commit_ts: int
    """The commit of its last update, which is the response if there is one."""

    @property
    def number(self) -> str:
        """Its position in the run."""
        return self.key.rpartition("/")[2].lstrip("0")

    @property
    def duration(self) -> str:
        """The formatted latency, such as `230 ms` or `1.4 s`."""
        is_short = self.latency_ms < 1000
        return f"{self.latency_ms:.0f} ms" if is_short else f"{self.latency_ms / 1000:.1f} s"

    @property
    def finished_at(self) -> datetime:
        """When the response was complete."""
        return self.started_at + timedelta(milliseconds=self.latency_ms)


async def show(context: RequestContext) -> Response:
    """Render one run: a lane for each agent, the calls, and the log.

    A fork of a run has the same run id. If `id` names a fork, only that fork is shown.
    """
    run_id, view = context.text("run"), await context.view()
    events = await _events(view, run_id)
    if not events:
        raise NotFoundError(f"there is no run {run_id!r} in namespace {context.namespace}")
    runs = await _recorded_runs(view, run_id, [context.text("id"), *_lanes(events)])
    forks = [agent_id for agent_id, run in runs.items() if isinstance(run["forked_from"], dict)]
    originals = [agent_id for agent_id in runs if agent_id not in forks]
    agents = [context.text("id")] if context.text("id") in forks else originals or forks[:1]
    is_fork = not set(agents).isdisjoint(forks)
    if forks:
        events_outside_forks = [event for event in events if set(_lanes([event])).isdisjoint(forks)]
        original_events = [] if is_fork else events_outside_forks
        events = original_events or await view.events(
            agents[0], run_id=run_id, last=EVENTS_MAX, preview_bytes=0
        )
    per_agent = await asyncio.gather(*(_calls(view, agent_id, run_id) for agent_id in agents))
    calls = [call for agent_calls in per_agent for call in agent_calls]
    return context.page(
        "run.html",
        axis=_axis([runs[agent_id] for agent_id in agents], events, calls, context.now),
        calls=calls,
        events=events[::-1],
        forks=[agent_id for agent_id in forks if agent_id not in agents],
        is_truncated=len(events) == EVENTS_MAX,
        lanes=list(_lanes(events).items())[:LANES_MAX],
        origin=runs[agents[0]]["forked_from"] if is_fork else None,
        run_id=run_id,
        runs=[runs[agent_id] for agent_id in agents],
    )


def _lanes(events: list[ReplayEvent]) -> dict[str, list[ReplayEvent]]:
    """Group events by the agents that they changed."""
    lanes: dict[str, list[ReplayEvent]] = {}
    for event in events:
        for agent_id in dict.fromkeys(operation.agent_id for operation in event.operations):
            lanes.setdefault(agent_id, []).append(event)
    return lanes


async def _recorded_runs(
    view: NamespaceView, run_id: str, agent_ids: list[str]
) -> dict[str, CallInfo]:
    """Return the run's totals in each agent that recorded it, including the origins of forks."""
    runs: dict[str, CallInfo] = {}
    pending = list(dict.fromkeys(filter(None, agent_ids)))[:LANES_MAX]
    while pending and len(runs) < 2 * LANES_MAX:
        agent_id = pending.pop(0)
        with suppress(PermissionDeniedError):
            if agent_id not in runs and (
                run := await recorded_run(view, agent_id, run_id, view.head)
            ):
                runs[agent_id] = run
                # A long fork may have pushed all of its origin's commits out of the page.
                match run["forked_from"]:
                    case {"agent_id": str() as origin}:
                        pending.append(origin)
    return runs


def _axis(
    runs: list[CallInfo], events: list[ReplayEvent], calls: list[Call], now: datetime
) -> Axis:
    """Return the time axis, from the runs' recorded start and end times if they have them.

    The times of calls and commits can lie outside a run: a fork copies earlier calls from its
    origin, and a run's costs may be recalculated after it has ended.
    """
    times = [event.committed_at for event in events if event.committed_at]
    times += [timestamp for call in calls for timestamp in (call.started_at, call.finished_at)]
    starts = [as_time(run["began_at"]) for run in runs]
    ends = [as_time(run["ended_at"]) for run in runs]
    start = min(filter(None, starts), default=min(times, default=now))
    end = max(filter(None, ends)) if ends and all(ends) else max(times, default=now)
    return Axis(start, max(start, end))


def _run_key(run_id: str) -> str:
    """Return the key under which the flight recorder stores a run."""
    return f"runs/{quote(run_id, safe=':@+,= ')}"


async def _events(view: NamespaceView, run_id: str) -> list[ReplayEvent]:
    """Return the run's last commits in the agents that the user may read."""
    options: dict[str, Any] = {"run_id": run_id, "last": EVENTS_MAX, "preview_bytes": 0}
    try:
        return await view.events("", **options)
    except PermissionDeniedError:
        agents = {event.agent_id for event in await view.latest()}
        recent = await view.recent_runs(run_id)
        agents.update(*(run.agents for run in recent.runs if run.run_id == run_id))
    per_agent = await asyncio.gather(*(view.events(agent_id, **options) for agent_id in agents))
    return sorted(
        (event for events in per_agent for event in events), key=lambda event: event.commit_ts
    )


async def recorded_run(view: NamespaceView, agent_id: str, run_id: str, at: int) -> CallInfo:
    """Return the run's recorded totals at a commit; empty if it was not recorded."""
    totals = None
    with suppress(InvalidRequestError):  # The ID is too long for a key, so it was not recorded.
        totals = await view.get(agent_id, _run_key(run_id), at)
    return CallInfo(totals if isinstance(totals, dict) else {})


async def calls_of_log(view: NamespaceView, agent_id: str, log: list[ReplayEvent]) -> list[Call]:
    """Return the calls of the recorded runs that appear in an agent's log."""
    recorded = [event.metadata for event in log if event.metadata.actor == RECORDER_ACTOR]
    run_ids = list(dict.fromkeys(metadata.run_id for metadata in recorded if metadata.run_id))[
        :LOG_RUNS_MAX
    ]
    per_run = await asyncio.gather(*(_calls(view, agent_id, run_id) for run_id in run_ids))
    return [call for calls in per_run for call in calls]


def calls_of_event(agent_id: str, event: ReplayEvent) -> list[Call]:
    """Return the calls that a commit recorded, as of that commit."""
    prefix = f"{_run_key(event.metadata.run_id)}/calls/"
    calls = [
        parse_call(agent_id, operation.key, operation.value, event.commit_ts)
        for operation in event.operations
        if operation.system_change is None
        and not operation.deleted
        and operation.key.startswith(prefix)
    ]
    return [call for call in calls if call]


async def _calls(view: NamespaceView, agent_id: str, run_id: str) -> list[Call]:
    prefix = f"{_run_key(run_id)}/calls/"
    records: list[StateResult] = []
    with suppress(InvalidRequestError):  # The ID is too long for a key.
        records = await view.keys(agent_id, view.head, prefix=prefix)
    calls = (parse_call(agent_id, record.key, record.value, record.commit_ts) for record in records)
    return [call for call in calls if call]


def parse_call(agent_id: str, key: str, info: Any, commit_ts: int) -> Call | None:
    """Parse a recorded call. Return None if the value is not one."""
    if not isinstance(info, dict):
        return None
    try:
        started_at = datetime.fromisoformat(info.get("asked_at", ""))
    except (TypeError, ValueError):
        return None
    if started_at.tzinfo is None or started_at.year > YEAR_MAX:
        return None
    match info.get("latency_ms"):
        case int() | float() as latency_ms if 0 <= latency_ms < LATENCY_MS_MAX:
            return Call(agent_id, key, CallInfo(info), started_at, latency_ms, commit_ts)
    return Call(agent_id, key, CallInfo(info), started_at, 0.0, commit_ts)
