"""Lists runs, and shows one across all agents that it wrote to, with its recorded calls."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from statehouse import InvalidRequestError, NotFoundError, PermissionDeniedError

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse import ReplayEvent, StateResult
    from statehouse.console.queries import Source
    from statehouse.console.request_context import Visit

EVENTS: Final = 200
LANES_MAX: Final = 12
LOG_RUNS_MAX: Final = 8
"""So many runs of an agent's log have their calls on its time line."""
RECORDER: Final = "recorder"
"""The actor of the flight recorder's commits."""
LATENCY_MS_MAX: Final = 1e11
"""Three years: what is longer was not measured."""
YEAR_MAX: Final = 9990
"""Python's times end soon after."""


class Facts(dict[str, Any]):
    """What the flight recorder stored; what is not there is None, for fields may come and go."""

    def __missing__(self, name: str) -> None:
        return None


@dataclass(frozen=True, slots=True)
class Axis:
    """The time that a page shows."""

    start: datetime
    end: datetime

    def percent(self, moment: datetime) -> str:
        """Where a moment stands; what lies outside stands at the edge."""
        length = (self.end - self.start) or timedelta(microseconds=1)
        return f"{100 * min(max((moment - self.start) / length, 0.0), 1.0):.2f}%"


@dataclass(frozen=True, slots=True)
class Call:
    """A call of a model or a tool, as the flight recorder keeps it."""

    agent_id: str
    key: str
    facts: Facts
    asked_at: datetime
    latency_ms: float
    commit_ts: int
    """Of its last change: that of the answer, if there is one."""

    @property
    def took(self) -> str:
        """How long it took: ``230 ms``, ``1.4 s``."""
        is_short = self.latency_ms < 1000
        return f"{self.latency_ms:.0f} ms" if is_short else f"{self.latency_ms / 1000:.1f} s"

    @property
    def answered_at(self) -> datetime:
        """When the whole answer was there."""
        return self.asked_at + timedelta(milliseconds=self.latency_ms)


async def show_all(visit: Visit) -> Response:
    """The runs, the latest first."""
    source = await visit.source()
    found = await source.recent_runs(visit.text("prefix"), visit.number("before"))
    return visit.page("runs.html", next=found.next, prefix=visit.text("prefix"), runs=found.runs)


async def show(visit: Visit) -> Response:
    """One run: a lane for each agent, the calls, and the log."""
    run_id, source = visit.text("run"), await visit.source()
    events = await _events(source, run_id)
    if not events:
        raise NotFoundError(f"there is no run {run_id!r} in namespace {visit.namespace}")
    lanes: dict[str, list[ReplayEvent]] = {}
    for event in events:
        for agent_id in dict.fromkeys(one.agent_id for one in event.operations):
            lanes.setdefault(agent_id, []).append(event)
    recorded = await asyncio.gather(
        *(_recorded(source, one, run_id) for one in list(lanes)[:LANES_MAX])
    )
    calls = [call for _, found in recorded for call in found]
    times = [event.committed_at for event in events if event.committed_at]
    times += [moment for call in calls for moment in (call.asked_at, call.answered_at)]
    return visit.page(
        "run.html",
        axis=Axis(min(times), max(times)),
        calls=calls,
        events=events[::-1],
        is_cut=len(events) == EVENTS,
        lanes=list(lanes.items())[:LANES_MAX],
        run_id=run_id,
        runs=[run for run, _ in recorded if run],
    )


def _run_key(run_id: str) -> str:
    """Where the flight recorder keeps a run, in the agent that made it."""
    return f"runs/{quote(run_id, safe=':@+,= ')}"


async def _events(source: Source, run_id: str) -> list[ReplayEvent]:
    """The last commits of the run; of those agents only that the user may read."""
    about: dict[str, Any] = {"run_id": run_id, "last": EVENTS, "preview_bytes": 0}
    try:
        return await source.events("", **about)
    except PermissionDeniedError:
        agents = {event.agent_id for event in await source.latest()}
        recent = await source.recent_runs(run_id)
        agents.update(*(run.agents for run in recent.runs if run.run_id == run_id))
    found = await asyncio.gather(*(source.events(agent_id, **about) for agent_id in agents))
    return sorted((event for events in found for event in events), key=lambda one: one.commit_ts)


async def recorded_run(source: Source, agent_id: str, run_id: str, at: int) -> Facts:
    """What the flight recorder had added up for the run by then; empty: it was off."""
    found = None
    with suppress(InvalidRequestError):  # too long for a key, so the recorder has no such run
        found = await source.get(agent_id, _run_key(run_id), at)
    return Facts(found if isinstance(found, dict) else {})


async def calls_of_log(source: Source, agent_id: str, log: list[ReplayEvent]) -> list[Call]:
    """The calls of the runs that the flight recorder wrote to an agent's log."""
    notes = [event.metadata for event in log if event.metadata.actor == RECORDER]
    run_ids = list(dict.fromkeys(one.run_id for one in notes if one.run_id))[:LOG_RUNS_MAX]
    found = await asyncio.gather(*(_calls(source, agent_id, run_id) for run_id in run_ids))
    return [call for calls in found for call in calls]


def calls_of_event(agent_id: str, event: ReplayEvent) -> list[Call]:
    """The calls that a commit put on record, as they were then."""
    folder = f"{_run_key(event.metadata.run_id)}/calls/"
    found = [
        _call(agent_id, one.key, one.value, event.commit_ts)
        for one in event.operations
        if one.mark is None and not one.deleted and one.key.startswith(folder)
    ]
    return [call for call in found if call]


async def _calls(source: Source, agent_id: str, run_id: str) -> list[Call]:
    folder = f"{_run_key(run_id)}/calls/"
    found: list[StateResult] = []
    with suppress(InvalidRequestError):  # as above
        found = await source.keys(agent_id, source.head, prefix=folder)
    calls = (_call(agent_id, record.key, record.value, record.commit_ts) for record in found)
    return [call for call in calls if call]


async def _recorded(source: Source, agent_id: str, run_id: str) -> tuple[Facts, list[Call]]:
    """The totals and the calls that the flight recorder kept in this agent, if it did."""
    return await asyncio.gather(
        recorded_run(source, agent_id, run_id, source.head), _calls(source, agent_id, run_id)
    )


def _call(agent_id: str, key: str, facts: Any, commit_ts: int) -> Call | None:
    """None for what the recorder did not write."""
    if not isinstance(facts, dict):
        return None
    try:
        asked_at = datetime.fromisoformat(facts.get("asked_at", ""))
    except (TypeError, ValueError):
        return None
    if asked_at.tzinfo is None or asked_at.year > YEAR_MAX:
        return None
    match facts.get("latency_ms"):
        case int() | float() as latency_ms if 0 <= latency_ms < LATENCY_MS_MAX:
            return Call(agent_id, key, Facts(facts), asked_at, latency_ms, commit_ts)
    return Call(agent_id, key, Facts(facts), asked_at, 0.0, commit_ts)
