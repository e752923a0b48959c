"""Runs the SDK's coroutines, either in the caller's thread or on an event loop."""

import asyncio
import inspect
import logging
import sys
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractContextManager, aclosing, nullcontext, suppress
from functools import partial
from importlib import import_module
from typing import Any, TypeVar, TypeVarTuple

from statehouse._client.session.session import Session
from statehouse._client.session.watchdog import Renew, Watchdog
from statehouse._client.session.watches import AsyncWatch, Watch, WatchStart
from statehouse._client.transport import forked_process, signal_safety
from statehouse._client.transport.aio import AsyncTransport
from statehouse._client.transport.blocking import Transport
from statehouse._client.transport.failure import Certainty
from statehouse._client.transport.local.aio import AsyncLocalTransport
from statehouse._client.transport.local.blocking import BlockingLocalTransport
from statehouse._client.transport.shared_loop import SharedTransport
from statehouse._shared.extras import requires_extra
from statehouse._shared.threads import wait_for_thread
from statehouse._values import cleanup
from statehouse._values.cleanup import Cleanups
from statehouse.config import ClientConfig
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.models.leases import HeldLease

_log = logging.getLogger("statehouse")

Batches = AsyncGenerator[Iterable[Any], None]
AsyncCleanup = Callable[[], Coroutine[Any, Any, None]]
Cleanup = Callable[[], object]

SessionType = TypeVar("SessionType", bound="BlockingSession | AsyncSession")
Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


def open_session(session_type: type[SessionType], config: ClientConfig) -> SessionType:
    """Create a client's session. OpenTelemetry is imported only if tracing is enabled."""
    if config.tracing:
        with requires_extra("tracing"):
            tracing = wait_for_thread(import_module, "statehouse._client.session.tracing")
        session_type = tracing.traced(session_type)
    return session_type(config)


class BlockingCaller:
    """What a blocking client does in its caller's thread, wherever its calls run."""

    is_blocking = True

    @staticmethod
    def result_of(result: Result) -> Result:
        """Return the result of a user's function unchanged."""
        return result

    outcome_of = result_of

    @staticmethod
    def is_caller_cancelled() -> bool:
        """Return whether the caller is unwinding after Ctrl-C, `sys.exit` or `gevent.Timeout`."""
        return not isinstance(sys.exception(), Exception | GeneratorExit | None)

    @staticmethod
    def pause(wait_s: float) -> None:
        """Block the calling thread."""
        time.sleep(wait_s)

    @staticmethod
    def keep_alive(renew: Renew, *leases: HeldLease) -> AbstractContextManager[None]:
        """Do nothing: this client's leases are always renewed by threads."""
        return nullcontext()


