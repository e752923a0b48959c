"""`GET /v1/health`. It needs no token, so its callers must not multiply the database's load."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from statehouse import UnavailableError

REUSE_S: Final = 1.0


class HealthCheck:
    """Runs one probe at a time, and reuses its result briefly."""

    def __init__(self, probe: Callable[[], Awaitable[bool]]) -> None:
        self._probe = probe
        self._lock = asyncio.Lock()
        self._is_ready, self._probed_s = False, -math.inf

    async def require_ready(self) -> None:
        async with self._lock:
            if time.monotonic() > self._probed_s + REUSE_S:
                self._is_ready = await self._probe()
                self._probed_s = time.monotonic()
        if not self._is_ready:
            raise UnavailableError(
                "the gateway reaches no node that is ready; run `statehousectl health` on its host"
            )
