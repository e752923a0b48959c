"""Restarts background jobs that fail.

Only for jobs that write no state. The failure of a job that writes state stops the node: see
`start_work` in node/async_bridge.py.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from statehouse_server.logs import Log

_log = Log("supervisor")

_BACKOFF_S_MIN: Final = 0.1
_BACKOFF_S_MAX: Final = 30.0


async def supervise(name: str, job: Callable[[], Awaitable[None]]) -> None:
    """Run `job` until it returns or is cancelled. Log failures and restart it with backoff."""
    backoff_s = _BACKOFF_S_MIN
    while True:
        try:
            return await job()
        except Exception as error:
            _log.error("Background job failed; restarting it", cause=error, job=name)
        await asyncio.sleep(backoff_s)
        backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
