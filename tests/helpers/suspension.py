"""Waits until a task is blocked at a known place.

A test that claims "this has not happened yet" does so once the code has provably begun to wait.
After a sleep, the claim would also hold for code that a slow machine has not started yet.
"""

import asyncio
import gc
from collections.abc import Callable
from types import CoroutineType
from typing import Any

Function = Callable[..., Any]


async def until_suspended_in(
    function: Function, *, awaiting: Function | None = None, calls: int = 1
) -> None:
    """Return once that many calls of a coroutine function are suspended, each in `awaiting`."""

    def is_suspended(call: object) -> bool:
        if not isinstance(call, CoroutineType) or call.cr_await is None:
            return False
        return awaiting is None or getattr(call.cr_await, "cr_code", None) is awaiting.__code__

    # A task's stack cannot be followed through gRPC's compiled coroutines.
    while sum(map(is_suspended, gc.get_referrers(function.__code__))) < calls:
        await asyncio.sleep(0.005)
