"""Answers the calls of a function that is rerun, in place of the cluster.

Only the calls named here are served. Any other is refused, whichever client makes it.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from datetime import datetime
from typing import Any, Final, cast

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import cluster
from statehouse._client.calls.past_reads import (
    EFFECTS,
    Names,
    PastReads,
    Shared,
    label_of,
    names_of,
)
from statehouse._client.calls.past_search import PastSearch
from statehouse._client.calls.search.search import Search
from statehouse._client.session import diversion
from statehouse._client.session.drivers import Arguments
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse._shared.replicated import markers
from statehouse.errors import UnavailableError
from statehouse.models.diff import same
from statehouse.models.events import ReplayEvent
from statehouse.models.rerun import BaseRerun
from statehouse.models.search import SearchHit
from statehouse.models.state import Preview, StateResult, datetime_of_us

_READS: Final = frozenset({"Get", "GetMany", "ListKeys", "Scan", "ReadMany"})
_PLAIN_FIELDS: Final = frozenset(
    {"namespace", "agent_id", "key", "keys", "prefix", "page", "queries", "at"}
    | {"consistency", "allow_follower", "verified"}
)
_WRITES: Final = frozenset({"Commit", "BeginUpload"})
_TIMELESS: Final = frozenset({"Status", "GetPart"})


class Past(PastReads):
    """The world of one run of the function."""

    def __init__(self, shared: Shared, event: state.Event) -> None:
        super().__init__(shared, event)
        self.decoded: ReplayEvent | Any = None
        """The commit, or None if it cannot be read."""
        self._given: set[tuple[Names, int, int]] = set()
        """The records that the function has read: their names, version and commit_ts."""

    def active(self) -> AbstractContextManager[None]:
        """Answer the calls of every client in the block, and in the tasks that it starts."""
        return diversion.to(self)

    def report(self, rerun: BaseRerun, error: Exception | None) -> None:
        """End the run, and record how exact it was. `error` is what the function raised."""
        if isinstance(self.failure, UnavailableError):
            raise self.failure  # Each further run would wait for its timeout too.
        rerun.error, rerun.live = self.failure or error, tuple(self.live)
        rerun.unrecorded, rerun.approximate = tuple(self.unrecorded), tuple(self.approximate)
        # An error's traceback keeps the run alive.
        self.fetched, self._given = {}, set()
        if not self.namespace.evident:  # Otherwise the next run takes them over.
            self.versions = {}

    def in_evident_namespace(self) -> "Past":
        """Return a new past of the commit, in the namespace that this run has shown it to have."""
        past = Past(self.shared, self.event)
        past.decoded, past.namespace.name = self.decoded, self.namespace.evident
        past.versions = self.versions
        return past

    def now(self) -> datetime:
        """Return the time that the transaction noted, or else that of its commit."""
        with suppress(ValueError):
            return datetime.fromisoformat(self.event.metadata.extra.get(markers.NOW, ""))
        self.note_unrecorded("now()")
        return datetime_of_us(self.event.committed_at_us)

    def check_observed(self, names: Names, record: StateResult) -> None:
        """Refuse a record from a cache or another thread, unless the run would have got it too."""
        reads = self.recorded.get(names, [])
        reads = [read for read in reads if read.observed] or reads
        if names in self.shared.replaced and not self._fits_replacement(names, record):
            problem = "which does not have the replaced value"
        elif (names, record.version, record.commit_ts) in self._given:
            return
        elif not all(_is_version(record, read) for read in reads) or record.commit_ts > self.at:
            problem = "which it did not see"
        else:
            self.shared.unused.discard(names)
            if not reads or self._has_other_value(names, record):
                self.note_unrecorded(label_of(names))
            return
        raise self.refuse(
            f"the function observed version {record.version} of {label_of(names)}, {problem};"
            " it may come from a cache, another thread or another namespace"
        )

    def _fits_replacement(self, names: Names, record: StateResult) -> bool:
        # The function may have changed the value that it got.
        if record.served_at == self.at and (names, record.version, record.commit_ts) in self._given:
            return True
        return _has_value_of(record, self.shared.replaced[names])

    def _has_other_value(self, names: Names, record: StateResult) -> bool:
        """A cache may hold what an earlier backtest replaced, which has the recorded version."""
        if names in self.shared.replaced or isinstance(record.value, Preview):
            return False
        stored = self.versions.get((names, record.version, record.commit_ts))
        return stored is not None and not _has_value_of(record, stored)

    def check(self, name: str, request: Any) -> None:
        """Refuse a call, unless its answer is the same as it was at the time."""
        if name in _WRITES:
            raise self.refuse(
                "the function tried to write through a client, or to take a lease; nothing was done"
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
        self.check_running()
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
        self.check_running()
        await self._check_cluster(session)
        point = (
            0
            if at is None or at == self.at == 0
            else self._checked_point(at if isinstance(at, int) else 0)
        )
        hits = await PastSearch(self, session, query).hits(point)
        for hit in hits:
            names = query.namespace, query.agent_id, hit.key
            self._given.add((names, hit.record.version, hit.record.commit_ts))
        return hits, point or self.at

    async def _give_key(self, session: Session, names: Names, at: int) -> state.Record:
        record = await self.key(session, names, at)
        self._given.add((names, record.version, record.commit_ts))
        return record

    async def _give_range(self, session: Session, request: Any, at: int) -> list[state.Record]:
        records = await self.range(session, request, at)
        agent = request.namespace, request.agent_id
        self._given.update(((*agent, row.key), row.version, row.commit_ts) for row in records)
        return records

    async def _read(self, session: Session, name: str, request: Any, at: int) -> Any:
        served_at = at or self.at
        if name == "Get":
            record = await self._give_key(session, names_of(request), at)
            return state.GetResponse(record=record, served_at=served_at)
        if name == "GetMany":
            agent = request.namespace, request.agent_id
            records = [await self._give_key(session, (*agent, key), at) for key in request.keys]
            return state.GetManyResponse(records=records, served_at=served_at)
        if name == "ReadMany":
            return [await self._read_many(session, request, at)]
        records = await self._give_range(session, request, at)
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
                records = [await self._give_key(session, names_of(query), point)]
            else:
                records = await self._give_range(session, query, point)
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


def current_past() -> Past | None:
    """Return the past of the run that the current code belongs to, if any."""
    return cast("Past | None", diversion.current.get())


def _has_value_of(record: StateResult, other: state.Record) -> bool:
    decoded = decode.result_of(other, 0)
    return decoded.exists == record.exists and same(decoded.value, record.value)


def _is_version(record: StateResult, read: state.Read) -> bool:
    """A version's number alone repeats in other namespaces, and after an agent's removal."""
    is_same_write = not record.exists or read.commit_ts in (0, record.commit_ts)
    return record.version == read.version and is_same_write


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
