"""Exposes the asyncio client through the blocking interface, so one test covers both clients.

`BlockingAdapter` runs an event loop in its own thread and awaits every call there. It adds no
behavior of its own.
"""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncGenerator

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.aio.group import AsyncGroup
from statehouse._client.aio.subscription import AsyncSubscription

from tests.helpers.waiting import TIMEOUT_S

WRAPPED_TYPES = (AsyncStatehouse, AsyncSubscription)
_EXHAUSTED = object()


class BlockingAdapter:
    """The interface of Statehouse, backed by an AsyncStatehouse."""

    def __init__(self, *arguments, **options):
        self._client = AsyncStatehouse(*arguments, **options)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="test-event-loop")
        self._lock = threading.RLock()
        self._is_shut_down = False
        self._thread.start()

    def __getattr__(self, name):
        return _blocking(getattr(self._client, name), self._wait)

    def with_options(self, **options):
        view = object.__new__(BlockingAdapter)
        vars(view).update(_client=self._client.with_options(**options), _wait=self._wait)
        return view

    def begin_transaction(self, *arguments, **options):
        return _Handle(self._client.begin_transaction(*arguments, **options), self._wait)

    def transact(self, fn, **options):
        async def on_the_loop(tx):
            return await asyncio.to_thread(fn, _Handle(tx, self._wait))

        return self._wait(self._client.transact(on_the_loop, **options))

    def close(self):
        """Close the client. The loop keeps running, so tests can still make calls."""
        self._wait(self._client.close())

    def end(self):
        """Close the client and its loop, and check that no task was leaked."""
        self.close()
        leaked = self._wait(_leaked_tasks())
        self._wait(self._loop.shutdown_asyncgens())
        self._wait(self._loop.shutdown_default_executor())
        with self._lock:
            self._is_shut_down = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()
        assert leaked == [], f"tasks outlive the client: {leaked}"

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.end()

    def _wait(self, awaitable):
        # The garbage collector closes an abandoned iterator in any thread, even the loop's own.
        with self._lock:
            if self._is_shut_down or threading.current_thread() is self._thread:
                awaitable.close()
                raise RuntimeError("the test's event loop is closed, or would wait for itself")
            future = asyncio.run_coroutine_threadsafe(awaitable, self._loop)
        return future.result(TIMEOUT_S)


class _Handle:
    """The blocking interface of an object that belongs to the async client."""

    def __init__(self, inner, wait):
        self._inner = inner
        self._wait = wait

    def __getattr__(self, name):
        return _blocking(getattr(self._inner, name), self._wait)

    def __iter__(self):
        async def start():
            return aiter(self._inner)

        return _iterate(self._wait(start()), self._wait)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        return self._wait(self._inner.__aexit__(*error))

    def __repr__(self):
        return repr(self._inner)


def _blocking(member, wait):
    """Wrap an async method so that calls and iteration block."""
    if isinstance(member, AsyncGroup):
        return _Handle(member, wait)
    if not inspect.ismethod(member):
        return member

    def call(*arguments, **options):
        arguments = [getattr(argument, "_inner", argument) for argument in arguments]
        if inspect.iscoroutinefunction(member):
            result = wait(member(*arguments, **options))
            return _Handle(result, wait) if isinstance(result, WRAPPED_TYPES) else result

        async def invoke():
            return member(*arguments, **options)

        result = wait(invoke())
        return _iterate(result, wait) if isinstance(result, AsyncGenerator) else result

    return call


def _iterate(iterator, wait):
    async def next_item():
        return await anext(iterator, _EXHAUSTED)

    async def close_iterator():
        await iterator.aclose()

    try:
        while (item := wait(next_item())) is not _EXHAUSTED:
            yield item
    finally:
        with contextlib.suppress(RuntimeError):
            wait(close_iterator())


async def _leaked_tasks():
    """Return leaked tasks, after waiting for gRPC's own tasks to finish."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    if tasks:
        _, tasks = await asyncio.wait(tasks, timeout=TIMEOUT_S / 2)
    return list(tasks)
