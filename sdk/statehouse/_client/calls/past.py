"""Answers the calls of a function that is rerun, in place of the cluster.

Only the calls named here are served. Any other is refused, whichever client makes it.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import cluster
from statehouse._client.calls.past_reads import EFFECTS, PastReads, names_of
from statehouse._client.calls.past_search import PastSearch
from statehouse._client.calls.search.search import Search
from statehouse._client.session import diversion
from statehouse._client.session.drivers import Arguments
from statehouse._client.session.session import Session
from statehouse.models.search import SearchHit

_READS: Final = frozenset({"Get", "GetMany", "ListKeys", "Scan", "ReadMany"})
_PLAIN_FIELDS: Final = frozenset(
    {"namespace", "agent_id", "key", "keys", "prefix", "page", "queries", "at"}
    | {"consistency", "allow_follower", "verified"}
)
_WRITES: Final = frozenset({"Commit", "BeginUpload"})
_TIMELESS: Final = frozenset({"Status", "GetPart"})


class Past(PastReads):
    """The world of one run of the function."""

    def check(self, name: str, request: Any) -> None:
        """Refuse a call, unless its answer is the same as it was at the time."""
        if name in _WRITES:
            raise self.refuse(
                "the function tried to write through a client, take a lease, or run an effect that"
                " had no recorded result; nothing was done"
            )
        point = 0
        if name in ("Lineage", "Resolve"):
            point = request.at.commit_ts
        elif name == "Versions" and request.key.startswith(EFFECTS):
            point = request.end.commit_ts
        if name not in _TIMELESS and not 0 < point <= self.at:
            raise self.refuse(f"the function called {name}, which has no answer for that time")

    async def unary(
        self, session: Session, name: str, request: Any, send: Callable[[Any], Awaitable[Any]]
    ) -> Any:
        """Answer a call. `send` makes a real one."""
        if name not in _READS:
            if name == "Resolve" and not request.HasField("at"):
                request.at.commit_ts = self.at
            self.check(name, request)
            with self.real_calls():
                return await send(request)
        if isinstance(request, bytes):
            request = state.GetRequest.FromString(request)
        elif others := {field.name for field, _ in request.ListFields()} - _PLAIN_FIELDS:
            raise self.refuse(
                "the function made a read that has no answer for that time, such as a query"
                f" ({name} with {min(others)})"
            )
        if session.cluster_id != self.shared.cluster_id:
            await self._check_cluster(session)
        return await self._read(session, name, request, self._point(request))

    async def search(self, session: Session, query: Search, at: Any) -> tuple[list[SearchHit], int]:
        """Answer a search."""
        await self._check_cluster(session)
        point = (
            0
            if at is None or at == self.at == 0
            else self._checked_point(at if isinstance(at, int) else 0)
        )
        return await PastSearch(self, session, query).hits(point), point or self.at

    async def _read(self, session: Session, name: str, request: Any, at: int) -> Any:
        served_at = at or self.at
        if name == "Get":
            record = await self.key(session, names_of(request), at)
            return state.GetResponse(record=record, served_at=served_at)
        if name == "GetMany":
            agent = request.namespace, request.agent_id
            records = [await self.key(session, (*agent, key), at) for key in request.keys]
            return state.GetManyResponse(records=records, served_at=served_at)
        if name == "ReadMany":
            return [await self._read_many(session, request, at)]
        records = await self.range(session, request, at)
        if name == "Scan":
            return [state.ScanResponse(records=records, served_at=served_at)]
        return [state.ListKeysResponse(keys=[row.key for row in records], served_at=served_at)]

    async def _read_many(
        self, session: Session, request: state.ReadManyRequest, at: int
    ) -> state.ReadManyResponse:
        response = state.ReadManyResponse(served_at=at or self.at)
        for index, query in enumerate(request.queries):
            point = self._point(query) or at
            response.points.append(point or self.at)
            if query.HasField("key"):
                records = [await self.key(session, names_of(query), point)]
            else:
                records = await self.range(session, query, point)
            for record in records:
                response.results.add(query=index, record=record)
        return response

    async def _check_cluster(self, session: Session) -> None:
        if not session.cluster_id:
            await cluster.any_status(session)
        if session.cluster_id != self.shared.cluster_id:
            raise self.refuse("the function read from another cluster")

    def _point(self, request: Any) -> int:
        """Return the commit_ts that a read names, or 0 for the present."""
        if not request.HasField("at"):
            return 0
        if self.at == 0 and request.at.WhichOneof("point") == "commit_ts":
            return 0  # Before the first commit, there is only one state.
        return self._checked_point(request.at.commit_ts)

    def _checked_point(self, commit_ts: int) -> int:
        if not 0 < commit_ts <= self.at:
            raise self.refuse("a read at a time, a label or a later commit is not supported")
        return commit_ts


class BoundSession:
    """Diverts a transaction's calls even in a thread that has not inherited the context."""

    def __init__(self, session: Any, past: Past) -> None:
        self._session = session
        self.config = session.config
        self._past = past

    def run(self, call: Any, *arguments: *Arguments) -> Any:
        """Like the session's own `run`."""
        if diversion.current.get() is self._past and self._session.is_blocking:
            return self._session.run(call, *arguments)
        return self._session.run(self._diverted, call, *arguments)

    async def _diverted(
        self, session: Session, call: Callable[..., Awaitable[Any]], *arguments: Any
    ) -> Any:
        with diversion.to(self._past):
            return await call(session, *arguments)
