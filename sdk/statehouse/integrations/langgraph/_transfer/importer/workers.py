"""Runs the steps of an import concurrently, and stops all of them after the first failure."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from statehouse.integrations.langgraph._transfer.importer.inventory import Entry

WORKERS: Final = 32
"""Enough for commits to share an fsync, and to hide the network's latency."""

_CHECK_INTERVAL_S: Final = 2.0

Step = Callable[[Entry], Awaitable[None]]


class Workers:
    """The workers of one import, for its threads and for its items.

    Args:
        progress: Is advanced by the `size` of each finished entry. Counting checkpoints gives a
            better estimate than counting threads, of which the newest are often the shortest.
    """

    def __init__(self, progress: Iterable[Any]) -> None:
        self._progress = iter(progress)
        self._failure: Exception | None = None

    async def run(
        self, jobs: Iterable[Awaitable[None]], check: Callable[[], Awaitable[None]]
    ) -> None:
        """Run jobs that call `for_each`. Call `check` regularly, and once more at the end.

        If a job or `check` raises, the steps in progress are finished, and then this raises too.
        """
        running = {asyncio.create_task(self._note_failure(job)) for job in jobs}
        try:
            while running:
                _, running = await asyncio.wait(running, timeout=_CHECK_INTERVAL_S)
                if self._failure is None:
                    await self._note_failure(check())
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        if self._failure is not None:
            raise self._failure

    async def for_each(
        self, entries: Iterable[Entry], step: Step, *, in_order: bool = False
    ) -> None:
        """Run a step for each entry, until anything in the import fails.

        With `in_order`, each step ends before the next one begins.
        """
        remaining = iter(entries)

        async def work() -> None:
            while self._failure is None and (entry := next(remaining, None)):
                await step(entry)
                for _ in range(entry.size):
                    next(self._progress, None)

        count = 1 if in_order else WORKERS
        await asyncio.gather(*(self._note_failure(work()) for _ in range(count)))

    async def _note_failure(self, job: Awaitable[None]) -> None:
        try:
            await job
        except Exception as error:  # `run` raises it
            self._failure = self._failure or error
