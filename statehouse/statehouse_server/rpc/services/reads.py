"""Opens a view for each read of a service and streams its rows."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from google.protobuf.empty_pb2 import Empty

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.backpressure import streaming
from statehouse_server.rpc.backpressure.scheduler import QUIET_S, TURN_S
from statehouse_server.rpc.services import point_reads, points
from statehouse_server.rpc.services.point_reads import is_stale

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator
    from typing import Any

    from google.protobuf.message import Message
    from statehouse_proto.v2 import common_pb2

    from statehouse_server.rpc.backend import Backend, StateView
    from statehouse_server.rpc.backpressure.scheduler import Pacer

    Agent = tuple[str, str]
    """A namespace, and the name of an agent in it."""
    Prove = Callable[[], Iterator[None]]

Row = TypeVar("Row")

_CLOCK_TOLERANCE_US = 1_000_000
"""How far a client's clock may run ahead: a read of its "now" waits until this time has come."""

_PROVEN = object()

_REACH_S_MAX = 0.5
"""How long a stale read waits for the commit that its client has already seen."""


def _read_of(request: Any, queries: Iterable[Any]) -> dict[Agent, Collection[str]]:
    """The agents of a request's queries, each with the keys that are read; none: perhaps any."""
    is_past = request.HasField("at") or getattr(request, "version", 0)
    keys: dict[Agent, set[str]] = {}
    for query in queries:
        named = getattr(query, "keys", ()) or (getattr(query, "key", ""),)
        # A list of keys, or a look into the past, may need any.
        read = ("",) if is_past or query.HasField("at") else named
        keys.setdefault((query.namespace, query.agent_id), set()).update(read)
    return {agent: () if "" in read else read for agent, read in keys.items()}


def _proofs(view: StateView, request: Any, queries: Iterable[Any]) -> dict[Agent, Prove]:
    """What proves the agents that a request reads, if it wants that."""
    if not request.HasField("verified"):
        return {}
    known = request.verified.commit_ts, request.verified.chain_hash
    read = _read_of(request, queries)
    return {agent: partial(view.prove, *agent, keys, *known) for agent, keys in read.items()}


def view_key(request: Any) -> tuple[int, bool]:
    """Reads may share a view if this is the same.

    A stale one must not wait for a commit that only others have seen, and a view with proofs checks
    all that is read from it.
    """
    stale = is_stale(request.consistency)
    least = max(request.at_least, request.verified.commit_ts) if stale else -1
    return least, request.HasField("verified")