class BlockingSession(BlockingCaller, Session):
    """The session of the synchronous client."""

    def __init__(self, config: ClientConfig) -> None:
        self._channels: Transport | BlockingLocalTransport
        if config.directory is None:
            self._channels = Transport(config.credentials, fast_path=config.fast_path)
            self._check_process = forked_process.check
        else:
            self._channels = BlockingLocalTransport(config.directory, config)
            self._check_process = lambda: None
        self._stop_events: set[signal_safety.Flag] = set()
        """The stop signal of each thread started by `repeat`."""
        self._cleanups: dict[signal_safety.Flag, float] = {}
        """The flag that each pending clean-up sets at its end, and when it started."""
        super().__init__(config, self._channels)

    def after_fork(self) -> None:
        super().after_fork()
        self._cleanups = {}  # Their threads belong to the parent.

    def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """Run `call(session, *arguments)` and return its result."""
        self._check_process()
        return run_inline(call(self, *arguments))

    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> Generator[Any, None, None]:
        """Yield the items of the batches that `call(session, *arguments)` yields."""
        self._check_process()
        batches = call(self, *arguments)
        try:
            while True:
                yield from run_inline(batches.__anext__())
                self._check_process()
        except StopAsyncIteration:
            return
        finally:
            run_inline(batches.aclose())

    def open_watch(self, items: Watch[Result], start: WatchStart | None) -> Watch[Result]:
        """Return a watch, once it knows where it starts."""
        if start is not None:
            self.run(start.learn)
        return items

    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]:
        """Call `call(session, *arguments)` periodically in a thread, first after `wait_s`.

        Each call returns the delay until the next. The thread stops when a call returns None, the
        client is closed, or the returned function is called.
        """
        stopped = signal_safety.Flag()

        def work() -> None:
            delay_s: float | None = wait_s
            while delay_s is not None and not stopped.wait(delay_s):
                delay_s = run_inline(call(self, *arguments))
            self._stop_events.discard(stopped)

        self._stop_events.add(stopped)
        try:
            signal_safety.start_thread(work, "statehouse-renewal")
        except BaseException:
            stopped.set()  # An interrupted caller could never stop the thread.
            raise
        return stopped.set

    def clean_up(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, None]],
        *arguments: *Arguments,
    ) -> None:
        """Call `call(session, *arguments)` once, in a thread that `close` waits for."""
        self._start_cleanup(lambda: run_inline(call(self, *arguments)), ())

    def detach(self, work: Cleanup, claims: tuple[HeldLease, ...] = ()) -> None:
        """Run an interrupted caller's clean-up in a thread, and wait for it for about a second.

        `close` waits for it too, and so does the release of each of the `claims`.
        """
        ended = self._start_cleanup(work, claims)
        ended.wait(cleanup.cancelled_wait_s(self._cleanups.copy().values()))

    def _start_cleanup(self, work: Cleanup, claims: tuple[HeldLease, ...]) -> signal_safety.Flag:
        ended = signal_safety.Flag()

        def end() -> None:
            for claim in claims:
                claim._cleanups.discard(ended)
            self._cleanups.pop(ended, None)
            ended.set()

        def run() -> None:
            try:
                work()
            except StatehouseError as error:
                _log.debug("clean-up failed: %r", error)
            finally:
                end()

        try:
            self._cleanups[ended] = time.monotonic()
            for claim in claims:
                claim._cleanups.add(ended)
            signal_safety.start_thread(run, "statehouse-cleanup")
        except BaseException:
            end()  # Nobody must wait for a thread that may not exist.
            raise
        return ended

    def close(self) -> None:
        """Finish pending clean-up, then close the channels. Other calls in flight fail."""
        give_up_at_s = time.monotonic() + cleanup.CLOSE_WAIT_S_MAX
        try:
            for ended in self._cleanups.copy():
                ended.wait(give_up_at_s - time.monotonic())
        finally:
            for stopped in self._stop_events.copy():
                stopped.set()
            self.search_cache.clear()
            self._channels.close()


