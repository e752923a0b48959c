"""Runs the SDK's coroutines: in the caller's thread, or on an event loop."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from contextlib import AbstractContextManager, aclosing, closing, nullcontext
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple

from statehouse._extras import requires_extra
from statehouse._session.session import Session
from statehouse._session.watchdog import Watchdog
from statehouse._transport import forked_process
from statehouse._transport.aio import AsyncTransport
from statehouse._transport.blocking import Transport
from statehouse.errors import InvalidRequestError, StatehouseError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable

    from statehouse._session.watchdog import Renew
    from statehouse.config import ClientConfig
    from statehouse.models.leases import HeldLease

    Batches = AsyncGenerator[Iterable[Any], None]

Kind = TypeVar("Kind", bound="BlockingSession | AsyncSession")
Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


def open_session(kind: type[Kind], config: ClientConfig) -> Kind:
    """The session of a new client; only one that wants traces loads OpenTelemetry."""
    if config.tracing:
        with requires_extra("tracing"):
            from statehouse._session import tracing
        kind = tracing.traced(kind)
    return kind(config)


class BlockingSession(Session):
    """The session of a client for threads."""

    def __init__(self, config: ClientConfig) -> None:
        self._channels = Transport(config.credentials)
        self._stops: set[threading.Event] = set()
        """One for each thread that calls again and again."""
        super().__init__(config, self._channels)

    @staticmethod
    def result_of(result: Result) -> Result:
        """The result of a user's function."""
        return result

    outcome_of = result_of

    @staticmethod
    def pause(wait_s: float) -> None:
        """Block the calling thread."""
        time.sleep(wait_s)

    def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """The result of ``call(session, *arguments)``."""
        forked_process.check()
        return run_inline(call(self, *arguments))

    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> Generator[Any, None, None]:
        """The items of the batches that ``call(session, *arguments)`` yields."""
        forked_process.check()
        batches = call(self, *arguments)
        try:
            while True:
                yield from run_inline(batches.__anext__())
                forked_process.check()
        except StopAsyncIteration:
            return
        finally:
            run_inline(batches.aclose())

    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]:
        """Calls ``call(session, *arguments)`` in a thread, each time after the seconds it returns.

        Ends when it returns None, the client is closed, or the returned function is called.
        """
        stopped = threading.Event()

        def work() -> None:
            rest_s: float | None = wait_s
            while rest_s is not None and not stopped.wait(rest_s):
                rest_s = run_inline(call(self, *arguments))
            self._stops.discard(stopped)

        self._stops.add(stopped)
        threading.Thread(target=work, name="statehouse-renewal", daemon=True).start()
        return stopped.set

    def keep_alive(self, renew: Renew, *leases: HeldLease) -> AbstractContextManager[None]:
        """Does nothing: threads renew this client's leases, whatever the caller does."""
        return nullcontext()

    def close(self) -> None:
        """Closes the channels; calls under way fail."""
        for stopped in self._stops.copy():
            stopped.set()
        self._channels.close()


def run_inline(work: Coroutine[Any, Any, Result]) -> Result:
    """Runs a coroutine to its end; over a blocking transport it never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: Result = end.value
        return result
    raise RuntimeError("a call of the blocking client was suspended")


class AsyncSession(Session):
    """The session of a client for asyncio; belongs to one event loop."""

    def __init__(self, config: ClientConfig) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._channels = AsyncTransport(config.credentials)
        self._repeating: set[asyncio.Task[None]] = set()
        self._config = config
        self._watchdog: Watchdog | None = None
        super().__init__(config, self._channels)

    @staticmethod
    def result_of(running: Awaitable[Result]) -> Awaitable[Result]:
        """The result of a user's function, to be awaited."""
        if not inspect.isawaitable(running):
            raise InvalidRequestError("transact awaits fn(tx): define fn with async def")
        return running

    @staticmethod
    async def pause(wait_s: float) -> None:
        """Suspend the calling task."""
        await asyncio.sleep(wait_s)

    @staticmethod
    async def outcome_of(result: Awaitable[Result] | Result) -> Result:
        """The result of a user's function, which may have been a plain one."""
        return await result if inspect.isawaitable(result) else result

    def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Coroutine[Any, Any, Result]:
        """The coroutine ``call(session, *arguments)``."""
        self._check_loop()
        return call(self, *arguments)

    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> AsyncGenerator[Any, None]:
        """The items of the batches that ``call(session, *arguments)`` yields."""
        self._check_loop()
        return _items(call(self, *arguments))

    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]:
        """Calls ``call(session, *arguments)`` in a task, each time after the seconds it returns.

        Ends when it returns None, the client is closed, or the returned function is called.
        """

        async def work() -> None:
            rest_s: float | None = wait_s
            while rest_s is not None:
                await asyncio.sleep(rest_s)
                rest_s = await call(self, *arguments)

        task = asyncio.get_running_loop().create_task(work())
        self._repeating.add(task)
        task.add_done_callback(self._repeating.discard)
        return task.cancel

    def keep_alive(self, renew: Renew, *leases: HeldLease) -> AbstractContextManager[None]:
        """Renews the leases during a block, even if that blocks the event loop."""
        self._watchdog = self._watchdog or Watchdog(self._blocking_session)
        return self._watchdog.watch(renew, *leases)

    def _blocking_session(self) -> BlockingSession:
        session = BlockingSession(self._config)
        session.learn_members(list(self.addresses()))
        return session

    async def close(self) -> None:
        """Closes the channels; calls under way fail."""
        for task in list(self._repeating):
            task.cancel()
        await self._channels.close()

    def _check_loop(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise StatehouseError(
                "no running event loop; use Statehouse() outside asyncio"
            ) from None
        if loop is self._loop:
            return
        forked_process.check()
        if self._loop is not None:
            raise StatehouseError(
                "this client belongs to another event loop; create one AsyncStatehouse() per loop"
            )
        self._loop = loop


class InlineSession:
    """Lets an `AsyncStatehouse` use a `BlockingSession`, so that `run_inline` can drive its calls.

    It supports reads, transactions and streams, but not leases, which need background renewal.
    """

    def __init__(self, session: BlockingSession) -> None:
        self._session = session
        self.jitter = session.jitter
        self.pause = session.sleep
        self.result_of = AsyncSession.result_of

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


async def _items(batches: Batches) -> AsyncGenerator[Any, None]:
    async with aclosing(batches):
        async for items in batches:
            for item in items:
                yield item
