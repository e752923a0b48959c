"""Shows an agent's life: its time line, its log, and one moment with the state it had then."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from statehouse import PointOutOfRangeError
from statehouse.console.pages.runs import calls_of_event, calls_of_log, recorded_run

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse import Label, Lineage, ReplayEvent
    from statehouse.console.queries import Source
    from statehouse.console.request_context import Visit

PAUSE: Final = timedelta(minutes=5)
"""The shortest silence that the log tells of."""


async def show(visit: Visit) -> Response:
    """The whole page."""
    agent_id, at = visit.text("id"), visit.number("at")
    start, end = visit.number("from"), visit.number("to")
    source = await visit.source()
    facts, log, timeline, lineage, labels = await asyncio.gather(
        _moment(visit, source, at),
        source.log(agent_id, min(at or source.head, source.head)),
        source.timeline(agent_id, start, end),
        source.lineage(agent_id),
        source.labels(agent_id),
    )
    first, last = start or 0, end or source.head
    calls = await calls_of_log(source, agent_id, log)
    return visit.page(
        "agent.html",
        calls=timeline.columns_of([one for one in calls if first <= one.commit_ts <= last]),
        follows=at is None,
        lineage=lineage,
        marks=[one for one in _marks(labels, lineage) if first <= one[2] <= last],
        log=list(zip(log, _pauses(log), strict=True)),
        timeline=timeline,
        zoomed_from=start or 0,
        zoomed_to=end or 0,
        **facts,
    )


async def show_moment(visit: Visit) -> Response:
    """Only the moment, for the script to put in place of another."""
    source = await visit.source()
    return visit.page("moment.html", **await _moment(visit, source, visit.number("at")))


async def _moment(visit: Visit, source: Source, at: int | None) -> dict[str, Any]:
    agent_id, opened = visit.text("id"), visit.texts("open")
    if at is not None and at > source.head:
        raise PointOutOfRangeError(f"commit {at} is still to come; the last one is {source.head}")
    at = source.head if at is None else at
    moment, folders = await asyncio.gather(
        source.moment(agent_id, at), source.folders(agent_id, at, visit.text("after"))
    )
    event = moment.event if moment else None
    run_id = event.metadata.run_id if event else ""
    run = await recorded_run(source, agent_id, run_id, at) if run_id else None
    return {
        "agent_id": agent_id,
        "answers": calls_of_event(agent_id, event) if event else [],
        "folders": folders,
        "inputs": await source.inputs(event) if event else [],
        "moment": moment,
        "opened": opened,
        "run": run,
    }


def _marks(labels: list[Label], lineage: Lineage) -> list[tuple[str, str, int]]:
    """What the time line shows beside commits: kind, name and commit of each."""
    named = [("label", one.name, one.commit_ts) for one in labels]
    forks = [("fork", one.agent_id, one.commit_ts) for one in lineage.forks]
    return sorted(named[-12:] + forks[-12:], key=lambda mark: mark[2])


def _pauses(events: list[ReplayEvent]) -> list[float]:
    """For each event, newest first, the seconds of silence before the later one; 0: no pause."""
    later = [None, *(event.committed_at for event in events)]
    gaps = [
        one - event.committed_at if one and event.committed_at else timedelta()
        for one, event in zip(later, events, strict=False)
    ]
    return [gap.total_seconds() if gap >= PAUSE else 0.0 for gap in gaps]
