"""One wakeup for all of a node's polling jobs. Waking up costs more than any of their checks."""

import asyncio
from typing import Final

TICK_S: Final = 0.25


async def next_tick(interval_s: float = TICK_S) -> None:
    """Sleep until the event loop's clock reaches the next multiple of the interval.

    All jobs whose interval is a multiple of `TICK_S` therefore run in the same loop iteration.
    """
    await asyncio.sleep(until_tick_s(interval_s))


def until_tick_s(interval_s: float) -> float:
    """Return the seconds for which `next_tick` would sleep."""
    return interval_s - asyncio.get_running_loop().time() % interval_s
