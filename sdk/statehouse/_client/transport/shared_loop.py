"""Lets one asyncio client serve any number of event loops, in any threads.

A connection is bound to the event loop that opened it, and gRPC never releases a loop that it has
used. All connections therefore run on one background loop, so the callers' loops can be freed.
"""

import asyncio
import os
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Coroutine
from typing import Any, TypeVar

from statehouse._client.transport.aio import AsyncTransport

Result = TypeVar("Result")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


class SharedTransport:
    """Runs the calls of an `AsyncTransport` on the background loop. Thread-safe."""

    has_exchange = True

    def __init__(self, transport: AsyncTransport) -> None:
        self._transport = transport
        self.sleep = transport.sleep
        self.require_recheck = transport.require_recheck
        self.take_members_checksum = transport.take_members_checksum
        self.redial = transport.redial
        weakref.finalize(self, _close_soon, transport).atexit = False

    @property
    def cluster_id(self) -> str:
        return self._transport.cluster_id

    @property
    def is_cluster_pinned(self) -> bool:
        return self._transport.is_cluster_pinned

    @is_cluster_pinned.setter
    def is_cluster_pinned(self, is_cluster_pinned: bool) -> None:
        self._transport.is_cluster_pinned = is_cluster_pinned

    async def call(self, *arguments: Any) -> Any:
        return await _forward(self._transport.call(*arguments))

    async def status(self, *arguments: Any) -> Any:
        return await _forward(self._transport.status(*arguments))

    async def stream(self, *arguments: Any) -> AsyncGenerator[Any, None]:
        # When this generator is closed, the background loop's finalizer closes `messages`. An
        # explicit aclose() would collide with a read that is still being cancelled.
        messages = self._transport.stream(*arguments)
        while (message := await _forward(_next(messages))) is not None:
            yield message

    async def close(self) -> None:
        await _forward(self._transport.close())


async def _next(messages: AsyncGenerator[Any, None]) -> Any:
    return await anext(messages, None)


def _forward(work: Coroutine[Any, Any, Result]) -> Awaitable[Result]:
    """Run `work` on the background loop. Cancelling the result cancels it there."""
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, _background_loop()))


def _close_soon(transport: AsyncTransport) -> None:
    """Close the connections of a discarded client. Takes no lock, because finalizers call it."""
    if (loop := _loop) is not None:
        loop.call_soon_threadsafe(lambda: loop.create_task(transport.close()))


def _background_loop() -> asyncio.AbstractEventLoop:
    global _loop
    with _lock:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="statehouse-io", daemon=True).start()
        return _loop


def _after_fork() -> None:
    global _lock, _loop
    _lock, _loop = threading.Lock(), None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
