# Generated from aio/activity.py by scripts/tools/generate_sync.py; do not edit.
"""Which agents and runs have committed, and when."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Unpack

from statehouse_proto.v2 import history_pb2, state_pb2

from statehouse._client.blocking.group import Group
from statehouse._client.calls import history, reads
from statehouse._client.wire import attributes, requests
from statehouse.models.activity import Activity, RecentAgents, RecentRuns
from statehouse.models.attributes import DeletedThread
from statehouse.models.history import (
    ReadOptions,
)
from statehouse.models.state import At, us_of_datetime


class ActivityLog(Group):
    """Which agents and runs have committed, and when, available as `Statehouse.activity`."""

    def recent_agents(
        self,
        prefix: str = "",
        *,
        delimiter: str = "",
        before: int | str | None = None,
        limit: int = 50,
        **options: Unpack[ReadOptions],
    ) -> RecentAgents:
        """List the agents that the user may read by their last commit, most recent first.

        Args:
            prefix: Only agent ids with this prefix.
            delimiter: Group agents whose id contains this text, such as "/", after the prefix into
                one entry, as a directory listing does.
            before: Only agents whose last commit is before this commit_ts, or `next` of the
                previous page.
            limit: The most entries to return, up to 1,000.
            **options: `stale`; see `ReadOptions`.

        Returns:
            One page of agents.

        Raises:
            PermissionDeniedError: The user may read nothing in the namespace.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {"prefix": prefix, "delimiter": delimiter, "limit": limit}
        fields |= history.position_fields(before)
        request = self._scope.request(history_pb2.RecentAgentsRequest, options, **fields)
        return self._session.run(history.recent_agents, request)

    def idle_agents(
        self, agent_ids: Iterable[str], since: datetime, **options: Unpack[ReadOptions]
    ) -> list[str]:
        """Select the agents that have no commit since a time, are no forks and were never forked.

        Args:
            agent_ids: The agents to examine, 1 to 1,024 of them.
            since: A timezone-aware time.
            **options: `stale`; see `ReadOptions`.

        Returns:
            Those that exist and are idle, in the given order.

        Raises:
            PermissionDeniedError: The user may not read the whole namespace.
        """
        fields = {"agent_ids": agent_ids, "since": requests.point(since, "since")}
        request = self._scope.request(history_pb2.IdleAgentsRequest, options, **fields)
        return self._session.run(reads.items, request, "agent_ids")

    def deleted_threads(
        self, before: datetime, *, names: Iterable[str] = (), **options: Unpack[ReadOptions]
    ) -> list[DeletedThread]:
        """List the threads that were deleted before a time, and are neither erased nor trimmed.

        Args:
            before: A timezone-aware time.
            names: The attributes whose past values to return.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The last such deletion of each agent that the user may read, in order of their ids.

        Raises:
            InvalidRequestError: An argument is invalid or too large.
        """
        requests.point(before, "before")
        request = self._scope.request(
            state_pb2.ListAttributeHistoryRequest,
            options,
            names=attributes.names(names, "names"),
            deleted_before_us=max(us_of_datetime(before), 1),
        )
        return self._session.run(reads.deleted_threads, request)

    def recent_runs(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        before: int | None = None,
        limit: int = 50,
        **options: Unpack[ReadOptions],
    ) -> RecentRuns:
        """List runs by their last commit, most recent first.

        Args:
            agent_id: Only runs that wrote to this agent; "" means the whole namespace.
            prefix: Only run ids with this prefix.
            before: Only runs whose last commit is before this commit_ts: `next` of the previous
                page.
            limit: The approximate page size.
            **options: `stale`; see `ReadOptions`.

        Returns:
            One page of runs.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {"prefix": prefix, "before": before, "limit": limit}
        request = self._scope.request(history_pb2.RecentRunsRequest, options, **fields)
        request.agent_id = requests.checked_name(agent_id, "agent_id", empty=True)
        return self._session.run(history.recent_runs, request)

    def histogram(
        self,
        agent_id: str,
        start_ts: At | None = None,
        end_ts: At | None = None,
        *,
        columns: int = 60,
        **options: Unpack[ReadOptions],
    ) -> Activity:
        """Count an agent's events in time buckets of equal length.

        Args:
            agent_id: The agent.
            start_ts: The first point to include. Defaults to the agent's first event.
            end_ts: The last point to include. Defaults to the agent's last event.
            columns: The number of buckets, at most 1,000.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The histogram.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        span = requests.span(*self._scope.span(start_ts, end_ts), None)
        fields = {"agent_id": agent_id, "columns": columns, **span}
        request = self._scope.request(history_pb2.ActivityRequest, options, **fields)
        return self._session.run(reads.model, request, Activity)
