"""Slows down clients that exceed a quota.

An error costs nearly as much as a response, so immediate retries would slow other clients.
"""

import asyncio
from typing import Final

_DELAY_S: Final = 0.01
_DELAY_S_MAX: Final = 1.0


class QuotaDelay:
    """Waits 10 ms for each quota error that is being delayed, up to a second.

    Each wait is longer than the one before, so that the clients do not all return at once.
    """

    def __init__(self) -> None:
        self.errors = 0
        """The number of errors that are being delayed."""

    async def wait(self, errors: int = 1) -> float:
        """Wait on account of this many errors, and return the delay in seconds."""
        self.errors += errors
        delay_s = min(self.errors * _DELAY_S, _DELAY_S_MAX)
        try:
            await asyncio.sleep(delay_s)
        finally:
            self.errors -= errors
        return delay_s
