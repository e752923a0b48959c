"""Logs the call or background job that has blocked the event loop for over a second.

asyncio times its callbacks only in debug mode, which is too slow for production. So the loop notes
the time of each tick, and while a tick is overdue, a thread samples which task is running.
"""

import asyncio
import threading
import time
from collections import Counter
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from statehouse_server.logs import Log
from statehouse_server.ticks import TICK_S, next_tick

SLOW_S: Final = 1.0
_OVERDUE_S: Final = 1.5 * TICK_S
_IDLE_INTERVAL_S: Final = 0.5
_SAMPLE_INTERVAL_S: Final = 0.05
_NAME_CHARACTERS_MAX: Final = 256

_log = Log("node")


class _Work(NamedTuple):
    operation: str
    namespace: str = ""
    agent: str = ""
    user: str = ""


_UNKNOWN: Final = _Work("unknown")

_calls: WeakKeyDictionary[asyncio.Task[Any], tuple[str, str, str, str]] = WeakKeyDictionary()
"""The fields of each task's `_Work`. Every read adds one, and a plain tuple is cheaper."""


def name_call(method: str, request: object, user: str) -> None:
    """Note the call that the current task serves from now on. The request is not kept."""
    if task := asyncio.current_task():
        namespace = getattr(request, "namespace", "")[:_NAME_CHARACTERS_MAX]
        agent = getattr(request, "agent_id", "")[:_NAME_CHARACTERS_MAX]
        _calls[task] = method, namespace, agent, user


class SlowCallbackLog:
    """Watches the event loop on which it is created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stop = threading.Event()
        self._ticked_s = time.monotonic()
        self._samples: list[_Work] = []

    async def run(self) -> None:
        """Log each time that the loop was blocked, once it runs again. Runs until cancelled."""
        threading.Thread(target=self._sample, name="slow-callbacks", daemon=True).start()
        try:
            while True:
                self._ticked_s, self._samples = time.monotonic(), []
                cpu_before_s = time.thread_time()
                await next_tick()
                elapsed_s = time.monotonic() - self._ticked_s
                if elapsed_s > SLOW_S:
                    self._report(elapsed_s, time.thread_time() - cpu_before_s)
        finally:
            self._stop.set()

    def _report(self, elapsed_s: float, cpu_s: float) -> None:
        work = _majority_of(self._samples.copy())
        names = {field: name for field, name in work._asdict().items() if name}
        _log.warning(
            "The event loop was blocked",
            **names,
            seconds=round(elapsed_s, 1),
            cpu_seconds=round(cpu_s, 1),
        )

    def _sample(self) -> None:
        is_overdue = False
        while not self._stop.wait(_SAMPLE_INTERVAL_S if is_overdue else _IDLE_INTERVAL_S):
            if not self._loop.is_running():
                return
            is_overdue = time.monotonic() - self._ticked_s > _OVERDUE_S
            if is_overdue:
                self._samples.append(_work_of(asyncio.current_task(self._loop)))


def _work_of(task: asyncio.Task[Any] | None) -> _Work:
    if task is None:
        return _UNKNOWN
    if call := _calls.get(task):
        return _Work(*call)
    return _Work(getattr(task.get_coro(), "__qualname__", _UNKNOWN.operation))


def _majority_of(samples: list[_Work]) -> _Work:
    """Name only work that took most of the time. If many short calls add up, none is to blame."""
    for work, count in Counter(samples).items():
        if 2 * count > len(samples):
            return work
    return _UNKNOWN
