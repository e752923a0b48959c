"""A closed-loop load generator that records the latency of each call.

Callers run through a warm-up and then, without a pause, through the measurement window. Each sends
its next request when it has the previous response, so a slow system gets less load instead of a
growing queue.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

Call = Callable[[], Awaitable[object]]
BlockingCall = Callable[[], object]

CALLERS_END_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.02


@dataclass(slots=True)
class Window:
    """The measurement window and its latencies. It stays open until at least one call completes."""

    warm_up_s: float
    measure_s: float
    on_edge: Callable[[], None] = lambda: None
    """Called when the window opens and when it closes."""
    is_open: bool = False
    is_finished: bool = False
    opened_s: float = 0.0
    closed_s: float = 0.0
    latencies_s: list[float] = field(default_factory=list)

    @property
    def duration_s(self) -> float:
        return self.closed_s - self.opened_s

    def run(self) -> Iterator[float]:
        """Open and close the window, yielding how long the caller should sleep in between."""
        yield self.warm_up_s
        self.on_edge()
        self.is_open, self.opened_s = True, time.perf_counter()
        yield self.measure_s
        # A slow disk can outlast the window, and a sample needs at least one response.
        while not self.latencies_s and time.perf_counter() < self.opened_s + CALLERS_END_TIMEOUT_S:
            yield POLL_INTERVAL_S
        self.is_open, self.closed_s = False, time.perf_counter()
        self.on_edge()
        self.is_finished = True


async def run_in_tasks(calls: list[Call], window: Window) -> None:
    """Repeat each call in its own task; the first error cancels all of them."""

    async def timer() -> None:
        for wait_s in window.run():
            await asyncio.sleep(wait_s)

    async with asyncio.TaskGroup() as group:
        group.create_task(timer())
        for call in calls:
            group.create_task(_call_repeatedly(call, window))


async def _call_repeatedly(call: Call, window: Window) -> None:
    while not window.is_finished:
        started_s = time.perf_counter()
        await call()
        if window.is_open:
            window.latencies_s.append(time.perf_counter() - started_s)


def run_in_threads(calls: list[BlockingCall], window: Window) -> None:
    """Repeat each call in its own thread; raise the first error after all have stopped."""
    errors: list[Exception] = []

    def call_repeatedly(call: BlockingCall) -> None:
        try:
            while not window.is_finished:
                started_s = time.perf_counter()
                call()
                if window.is_open:
                    window.latencies_s.append(time.perf_counter() - started_s)
        except Exception as error:
            errors.append(error)

    threads = [
        threading.Thread(target=call_repeatedly, args=(call,), daemon=True) for call in calls
    ]
    for thread in threads:
        thread.start()
    for wait_s in window.run():
        time.sleep(wait_s)
        if errors:
            window.is_finished = True
            break
    for thread in threads:
        thread.join(CALLERS_END_TIMEOUT_S)
        if thread.is_alive():
            raise TimeoutError(f"a caller got no response in {CALLERS_END_TIMEOUT_S:g} s")
    if errors:
        raise errors[0]
