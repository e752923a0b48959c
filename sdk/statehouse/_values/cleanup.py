"""Runs asyncio clean-up that must finish although its caller is cancelled.

`Task.cancel` interrupts one `await`, so a `finally` block can still await. anyio, on which
Starlette and FastAPI run, cancels a task again at every `await` until it has left its cancel scope.
Clean-up therefore runs in a task of its own, which no cancel scope knows.
See docs/design/client.md#cancellation.
"""

import asyncio
import logging
import time
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar

Result = TypeVar("Result")

CANCELLED_WAIT_S_MAX: Final = 1.0
"""How long a caller that is being cancelled waits for clean-up."""

CLOSE_WAIT_S_MAX: Final = 5.0
"""How long `close` waits for clean-up. Only an unavailable cluster takes that long."""

_log = logging.getLogger("statehouse")


def cancelled_wait_s(started_s: Iterable[float]) -> float:
    """Return how long a cancelled caller may wait, given when each pending clean-up started.

    It counts from the oldest, so that in an outage nested leases do not add a second each.
    """
    now_s = time.monotonic()
    return max(min(started_s, default=now_s) + CANCELLED_WAIT_S_MAX - now_s, 0.0)


class Cleanups:
    """The clean-up tasks of one object, on any event loop. asyncio keeps no reference to a task."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], float] = {}
        """The pending tasks, and when each started."""

    def start(self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run `work` in the background."""
        task = asyncio.create_task(work)
        self._tasks[task] = time.monotonic()
        task.add_done_callback(self._discard)
        return task

    async def shield(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`. If the caller is cancelled, it goes on in the background."""
        task = self.start(work)
        # Unlike asyncio.shield on newer Pythons, this logs no error after the caller has left.
        await asyncio.wait([task])
        return task.result()

    async def close_with(self, work: Coroutine[Any, Any, None]) -> None:
        """Like `shield`, but a cancellation is held back for up to `CLOSE_WAIT_S_MAX`.

        The event loop often ends right after `close`, and pending clean-up would end with it.
        """
        task = self.start(work)
        give_up_at_s = time.monotonic() + CLOSE_WAIT_S_MAX
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            while not task.done() and (wait_s := give_up_at_s - time.monotonic()) > 0:
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([task], timeout=wait_s)
            raise
        task.result()

    async def wait_briefly(self, task: asyncio.Task[Any]) -> None:
        """Wait for one task, for as long as a cancelled caller may."""
        await asyncio.wait([task], timeout=cancelled_wait_s(self._pending_here().values()))

    async def wait(self) -> None:
        """Wait for the tasks on the running event loop, but no longer than `CLOSE_WAIT_S_MAX`."""
        give_up_at_s = time.monotonic() + CLOSE_WAIT_S_MAX
        while (tasks := self._pending_here()) and (wait_s := give_up_at_s - time.monotonic()) > 0:
            await asyncio.wait(tasks, timeout=wait_s)

    def _pending_here(self) -> dict[asyncio.Task[Any], float]:
        loop, tasks = asyncio.get_running_loop(), self._tasks.copy()
        return {task: started_s for task, started_s in tasks.items() if task.get_loop() is loop}

    def _discard(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        # Retrieve the error, which is expected: for example, the lease had already expired.
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.debug("clean-up failed: %r", error)