class Reads:
    """What the services of one node share to answer reads."""

    def __init__(self, backend: Backend, pacer: Pacer, now_us: points.NowUs) -> None:
        self.backend = backend
        self.pacer = pacer
        self.now_us = now_us
        self._long_get_many = asyncio.Lock()
        self._under_way: dict[Agent, asyncio.Future[None]] = {}
        """The agents that are being proven, and the ends of that."""

    async def open(self, request: Any, *named: common_pb2.Point) -> StateView:
        """A view for a request to read the named points; close it.

        A linearizable view holds every commit that will ever have the time of one of the points, or
        an earlier one: asked again, the same time gives the same answer.
        """
        stale = is_stale(request.consistency)
        if stale:
            verified = getattr(request, "verified", None)
            known = 0 if verified is None else verified.commit_ts
            if least := max(request.at_least, known):
                await self._reach(least)
        time_us = max([point.time_us for point in named], default=0)
        if not time_us:
            return await self.backend.view(stale=stale)
        while 0 <= (ahead_us := time_us - self.now_us()) <= _CLOCK_TOLERANCE_US:
            await asyncio.sleep((ahead_us + 1) / 1_000_000)
        return await self.backend.view(stale=stale, through_us=time_us)

    async def _reach(self, commit_ts: int) -> None:
        """Waits until this node has applied `commit_ts`; fails with NOT_READY after 500 ms."""
        with await self.backend.view(stale=True) as view:
            applied = view.commit_ts
        if applied >= commit_ts:
            return
        try:
            async with asyncio.timeout(_REACH_S_MAX):
                await self.backend.wait_beyond(commit_ts - 1, stale=True)
        except TimeoutError:
            raise RequestError(
                Reason.NOT_READY,
                f"this node had applied commit_ts {applied}, and the read asks for {commit_ts} at "
                "least; ask another node",
            ) from None

    @asynccontextmanager
    async def view(self, request: Any, *named: common_pb2.Point) -> AsyncGenerator[StateView, None]:
        """`open`, closed at the end."""
        view = await self.open(request, *named)
        try:
            yield view
        finally:
            view.close()

    def prove_soon(self, view: StateView, request: Any) -> bool:
        """As `prove`, but gives up and returns False if that takes more than a moment."""
        proofs = _proofs(view, request, [request]).values()
        return all(next(prove(), _PROVEN) is _PROVEN for prove in proofs)

    async def prove(self, view: StateView, request: Any) -> None:
        """Proves the agent that the request is about, if it wants that."""
        async for _ in self._prove(view, request, [request]):
            pass

    async def _prove(
        self, view: StateView, request: Any, queries: Iterable[Any]
    ) -> AsyncGenerator[None, None]:
        """Yields every half second.

        The proof of an agent with many keys takes seconds and megabytes, and then counts for all:
        who needs it, too, waits for it.
        """
        for agent, prove in _proofs(view, request, queries).items():
            while next(prove(), _PROVEN) is not _PROVEN:
                in_flight = self._under_way.get(agent)
                if in_flight is None:
                    async with aclosing(self._prove_agent(agent, prove())) as proof:
                        async for _ in proof:
                            yield
                    break
                while not in_flight.done():
                    await asyncio.wait((in_flight,), timeout=QUIET_S)
                    yield

    async def _prove_agent(
        self, agent: Agent, steps: Iterator[None]
    ) -> AsyncGenerator[bytes, None]:
        proof = self._under_way[agent] = asyncio.get_running_loop().create_future()
        try:
            async with aclosing(self.stream(steps, len, lambda _: Empty())) as messages:
                async for message in messages:
                    yield message
        finally:
            del self._under_way[agent]
            proof.set_result(None)

    async def fill_get_many(self, response: Any, view: StateView, request: Any) -> None:
        """As `point_reads.fill_get_many`; others get the event loop in between."""
        await self.pacer.room()
        steps = point_reads.fill_get_many(response, view, request, self.now_us)
        size_bytes = _turn(steps)
        if size_bytes is None:
            return
        # One of them goes on at a time: thousands of half responses would fill the memory.
        with self.pacer.holding(size_bytes):
            async with self._long_get_many:
                while size_bytes is not None:
                    await asyncio.sleep(0)
                    size_bytes = _turn(steps)

    def resolve(self, view: StateView, request: Any, field: str, scope: points.LabelScope) -> int:
        """The commit_ts of the point in a field of the request; without one, the view's own."""
        if not request.HasField(field):
            return view.commit_ts
        return points.state_at(getattr(request, field), view, self.now_us, scope)

    def stream(
        self,
        rows: Iterable[Row | None],
        size: Callable[[Row], int],
        build: Callable[[list[Row]], Message],
    ) -> AsyncGenerator[bytes, None]:
        """As `streaming.messages`."""
        return streaming.messages(self.pacer, rows, size, build)

    async def stream_proven(
        self,
        view: StateView,
        request: Any,
        queries: Iterable[Any],
        rows: Iterable[Row | None],
        size: Callable[[Row], int],
        build: Callable[[list[Row]], Message],
    ) -> AsyncGenerator[bytes, None]:
        """As `stream`, once what the queries read is proven, if the request wants that."""
        async with aclosing(self._prove(view, request, queries)) as proofs:
            async for _ in proofs:
                yield build([]).SerializeToString()
        async with aclosing(self.stream(rows, size, build)) as messages:
            async for message in messages:
                yield message


def _turn(steps: Iterator[int]) -> int | None:
    """Takes steps for a moment; returns what the last one told, None if all are done."""
    pause_at_s = time.monotonic() + TURN_S
    for told in steps:
        if time.monotonic() >= pause_at_s:
            return told
    return None
