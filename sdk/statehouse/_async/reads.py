"""Reads keys at one commit_ts, and events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse._async.retention import AsyncRetention
from statehouse._calls import history, reads, replay
from statehouse._wire import commits, requests
from statehouse.errors import InvalidRequestError
from statehouse.models.activity import Activity, RecentAgents, RecentRuns
from statehouse.models.events import format_event_pretty, format_event_verbose
from statehouse.models.state import Snapshot, StateResult

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable
    from datetime import datetime

    from statehouse.models.events import ReplayEvent
    from statehouse.models.history import Head
    from statehouse.models.state import At, Get, Scan


class AsyncReads(AsyncRetention):
    """The reads of `AsyncStatehouse`."""

    # -- reads ----------------------------------------------------------------------------------

    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        at: At | None = None,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Any:
        """The value of the key now; `default` if it holds none. `get_state` tells more."""
        result = await self.get_state(
            agent_id, key, namespace, at=at, stale=stale, verified=verified
        )
        return result.value if result.exists else default

    async def get_state(
        self,
        agent_id: str,
        key: str,
        namespace: str | None = None,
        *,
        at: At | None = None,
        version: int | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> StateResult:
        """The key now, or `at` a commit_ts, moment or label, or one version of it.

        stale: from any node, which may lag behind. preview_bytes: a longer value comes as a
        `Preview`: its beginning and its size. verified: raises HistoryRewrittenError unless the
        node proves the agent's record; with a `Head`, also that history holds that commit. A
        missing key is no error: exists is False. Raises PointOutOfRangeError if `at` is not reached
        yet.
        """
        if at is None and version is None and not (stale or verified) and preview_bytes is None:
            inside = self.namespace if namespace is None else namespace
            place = commits.place(inside, agent_id, key)
            return await self._session.run(reads.get_place, place, key, None)
        fields: dict[str, Any] = {"agent_id": agent_id, "key": key, "at": at, "version": version}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.GetRequest, namespace, stale=stale, **fields)
        if version == 0:
            return StateResult(None, 0, 0, False, key)
        return await self._session.run(
            reads.get_place, request.SerializeToString(), key, None, stale, bool(verified)
        )

    async def get_state_at_version(
        self, agent_id: str, key: str, version: int, namespace: str | None = None
    ) -> StateResult:
        """One version of the key; exists False if there is none, or if it is a tombstone."""
        return await self.get_state(agent_id, key, namespace, version=version)

    async def read_state_at(
        self, agent_id: str, key: str, at: At, *, namespace: str | None = None
    ) -> StateResult:
        """The key as it was at `at`: a commit_ts, an aware datetime, or a label of the agent."""
        return await self.get_state(agent_id, key, namespace, at=at)

    async def get_many(
        self,
        agent_id: str,
        keys: Iterable[str],
        *,
        namespace: str | None = None,
        at: At | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> dict[str, StateResult]:
        """Several keys of an agent at one commit_ts, in the given order; missing ones included."""
        fields: dict[str, Any] = {"agent_id": agent_id, "keys": keys, "at": at}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.GetManyRequest, namespace, stale=stale, **fields)
        results = await self._session.run(reads.get_many, request) if request.keys else []
        return dict(zip(request.keys, results, strict=True))

    async def list_keys(
        self,
        agent_id: str,
        *,
        namespace: str | None = None,
        prefix: str = "",
        at: At | None = None,
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        verified: bool | Head = False,
    ) -> list[str]:
        """The live keys of an agent at one commit_ts, in bytewise order.

        limit: how many at most. reverse: the last first. after: only those behind this key in that
        order, for the next page.
        """
        page = requests.page(prefix, limit, after, reverse)
        fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "at": at}
        fields |= {"page": page, "verified": verified}
        request = self._request(state.ListKeysRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.items, request, "keys")

    async def scan_prefix(
        self,
        agent_id: str,
        prefix: str,
        namespace: str | None = None,
        *,
        at: At | None = None,
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> list[StateResult]:
        """The live keys with that prefix ("": all) and their values at one commit_ts, in order.

        limit, reverse, after: as for `list_keys`. For the next page of the same moment give
        `at=` the `served_at` of a result, too. preview_bytes, verified: as for `get_state`.
        """
        page = requests.page(prefix, limit, after, reverse)
        fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.ScanRequest, namespace, stale=stale, **fields)
        return (await self._session.run(reads.scan, request))[0]

    async def read(
        self,
        *queries: Get | Scan,
        at: int | datetime | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> list[Any]:
        """Several reads, of several agents, in one call.

        All are at one commit_ts, but for those that name a moment of their own. Returns for each
        `Get` its StateResult, and for each `Scan` a list of them.
        """
        messages = [requests.query(self._namespace(one.namespace), one) for one in queries]
        options = {"at": at, "preview_bytes": preview_bytes, "verified": verified}
        request = requests.build(state.ReadManyRequest, queries=messages, stale=stale, **options)
        return (await self._session.run(reads.read_many, request))[0] if queries else []

    async def snapshot(
        self,
        agent_id: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Snapshot:
        """Everything an agent held at one commit_ts: now, or `at`."""
        request = self._request(
            state.ScanRequest, namespace, stale=stale, agent_id=agent_id, at=at, verified=verified
        )
        results, commit_ts = await self._session.run(reads.scan, request)
        records = {result.key: result for result in results}
        return Snapshot(request.namespace, agent_id, commit_ts, records)

    async def list_agents(
        self,
        *,
        namespace: str | None = None,
        prefix: str = "",
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        live: bool = False,
        removed: bool = False,
    ) -> list[str]:
        """The agents ever written to in the namespace, in bytewise order; pages as `list_keys`.

        live: only those of which any key holds a value now. removed: instead, the removed agents
        whose names are not in use again; their history can still be read, and erased.
        """
        if live and removed:
            raise InvalidRequestError("a removed agent holds no value; give live or removed")
        page = requests.page(prefix, limit, after, reverse)
        fields = {"prefix": prefix, "page": page, "live": live, "removed": removed}
        request = self._request(state.ListAgentsRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.items, request, "agents")

    async def list_namespaces(self, *, stale: bool = False) -> list[str]:
        """Every namespace that was ever written to, in bytewise order."""
        request = requests.build(state.ListNamespacesRequest, stale=stale)
        return await self._session.run(reads.items, request, "namespaces")

    # -- activity -------------------------------------------------------------------------------

    async def recent_agents(
        self,
        prefix: str = "",
        *,
        delimiter: str = "",
        before: int | None = None,
        limit: int = 50,
        namespace: str | None = None,
        stale: bool = False,
    ) -> RecentAgents:
        """The agents with this prefix, by their last commit, the latest first; about `limit`.

        delimiter: those with this text behind the prefix, such as "/", come as one folder. before:
        only what was active last before this commit_ts, for the next page.
        """
        fields = {"prefix": prefix, "delimiter": delimiter, "before": before, "limit": limit}
        request = self._request(history_pb2.RecentAgentsRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.recent, request, RecentAgents, "agents")

    async def recent_runs(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        before: int | None = None,
        limit: int = 50,
        namespace: str | None = None,
        stale: bool = False,
    ) -> RecentRuns:
        """The runs of the namespace, or those that wrote to an agent, the latest first.

        prefix: of their ids. before, limit: as for `recent_agents`.
        """
        fields = {"prefix": prefix, "before": before, "limit": limit}
        request = self._request(history_pb2.RecentRunsRequest, namespace, stale=stale, **fields)
        request.agent_id = requests.checked_name(agent_id, "agent_id", empty=True)
        return await self._session.run(history.recent, request, RecentRuns, "runs")

    async def activity(
        self,
        agent_id: str,
        start_ts: At | None = None,
        end_ts: At | None = None,
        *,
        columns: int = 60,
        namespace: str | None = None,
        stale: bool = False,
    ) -> Activity:
        """How many events the agent had in each of `columns` equal stretches of time, up to 1,000.

        start_ts, end_ts: points, inclusive; None: its first and its last event.
        """
        fields = {"agent_id": agent_id, "columns": columns, **requests.span(start_ts, end_ts, None)}
        request = self._request(history_pb2.ActivityRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.model, request, Activity)

    # -- history --------------------------------------------------------------------------------

    def replay(
        self,
        agent_id: str = "",
        start_ts: At | None = None,
        end_ts: At | None = None,
        namespace: str | None = None,
        *,
        limit: int | None = None,
        last: int | None = None,
        follow: bool = False,
        stale: bool = False,
        prefix: str = "",
        run_id: str = "",
        caused_by: int | None = None,
        with_proof: bool = False,
        with_reads: bool = False,
        with_before: bool = False,
        preview_bytes: int | None = None,
        everything: bool = False,
    ) -> AsyncIterator[ReplayEvent]:
        """The events of an agent ("": of the whole namespace), in commit order.

        - start_ts, end_ts: points, as `at`; both are inclusive
        - limit: how many events at most; last: only the last ones, this many
        - follow: continues with new events and never ends; excludes end_ts and limit
        - prefix: only operations on keys with this prefix
        - run_id, caused_by: only events with this metadata
        - with_proof: events carry the input of their hash; with_reads: what their transactions had
          read; with_before: what each key held before
        - preview_bytes: as for `get_state`
        - everything: all events of the cluster, also those about users; for admins only, and
          without an agent or a namespace

        Sends the first request with the first iteration; resumes a lost connection without gap or
        repeat.
        """
        request = requests.replay(
            self._namespace(namespace),
            agent_id,
            start_ts,
            end_ts,
            limit=limit,
            last=last,
            follow=follow,
            stale=stale,
            prefix=prefix,
            run_id=run_id,
            caused_by=caused_by,
            with_proof=with_proof,
            with_reads=with_reads,
            with_before=with_before,
            preview_bytes=preview_bytes,
        )
        if everything:
            requests.widen(request, agent_id, namespace)
        return self._session.iterate(replay.events, request)

    replay_events = replay

    async def replay_pretty(
        self,
        agent_id: str = "",
        start_ts: At | None = None,
        end_ts: At | None = None,
        namespace: str | None = None,
        verbose: bool = False,
        *,
        limit: int | None = None,
        last: int | None = None,
        follow: bool = False,
    ) -> AsyncIterator[str]:
        """The same history as readable text, one string for each operation."""
        lines = format_event_verbose if verbose else format_event_pretty
        async for event in self.replay(
            agent_id, start_ts, end_ts, namespace, limit=limit, last=last, follow=follow
        ):
            for line in lines(event):
                yield line
