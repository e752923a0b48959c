"""Runs asyncio clean-up that must finish although its caller is cancelled.

`Task.cancel` interrupts one `await`, so a `finally` block can still await. anyio, on which
Starlette and FastAPI run, cancels a task again at every `await` until it has left its cancel scope.
Clean-up therefore runs in a task of its own, which no cancel scope knows.
See docs/design/client.md#cancellation.
"""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any, TypeVar

Result = TypeVar("Result")

_log = logging.getLogger("statehouse")


class Cleanups:
    """The clean-up tasks of one object, on any event loop. asyncio keeps no reference to a task."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run `work` in the background."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._discard)
        return task

    async def shield(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`. If the caller is cancelled, it goes on in the background."""
        task = self.start(work)
        # Unlike asyncio.shield on newer Pythons, this logs no error after the caller has left.
        await asyncio.wait([task])
        return task.result()

    async def wait(self, timeout_s: float) -> None:
        """Wait for the tasks on the running event loop, but no longer than `timeout_s`."""
        loop = asyncio.get_running_loop()
        tasks = [task for task in self._tasks.copy() if task.get_loop() is loop]
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)

    def _discard(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        # Retrieve the error, which is expected: for example, the lease had already expired.
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.debug("clean-up failed: %r", error)
