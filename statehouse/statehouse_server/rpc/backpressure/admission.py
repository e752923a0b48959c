"""Limits how many calls of one kind each user has under way. The others wait in order."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from weakref import WeakValueDictionary

from statehouse_server.rpc.backpressure.scheduler import KEEPALIVE_INTERVAL_S


class Admission:
    """For calls that hold much memory between their turns, which the response budget cannot see."""

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self._semaphores = WeakValueDictionary[str, asyncio.Semaphore]()
        """By user, for as long as the user has such a call."""

    async def stream(
        self, user: str, messages: AsyncGenerator[bytes, None], keepalive: bytes
    ) -> AsyncGenerator[bytes, None]:
        """Yields a keepalive every half second until the call is admitted, then its messages."""
        semaphore = self._semaphores.setdefault(user, asyncio.Semaphore(self._calls_max))
        admitted = asyncio.ensure_future(semaphore.acquire())
        try:
            while True:
                await asyncio.wait((admitted,), timeout=KEEPALIVE_INTERVAL_S)
                if admitted.done():
                    break
                yield keepalive
            async with aclosing(messages):
                async for message in messages:
                    yield message
        finally:
            if not admitted.cancel():
                semaphore.release()
