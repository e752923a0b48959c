"""Lets a client of one kind use the session of the other kind. `views.py` creates such clients."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing
from typing import Any, NoReturn, Self

from statehouse._client.blocking.driver import Driver
from statehouse._client.session.drivers import (
    Arguments,
    AsyncCleanup,
    AsyncSession,
    Batches,
    BlockingCaller,
    Result,
    run_inline,
)
from statehouse._client.session.ids import OpIds
from statehouse._client.session.session import Session
from statehouse._client.session.watches import AsyncWatch, Watch, WatchStart
from statehouse.errors import StatehouseError
from statehouse.models.leases import HeldLease


class _View:
    """The members that do not depend on how a call runs."""

    _session: Driver | AsyncSession

    @property
    def timeout_s(self) -> float:
        return self._session.timeout_s

    @property
    def op_ids(self) -> OpIds:
        return self._session.op_ids

    @property
    def cluster_id(self) -> str:
        return self._session.cluster_id

    def jitter(self) -> float:
        return self._session.jitter()


class InlineSession(_View):
    """Lets an `AsyncStatehouse` use a blocking session, so that `run_inline` can drive it."""

    _session: Driver
    is_blocking = False
    """Its client awaits the application's functions."""
    result_of = staticmethod(AsyncSession.result_of)
    outcome_of = staticmethod(AsyncSession.outcome_of)
    is_caller_cancelled = staticmethod(BlockingCaller.is_caller_cancelled)
    keep_alive = staticmethod(BlockingCaller.keep_alive)

    def __init__(self, session: Driver) -> None:
        self._session = session
        self.config = session.config

    def without_root_spans(self) -> Self:
        """As `Session.without_root_spans`."""
        return type(self)(self._session.without_root_spans())

    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]:
        """As `BlockingSession.repeat`."""
        return self._session.repeat(wait_s, call, *arguments)

    async def detach(self, work: AsyncCleanup, claims: tuple[HeldLease, ...] = ()) -> None:
        """As `BlockingSession.detach`."""
        self._session.detach(lambda: run_inline(work()), claims)

    async def pause(self, wait_s: float) -> None:
        """Wait by blocking."""
        self._session.pause(wait_s)

    async def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """Return the result of `call(session, *arguments)`, without suspending."""
        return self._session.run(call, *arguments)

    async def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> AsyncGenerator[Any, None]:
        """Yield the items of the batches of `call(session, *arguments)`, without suspending."""
        with closing(self._session.iterate(call, *arguments)) as items:
            for item in items:
                yield item

    def open_watch(
        self, items: AsyncGenerator[Result, None], start: WatchStart | None
    ) -> AsyncWatch[Result]:
        """As `BlockingSession.open_watch`."""
        if start is not None:
            self._session.run(start.learn)
        return AsyncWatch(items)

    async def close(self) -> None:
        """Do nothing: the connections belong to the blocking client."""


class WorkerSession(BlockingCaller, _View):
    """Lets a `Statehouse` in a worker thread use an `AsyncSession`. Create it on the event loop.

    The calls still run on that loop, so they use the same connections and nodes as its other calls.
    It supports only reads and streams.
    """

    _session: AsyncSession

    def __init__(self, session: AsyncSession) -> None:
        self._session = session
        self._loop = asyncio.get_running_loop()
        self._closed: Future[None] = Future()
        self.config = session.config

    def without_root_spans(self) -> Self:
        """Return itself: whoever created it decides how its session traces."""
        return self

    def repeat(self, *_: object, **__: object) -> NoReturn:
        """Refuse background work, which would outlive this session."""
        raise StatehouseError("a client in a worker thread cannot hold a lease or run an effect")

    detach = repeat

    def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """Run `call(session, *arguments)` on the loop, and wait for its result."""

        async def work() -> Result:
            return await self._session.run(call, *arguments)

        if self._closed.done():
            raise asyncio.CancelledError
        result = asyncio.run_coroutine_threadsafe(work(), self._loop)
        # The loop may stop once this session is closed, so do not wait for the result alone.
        awaited: list[Future[Any]] = [result, self._closed]
        wait(awaited, return_when=FIRST_COMPLETED)
        if self._closed.done():
            result.cancel()
            raise asyncio.CancelledError
        return result.result()

    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> Generator[Any, None, None]:
        """Yield the items of the batches that `call(session, *arguments)` yields on the loop."""
        # If the caller stops early, the loop's finalizer closes `batches`.
        batches = call(self._session, *arguments)

        async def next_batch(_: Session) -> Iterable[Any] | None:
            return await anext(batches, None)

        while (items := self.run(next_batch)) is not None:
            yield from items

    def open_watch(self, items: Watch[Result], start: WatchStart | None) -> Watch[Result]:
        """As `BlockingSession.open_watch`."""
        if start is not None:
            self.run(start.learn)
        return items

    def close(self) -> None:
        """Make the call in flight and all later ones raise CancelledError."""
        self._closed.set_result(None)
