"""Serves activity summaries for dashboards: recent agents, recent runs and histograms."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any

from statehouse_proto.v2 import history_pb2

from statehouse_server.core.access import ALL_AGENTS, READ
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import ActiveAgent, ActiveRun, NextPage
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.auth.filtering import redact_author
from statehouse_server.rpc.auth.permissions import Requirement
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.services import point_resolution
from statehouse_server.rpc.services.point_resolution import LabelScope
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.wire import state

_LIMIT_DEFAULT = 50
_LIMIT_MAX = 1000
_COUNT_BATCH_SIZE = 64


class RecentActivity:
    """The activity methods of HistoryService."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads

    async def activity(self, request: history_pb2.ActivityRequest) -> history_pb2.ActivityResponse:
        names = request.namespace, request.agent_id
        async with self._reads.view(request, request.start, request.end) as view:
            response = history_pb2.ActivityResponse(served_at=view.commit_ts)
            boundaries = _columns(view, request, response)
            response.points.extend(boundaries)
            previous_count = -1
            for index, count in enumerate(view.activity.counts(*names, boundaries)):
                if index:
                    response.counts.append(count - previous_count)
                previous_count = response.events = count
                if index % _COUNT_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
            return response

    async def recent_agents(
        self, request: history_pb2.RecentAgentsRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[bytes, None]:
        async with self._reads.view(request) as view:
            # Whoever may read nothing in the namespace is refused, and not told that it is empty.
            readable = caller.granted_agents(READ, request.namespace) or ALL_AGENTS
            caller.require([Requirement(READ, request.namespace, *agents) for agents in readable])

            after_id = request.after_id if request.HasField("after_id") else None

            def build(rows: list[Any]) -> history_pb2.RecentAgentsResponse:
                response = history_pb2.RecentAgentsResponse(served_at=view.commit_ts)
                next_page = NextPage(0)
                for row in rows:
                    if isinstance(row, NextPage):
                        next_page = row
                    else:
                        _fill_agent(response.agents.add(), row)
                response.next = next_page.before
                if after_id is not None:
                    response.next_after_id = next_page.after_name
                return response

            page = _page(request.before, request.limit, view)
            scope = request.namespace, request.prefix, request.delimiter
            rows = view.activity.agents(*scope, *page, readable, after_id)
            async for message in self._reads.stream(rows, _agent_bytes, build):
                yield message

    async def idle_agents(
        self, request: history_pb2.IdleAgentsRequest
    ) -> AsyncGenerator[bytes, None]:
        async with self._reads.view(request) as view:

            def build(rows: list[str]) -> history_pb2.IdleAgentsResponse:
                return history_pb2.IdleAgentsResponse(agent_ids=rows, served_at=view.commit_ts)

            is_idle = partial(
                view.activity.is_idle, request.namespace, since_us=request.since.time_us
            )
            rows = (agent_id if is_idle(agent_id) else None for agent_id in request.agent_ids)
            async for message in self._reads.stream(rows, len, build):
                yield message

    async def recent_runs(
        self, request: history_pb2.RecentRunsRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[bytes, None]:
        async with self._reads.view(request) as view:

            def build(rows: list[Any]) -> history_pb2.RecentRunsResponse:
                response = history_pb2.RecentRunsResponse(served_at=view.commit_ts)
                for row in rows:
                    if isinstance(row, NextPage):
                        response.next = row.before
                    else:
                        _fill_run(response.runs.add(), row, request.namespace, caller)
                return response

            before, limit = _page(request.before, request.limit, view)
            names = request.namespace, request.agent_id, request.prefix
            if request.agent_id or caller.may_read(request.namespace, ""):
                rows = view.activity.runs(*names, before, limit)
            else:
                runs = view.activity.runs(*names, before, _LIMIT_MAX)
                rows = _visible_runs(runs, partial(caller.may_read, request.namespace), limit)
            async for message in self._reads.stream(rows, _run_bytes, build):
                yield message


def _columns(
    view: StateView, request: history_pb2.ActivityRequest, response: history_pb2.ActivityResponse
) -> list[int]:
    """Return the commit_ts boundaries of the columns, and set the response's time range."""
    names = request.namespace, request.agent_id
    scope = LabelScope(*names)
    last = view.commit_ts
    if request.HasField("end"):
        last = point_resolution.range_end(request.end, view, scope)
    first, latest = view.activity.commit_range(*names, last)
    if not latest:
        return []
    if request.HasField("start"):
        first = point_resolution.range_start(request.start, view, scope)
    if not request.HasField("end"):
        last = latest
    begin, end = view.event(min(first, view.commit_ts)), view.event(max(last, 1))
    if begin is None or end is None or first > last + 1:
        return []
    # Explicitly requested times take precedence over the times of the commits.
    start_us = request.start.time_us or begin.committed_at_us
    end_us = max(request.end.time_us or end.committed_at_us, start_us)
    response.start_us, response.end_us = start_us, end_us
    width_us, count = end_us - start_us, request.columns
    inner_boundaries = [
        view.resolve_time(start_us + width_us * column // count) for column in range(1, count)
    ]
    return [
        first - 1,
        *(min(max(boundary, first - 1), last) for boundary in inner_boundaries),
        last,
    ]


def _page(before: int, limit: int, view: StateView) -> tuple[int, int]:
    newest = view.commit_ts + 1
    return min(before or newest, newest), min(limit or _LIMIT_DEFAULT, _LIMIT_MAX)


def _visible_runs(
    runs: Iterator[ActiveRun | NextPage | Pause], may_read: Callable[[str], bool], limit: int
) -> Iterator[ActiveRun | NextPage | Pause]:
    """The first `limit` runs that wrote to an agent that the caller may read."""
    for row in runs:
        if row is None or isinstance(row, NextPage):
            yield row
        elif not any(map(may_read, row.agents)):
            yield None
        else:
            yield row
            limit -= 1
            if not limit:
                yield NextPage(row.last.commit_ts)
                return


def _fill_agent(message: history_pb2.RecentAgent, row: ActiveAgent) -> None:
    message.agent_id = row.agent_id
    state.fill_event(message.last, row.last)
    message.agents, message.is_live, message.events = row.agents, row.is_live, row.events
    message.first_commit_ts, message.parent_id = row.first_commit_ts, row.parent_id


def _fill_run(
    message: history_pb2.RecentRun, row: ActiveRun, namespace: str, caller: Caller
) -> None:
    message.run_id = row.run_id
    for target, event in ((message.first, row.first), (message.last, row.last)):
        state.fill_event(target, event)
        if not any(
            caller.may_read(operation.namespace, operation.agent_id)
            for operation in event.body.operations
        ):
            redact_author(target)
    message.agents.extend([agent for agent in row.agents if caller.may_read(namespace, agent)])


def _agent_bytes(row: Any) -> int:
    return 0 if isinstance(row, NextPage) else state.event_size_bytes(row.last)


def _run_bytes(row: Any) -> int:
    if isinstance(row, NextPage):
        return 0
    return sum(map(len, row.agents)) + 2 * state.event_size_bytes(row.last)
