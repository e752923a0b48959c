"""The agent page: its timeline, and either its conversation or its log and the selected commit."""

import asyncio
from datetime import timedelta
from typing import Any, Final

from starlette.responses import Response

from statehouse import Label, Lineage, ReplayEvent
from statehouse.console.pages import conversation
from statehouse.console.pages.runs import Call, calls_of_event, calls_of_log, recorded_run
from statehouse.console.queries import NamespaceView
from statehouse.console.request_context import RequestContext
from statehouse.console.timeline import Timeline
from statehouse.conversations import overview

IDLE_GAP_MIN: Final = timedelta(minutes=5)
"""The shortest idle period that the log shows."""


async def show(context: RequestContext) -> Response:
    """Render the whole page."""
    agent_id, at = context.text("id"), context.number("at")
    start, end = context.number("from"), context.number("to")
    view = await context.view()
    paths = await view.list_conversations(agent_id)
    is_raw = not paths or bool(context.text("raw"))
    variables, timeline, lineage, labels = await asyncio.gather(
        _commits(context, view) if is_raw else conversation.variables(context, view, paths),
        view.timeline(agent_id, start, end),
        view.lineage(agent_id),
        view.labels(agent_id),
    )
    path = context.text("path") if is_raw else variables["transcript"].conversation.path
    thread_labels = await overview.labels_of(view.client, agent_id, path, view.head)
    first, last = start or 0, end or view.head
    calls = variables.pop("calls", [])
    return context.page(
        "agent.html",
        calls=_by_column(timeline, [call for call in calls if first <= call.commit_ts <= last]),
        follows=at is None,
        has_conversation=bool(paths),
        is_raw=is_raw,
        lineage=lineage,
        markers=[marker for marker in _markers(labels, lineage) if first <= marker[2] <= last],
        thread_labels=thread_labels,
        timeline=timeline,
        zoomed_from=start or 0,
        zoomed_to=end or 0,
        **variables,
    )


async def show_selection(context: RequestContext) -> Response:
    """Render only the selected step or commit, for the script to swap in."""
    view = await context.view()
    if not context.text("raw") and (paths := await view.list_conversations(context.text("id"))):
        return context.page("step.html", **await conversation.variables(context, view, paths))
    return context.page("selection.html", **await _selection(context, view))


async def _commits(context: RequestContext, view: NamespaceView) -> dict[str, Any]:
    """Return the template variables of the raw view: the log and the selected commit."""
    agent_id = context.text("id")
    selection, log = await asyncio.gather(
        _selection(context, view), view.log(agent_id, view.point(context.number("at")) or view.head)
    )
    calls = await calls_of_log(view, agent_id, log)
    return {**selection, "calls": calls, "log": list(zip(log, _idle_gaps_s(log), strict=True))}


async def _selection(context: RequestContext, view: NamespaceView) -> dict[str, Any]:
    agent_id, open_groups = context.text("id"), context.texts("open")
    at = view.point(context.number("at"))
    selection, key_groups = await asyncio.gather(
        view.selection(agent_id, at), view.key_groups(agent_id, at, context.text("after"))
    )
    event = selection.event if selection else None
    run_id = event.metadata.run_id if event else ""
    run = await recorded_run(view, agent_id, run_id, at) if run_id else None
    return {
        "agent_id": agent_id,
        "event_calls": calls_of_event(agent_id, event) if event else [],
        "key_groups": key_groups,
        "inputs": await view.inputs(event) if event else [],
        "selection": selection,
        "opened": open_groups,
        "run": run,
    }


def _by_column(timeline: Timeline, calls: list[Call]) -> dict[int, list[Call]]:
    """Group recorded calls by the timeline column of their commit, from left to right."""
    columns: dict[int, list[Call]] = {}
    for call in sorted(calls, key=lambda call: call.commit_ts):
        columns.setdefault(timeline.column(call.commit_ts), []).append(call)
    return columns


def _markers(labels: list[Label], lineage: Lineage) -> list[tuple[str, str, int]]:
    """Return the (kind, name, commit_ts) of the labels and forks to mark on the timeline."""
    label_markers = [("label", label.name, label.commit_ts) for label in labels]
    forks = [("fork", fork.agent_id, fork.commit_ts) for fork in lineage.forks]
    return sorted(label_markers[-12:] + forks[-12:], key=lambda marker: marker[2])


def _idle_gaps_s(events: list[ReplayEvent]) -> list[float]:
    """Return the idle seconds after each event (newest first), or 0 for a short gap."""
    later = [None, *(event.committed_at for event in events)]
    gaps = [
        next_time - event.committed_at if next_time and event.committed_at else timedelta()
        for next_time, event in zip(later, events, strict=False)
    ]
    return [gap.total_seconds() if gap >= IDLE_GAP_MIN else 0.0 for gap in gaps]
