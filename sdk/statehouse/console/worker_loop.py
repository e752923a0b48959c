"""Runs the coroutines of one trace in a thread, so that they cannot stall the console.

A page that decodes uses `run_in_worker`, which gives each call a thread. But the calls of a
trace overlap, and share a cache without locks. So they share one thread, with its own event loop.
"""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

Result = TypeVar("Result")


class WorkerLoop:
    """An event loop in a thread that exists only while it has work. Call it from one loop."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls = 0
        self._idle: Future[None] = Future()
        # A cancelled call computes on until its next await, and the next thread waits for that.
        self._one_thread = threading.Lock()

    async def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of a coroutine. Cancelling this call cancels it."""
        if self._loop is None:
            self._loop, self._idle = asyncio.new_event_loop(), Future()
            arguments = self._loop, self._idle
            threading.Thread(None, self._serve, "statehouse-trace", arguments, daemon=True).start()
        self._calls += 1
        try:
            return await asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(coroutine, self._loop)
            )
        finally:
            self._calls -= 1
            if not self._calls:
                self._loop = None
                self._idle.set_result(None)

    def _serve(self, loop: asyncio.AbstractEventLoop, idle: Future[None]) -> None:
        async def until_idle() -> None:
            await asyncio.wrap_future(idle)

        # The lock is released first, because closing the loop may wait for a call to a model.
        with asyncio.Runner(loop_factory=lambda: loop) as runner, self._one_thread:
            runner.run(until_idle())
