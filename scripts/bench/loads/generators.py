"""Closed-loop and open-loop load generators, and the statistics of their latencies."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, Self

from scripts.bench.timing import Timer, percentile

WARM_UP_S: Final = 0.4

Call = Callable[[], Awaitable[object]]


class Window(NamedTuple):
    """The measured interval, on the monotonic clock, which all processes share."""

    start_s: float
    end_s: float

    @classmethod
    def after_warm_up(cls, duration_s: float) -> Self:
        start_s = time.monotonic() + WARM_UP_S
        return cls(start_s, start_s + duration_s)


async def closed_loop(calls: Iterable[Call], window: Window) -> list[float]:
    """Repeat each call in its own task. Returns the latencies of those that end in the window.

    If no call ends in it, the first to end afterwards is included, so that the sample is not empty.
    """
    start_s, end_s = window
    latencies_s = []

    async def repeat(call: Call) -> None:
        while (called_s := time.monotonic()) < end_s:
            await call()
            returned_s = time.monotonic()
            if returned_s >= start_s and (returned_s < end_s or not latencies_s):
                latencies_s.append(returned_s - called_s)

    await asyncio.gather(*map(repeat, calls))
    return latencies_s


async def open_loop(call: Call, window: Window, interval_s: float, phase: float = 0) -> list[float]:
    """Start a call at every interval of the window, whether or not earlier ones have returned.

    Latency counts from the scheduled time, so a stall also shows in the calls that it delays.
    `phase` shifts the schedule by a fraction of the interval.
    """
    start_s, end_s = window

    async def timed(scheduled_s: float) -> float:
        await call()
        return time.monotonic() - scheduled_s

    tasks = []
    async with asyncio.TaskGroup() as group:
        while (scheduled_s := start_s + (len(tasks) + phase) * interval_s) < end_s:
            await asyncio.sleep(scheduled_s - time.monotonic())
            tasks.append(group.create_task(timed(scheduled_s)))
    return [task.result() for task in tasks]


async def run_all(calls: Iterable[Call], concurrency: int = 64) -> None:
    """Make every call once, with bounded concurrency."""
    pending = iter(calls)

    async def drain() -> None:
        for call in pending:
            await call()

    await asyncio.gather(*(drain() for _ in range(concurrency)))


async def elapsed_s(call: Call) -> float:
    """Return the latency of one call."""
    with Timer() as timer:
        await call()
    return timer.seconds


def latency_metrics(latencies_s: Sequence[float], duration_s: float) -> dict[str, float]:
    """Return the throughput and the latency percentiles of a sample."""
    return {
        "per_s": len(latencies_s) / duration_s,
        "p50_ms": percentile(latencies_s, 0.5) * 1000,
        "p99_ms": percentile(latencies_s, 0.99) * 1000,
    }
