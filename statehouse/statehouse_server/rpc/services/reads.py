"""Opens a view for each read of a service and streams its rows."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from statehouse_proto.v2 import common_pb2

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.backend import Backend, StateView
from statehouse_server.rpc.backpressure import streaming
from statehouse_server.rpc.backpressure.admission import Admission
from statehouse_server.rpc.backpressure.scheduler import (
    KEEPALIVE_INTERVAL_S,
    THROTTLE_AFTER_S,
    TURN_S,
    Pacer,
)
from statehouse_server.rpc.services import point_reads, point_resolution
from statehouse_server.rpc.services.point_reads import is_stale

Agent = tuple[str, str]
"""A namespace, and the name of an agent in it."""
Verifier = Callable[[], Iterator[Pause]]

Row = TypeVar("Row")

_CLOCK_TOLERANCE_US = 1_000_000
"""The tolerated client clock skew. A read this far in the future waits for that time."""

_VERIFIED = object()
"""The default for `next` on a verifier: it has no steps left."""

_CATCH_UP_WAIT_S = 0.5
"""How long a stale read waits for the commit that its client has already seen."""


def _keys_by_agent(request: Any, queries: Iterable[Any]) -> dict[Agent, Collection[str]]:
    """Map each agent that the queries read to its keys. An empty collection means any key."""
    is_historical = request.HasField("at") or getattr(request, "version", 0)
    keys: dict[Agent, set[str]] = {}
    for query in queries:
        query_keys = getattr(query, "keys", ()) or (getattr(query, "key", ""),)
        # A listing or a historical read may touch any key.
        keys_read = ("",) if is_historical or query.HasField("at") else query_keys
        keys.setdefault((query.namespace, query.agent_id), set()).update(keys_read)
    return {agent: () if "" in keys_read else keys_read for agent, keys_read in keys.items()}


def _verifiers(view: StateView, request: Any, queries: Iterable[Any]) -> dict[Agent, Verifier]:
    """The verification to run for each agent, if the request asks for a verified read."""
    if not request.HasField("verified"):
        return {}
    verified = request.verified
    known_commit = verified.commit_ts, verified.chain_hash, verified.require_link
    return {
        agent: partial(view.verify_agent, *agent, keys, *known_commit)
        for agent, keys in _keys_by_agent(request, queries).items()
    }


def view_key(request: Any) -> tuple[int, bool, bool]:
    """Reads with the same key may share a view.

    A stale read must not wait for a commit that only other clients have seen, and a verified view
    checks everything that is read from it.
    """
    stale = is_stale(request.consistency)
    min_commit_ts = max(request.at_least, request.verified.commit_ts) if stale else -1
    return min_commit_ts, request.HasField("verified"), request.allow_follower


class Reads:
    """The read path that a node's services share."""

    def __init__(self, backend: Backend, pacer: Pacer, now_us: point_resolution.NowUs) -> None:
        self.backend = backend
        self.pacer = pacer
        self.now_us = now_us
        self.text_searches = Admission(limits.RUNNING_SEARCHES_MAX)
        """Each search holds a few copies of a value of up to 1 MB while it waits for its turn."""
        self._long_get_many_lock = asyncio.Lock()
        self._verifying: dict[Agent, asyncio.Future[None]] = {}
        """The verifications in progress, by agent."""

    async def open(
        self,
        request: Any,
        *points: common_pb2.Point,
        read_early: Callable[[StateView], Awaitable[None]] | None = None,
    ) -> StateView:
        """Open a view for reading at the given points. The caller must close it.

        A linearizable view includes every commit that will ever have a timestamp up to those
        points, so reads at a point in time are repeatable. For `read_early`, see `Backend.view`.
        """
        stale = is_stale(request.consistency)
        if stale:
            verified = getattr(request, "verified", None)
            known_commit = 0 if verified is None else verified.commit_ts
            if min_commit_ts := max(request.at_least, known_commit):
                await self._wait_until_applied(min_commit_ts)
        time_us = max([point.time_us for point in points], default=0)
        while time_us and 0 <= (ahead_us := time_us - self.now_us()) <= _CLOCK_TOLERANCE_US:
            await asyncio.sleep((ahead_us + 1) / 1_000_000)
        allow_follower = getattr(request, "allow_follower", False)
        return await self.backend.view(
            stale=stale, through_us=time_us, allow_follower=allow_follower, read_early=read_early
        )

    async def _wait_until_applied(self, commit_ts: int) -> None:
        """Wait until this node has applied `commit_ts`; fails with NOT_READY after 500 ms."""
        with await self.backend.view(stale=True) as view:
            applied = view.commit_ts
        if applied >= commit_ts:
            return
        try:
            async with asyncio.timeout(_CATCH_UP_WAIT_S):
                await self.backend.wait_for_commit_after(commit_ts - 1)
        except TimeoutError:
            raise RequestError(
                Reason.NOT_READY,
                f"this node had applied commit_ts {applied}, and the read asks for {commit_ts} at "
                "least; use another node",
            ) from None

    @asynccontextmanager
    async def view(
        self, request: Any, *points: common_pb2.Point
    ) -> AsyncGenerator[StateView, None]:
        """Like `open`, as a context manager that closes the view."""
        with await self.open(request, *points) as view:
            yield view

    def try_verify(self, view: StateView, request: Any) -> bool:
        """Like `verify_read`, but return False unless it finishes in one step."""
        verifiers = _verifiers(view, request, [request]).values()
        return all(next(verify(), _VERIFIED) is _VERIFIED for verify in verifiers)

    def verification_steps(
        self, view: StateView, request: Any, queries: Iterable[Any]
    ) -> Iterator[Pause]:
        """Verify the queried agents if the request asks for that, yielding after each step."""
        for verify in _verifiers(view, request, queries).values():
            yield from verify()
            yield

    async def verify_read(self, view: StateView, request: Any) -> None:
        """Verify the agent that the request reads, if it asks for a verified read."""
        async for _ in self._verify_agents(view, request, [request]):
            pass

    async def _verify_agents(
        self, view: StateView, request: Any, queries: Iterable[Any]
    ) -> AsyncGenerator[None, None]:
        """Verify the agents, yielding every half second.

        Concurrent reads of the same agent wait for one verification and share its result.
        """
        for agent, verify in _verifiers(view, request, queries).items():
            while next(verify(), _VERIFIED) is not _VERIFIED:
                in_flight = self._verifying.get(agent)
                if in_flight is None:
                    async with aclosing(self._verify_agent(agent, verify())) as steps:
                        async for _ in steps:
                            yield
                    break
                while not in_flight.done():
                    await asyncio.wait((in_flight,), timeout=KEEPALIVE_INTERVAL_S)
                    yield

    async def _verify_agent(
        self, agent: Agent, steps: Iterator[Pause]
    ) -> AsyncGenerator[bytes, None]:
        in_flight = self._verifying[agent] = asyncio.get_running_loop().create_future()
        try:
            async with aclosing(self.stream(steps, len, lambda _: Empty())) as messages:
                async for message in messages:
                    yield message
        finally:
            del self._verifying[agent]
            in_flight.set_result(None)

    async def fill_get_many(self, response: Any, view: StateView, request: Any) -> None:
        """Like `point_reads.fill_get_many`, but yield to the event loop periodically."""
        await self.pacer.wait_for_capacity()
        steps = point_reads.fill_get_many(response, view, request, self.now_us)
        size_bytes = _turn(steps)
        if size_bytes is None:
            return
        # Continue one at a time: thousands of partial responses would exhaust memory.
        with self.pacer.track_unsent(size_bytes):
            async with self._long_get_many_lock:
                while size_bytes is not None:
                    await asyncio.sleep(0)
                    size_bytes = _turn(steps)

    def resolve(
        self, view: StateView, request: Any, field: str, scope: point_resolution.LabelScope
    ) -> int:
        """Resolve the point in a request field to a commit_ts; the default is the view's."""
        if not request.HasField(field):
            return view.commit_ts
        return point_resolution.state_at(getattr(request, field), view, self.now_us, scope)

    def stream(
        self,
        rows: Iterable[Row | Pause],
        size: Callable[[Row], int],
        build: Callable[[list[Row]], Message],
    ) -> AsyncGenerator[bytes, None]:
        """As `streaming.messages`."""
        return streaming.messages(self.pacer, rows, size, build)

    async def stream_verified(
        self,
        view: StateView,
        request: Any,
        queries: Iterable[Any],
        rows: Iterable[Row | Pause],
        size: Callable[[Row], int],
        build: Callable[[list[Row]], Message],
        *,
        throttle_after_s: float = THROTTLE_AFTER_S,
    ) -> AsyncGenerator[bytes, None]:
        """Like `stream`, after verifying the queried agents if the request asks for that."""
        async with aclosing(self._verify_agents(view, request, queries)) as steps:
            async for _ in steps:
                yield build([]).SerializeToString()
        messages = streaming.messages(
            self.pacer, rows, size, build, throttle_after_s=throttle_after_s
        )
        async with aclosing(messages):
            async for message in messages:
                yield message


def _turn(steps: Iterator[int]) -> int | None:
    """Run steps for one time slice. Returns the last step's value, or None if all are done."""
    pause_at_s = time.monotonic() + TURN_S
    for size_bytes in steps:
        if time.monotonic() >= pause_at_s:
            return size_bytes
    return None