def run_inline(work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine to completion. With a blocking transport it never suspends."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: Result = stop.value
        return result
    work.close()
    raise RuntimeError(
        "a call of the blocking client was suspended; a decoder or a judge that it runs may await"
        " only the client's own reads"
    )


class AsyncSession(Session):
    """The session of the asyncio client, for any event loop in any thread.

    If the first call is made in the main thread, the connections live on its event loop. Once any
    other loop makes a call, all calls go through a `SharedTransport`, at the cost of two thread
    switches each.
    """

    def __init__(self, config: ClientConfig) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._channels: AsyncTransport | AsyncLocalTransport = (
            AsyncTransport(config.credentials, fast_path=config.fast_path)
            if config.directory is None
            else AsyncLocalTransport(config.directory, config)
        )
        self._shared: SharedTransport | None = None
        """The transport on the background loop, created once a second loop makes a call."""
        self._periodic_tasks: set[asyncio.Task[None]] = set()
        self._cleanups = Cleanups()
        self._closing = Cleanups()
        """Separate from `_cleanups`, which closing waits for."""
        self._watchdog: Watchdog | None = None
        self._is_closed = False
        self._lock = threading.Lock()
        """Guards the choice of a transport, and closing."""
        super().__init__(config, self._channels)

    def after_fork(self) -> None:
        super().after_fork()
        self._lock = threading.Lock()
        # Their event loop and thread belong to the parent.
        self._periodic_tasks, self._watchdog = set(), None
        self._cleanups, self._closing = Cleanups(), Cleanups()

    @staticmethod
    def result_of(awaitable: Awaitable[Result]) -> Awaitable[Result]:
        """Check that a user's function returned an awaitable, and return that."""
        if not inspect.isawaitable(awaitable):
            raise InvalidRequestError("transact awaits fn(tx): define fn with async def")
        return awaitable

    @staticmethod
    async def pause(wait_s: float) -> None:
        """Suspend the calling task."""
        await asyncio.sleep(wait_s)

    @staticmethod
    async def outcome_of(result: Awaitable[Result] | Result) -> Result:
        """Return the result of a user's function, awaiting it if necessary."""
        return await result if inspect.isawaitable(result) else result

    def run(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Coroutine[Any, Any, Result]:
        """Return the coroutine `call(session, *arguments)`."""
        self._check_loop()
        return call(self, *arguments)

    def iterate(
        self, call: Callable[[Session, *Arguments], Batches], *arguments: *Arguments
    ) -> AsyncGenerator[Any, None]:
        """Yield the items of the batches that `call(session, *arguments)` yields."""
        self._check_loop()
        return flatten(call(self, *arguments))

    def open_watch(
        self, items: AsyncGenerator[Result, None], start: WatchStart | None
    ) -> AsyncWatch[Result]:
        """Return a watch, which learns in the background where it starts. Commits wait for that."""
        if start is None:
            return AsyncWatch(items)
        self.watch_starts.add(start)
        stop_learning = self.repeat(0, start.learn)

        def abandon() -> None:
            stop_learning()
            self.watch_starts.discard(start)

        return AsyncWatch(items, partial(self.run, start.commit_ts), abandon)

    def repeat(
        self,
        wait_s: float,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, float | None]],
        *arguments: *Arguments,
    ) -> Callable[[], object]:
        """Like `BlockingSession.repeat`, but in an asyncio task."""

        async def work() -> None:
            delay_s: float | None = wait_s
            while delay_s is not None:
                await asyncio.sleep(delay_s)
                delay_s = await call(self, *arguments)

        task = asyncio.get_running_loop().create_task(work())
        self._periodic_tasks.add(task)
        task.add_done_callback(self._periodic_tasks.discard)
        return task.cancel

    def clean_up(
        self,
        call: Callable[[Session, *Arguments], Coroutine[Any, Any, None]],
        *arguments: *Arguments,
    ) -> None:
        """Call `call(session, *arguments)` once, in a task that `close` waits for."""
        self._cleanups.start(call(self, *arguments))

    @staticmethod
    def is_caller_cancelled() -> bool:
        """Return whether the calling task is unwinding after a cancellation."""
        # The count alone stays up in a task that has caught a cancellation and carried on.
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0 and sys.exception() is not None

    async def detach(self, work: AsyncCleanup, claims: tuple[HeldLease, ...] = ()) -> None:
        """Like `BlockingSession.detach`, but in an asyncio task."""
        task = self._cleanups.start(work())
        for claim in claims:
            claim._cleanups.add(task)
            task.add_done_callback(claim._cleanups.discard)
        await self._cleanups.wait_briefly(task)

    def keep_alive(self, renew: Renew, *leases: HeldLease) -> AbstractContextManager[None]:
        """Renew the leases during a `with` block, even if it blocks the event loop."""
        self._watchdog = self._watchdog or Watchdog(self._blocking_session)
        return self._watchdog.watch(renew, *leases)

    def _blocking_session(self) -> BlockingSession:
        session = BlockingSession(self.config)
        session.nodes.learn_members(list(self.nodes.addresses()))
        return session

    async def close(self) -> None:
        """Finish pending clean-up, then close the channels. Other calls in flight fail."""
        await self._closing.close_with(self._close())

    async def _close(self) -> None:
        await self._cleanups.wait()
        self.search_cache.clear()
        for task in list(self._periodic_tasks):
            if task.get_loop() is asyncio.get_running_loop():
                task.cancel()
            else:
                _call_on(task.get_loop(), task.cancel)
        with self._lock:
            self._is_closed = True
        if self._shared is not None:
            await self._shared.close()
        loop = self._loop
        if loop is None or loop is asyncio.get_running_loop() or loop.is_closed():
            await self._channels.close()
        else:
            _call_on(loop, lambda: loop.create_task(self._channels.close()))

    def _check_loop(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise StatehouseError(
                "no running event loop; use Statehouse() outside asyncio"
            ) from None
        # The local transport serves any event loop, also in a forked process.
        if loop is self._loop or isinstance(self._channels, AsyncLocalTransport):
            return
        forked_process.check()
        if self._shared is not None:
            return
        with self._lock:
            if self._is_closed:
                raise self._channels.client_closed(Certainty.NOT_APPLIED).error
            if self._loop is None and threading.current_thread() is threading.main_thread():
                self._loop = loop
            elif self._shared is None:
                # Calls in flight on the first loop keep their connections.
                config = self.config
                channels = AsyncTransport(config.credentials, fast_path=config.fast_path)
                channels.adopt_cluster(self._channels)
                self.nodes.transport = self._shared = SharedTransport(channels)


def _call_on(loop: asyncio.AbstractEventLoop, call: Callable[[], object]) -> None:
    """Make a call on an event loop, from any thread. Does nothing if the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call)


async def flatten(batches: Batches) -> AsyncGenerator[Any, None]:
    """Yield the items of the batches."""
    async with aclosing(batches):
        async for items in batches:
            for item in items:
                yield item
