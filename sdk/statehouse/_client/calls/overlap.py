"""Runs the jobs of a backtest, several at a time: in threads, or in asyncio tasks.

A job starts only once a slot is free, so nothing is queued that an interruption would have to
withdraw. Progress is reported, and a job's exception is raised, in the caller's thread or task.
"""

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue
from typing import Any, Final, Self

from statehouse._client.calls.backtest import Backtest
from statehouse._client.session.drivers import Arguments

_WAKE_INTERVAL_S: Final = 0.1
"""A signal that arrives just before a thread begins to wait is handled only once it wakes."""


class Overlap:
    """A block that starts jobs, and ends when they have. With a limit of 1, it uses no thread."""

    def __init__(self, backtest: Backtest) -> None:
        self._backtest = backtest
        self._pool = ThreadPoolExecutor(backtest.concurrency, "statehouse-rerun")
        self._ended: SimpleQueue[Future[Any]] = SimpleQueue()
        self._running = 0

    def __enter__(self) -> Self:
        return self

    def start(self, job: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
        """Start a job. If it takes the last slot, wait for one to end."""
        if self._backtest.concurrency == 1:
            job(*arguments)
            self._backtest.advance()
            return
        future = self._pool.submit(contextvars.copy_context().run, lambda: job(*arguments))
        self._running += 1
        future.add_done_callback(self._ended.put)
        while self._running == self._backtest.concurrency or not self._ended.empty():
            self._collect()

    def _collect(self) -> None:
        try:
            future = self._ended.get(timeout=_WAKE_INTERVAL_S)
        except Empty:
            return
        future.result()
        self._running -= 1
        self._backtest.advance()

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            while kind is None and self._running:
                self._collect()
        finally:
            self._backtest.shared.has_ended = True
            self._pool.shutdown(cancel_futures=True)


class AsyncOverlap:
    """An `Overlap` for asyncio. After an exception, it cancels the jobs that are running."""

    def __init__(self, backtest: Backtest) -> None:
        self._backtest = backtest
        self._ended: asyncio.Queue[asyncio.Task[Any]] = asyncio.Queue()
        self._running: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def start(
        self, job: Callable[[*Arguments], Coroutine[Any, Any, object]], *arguments: *Arguments
    ) -> None:
        """Start a job. If it takes the last slot, wait for one to end."""
        if self._backtest.concurrency == 1:
            await job(*arguments)
            self._backtest.advance()
            return
        task = asyncio.create_task(job(*arguments))
        self._running.add(task)
        task.add_done_callback(self._ended.put_nowait)
        while len(self._running) == self._backtest.concurrency or not self._ended.empty():
            await self._collect()

    async def _collect(self) -> None:
        task = await self._ended.get()
        self._running.remove(task)
        task.result()
        self._backtest.advance()

    async def __aexit__(self, kind: object, *_: object) -> None:
        try:
            while kind is None and self._running:
                await self._collect()
        finally:
            self._backtest.shared.has_ended = True
            for task in self._running:
                task.cancel()
            if self._running:
                await asyncio.gather(*self._running, return_exceptions=True)
