"""A node or the application, on the simulated clock, with its threads run by the scheduler.

Runs in the directory of the run. Its arguments are its name, and then those of the program.
"""

import asyncio
import concurrent.futures
import json
import math
import os
import random
import runpy
import select
import selectors
import socket
import sys
import threading
import time
import uuid
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc.aio
import tally

from scripts.meter.scheduler import DEADLINE
from scripts.meter.shared import SCHEDULER_SOCKET, Shared

_SELECT_S: Final = 50e-6
_EXECUTOR_S_MAX: Final = 5


class _Turns(threading.local):
    """A thread's connection to the scheduler."""

    def __init__(self, name: str, shared: Shared) -> None:
        self._name = name
        self._shared = shared
        self._selector: selectors.EpollSelector | None = None
        self._scheduler: socket.socket | None = None
        self._is_counting = False

    def wait(self, selector: selectors.EpollSelector, timeout_s: float | None) -> None:
        """Let the other threads run, until the selector is ready or the time has passed."""
        if selector is not self._selector:
            self._connect(selector)
        tally.enable(False)
        shared = self._shared
        shared.advance_to(shared.now_s + _SELECT_S)
        deadline_s = math.inf if timeout_s is None else shared.now_s + timeout_s
        while not select.select([selector], [], [], 0)[0] and shared.now_s < deadline_s:
            self._scheduler.send(DEADLINE.pack(deadline_s))
            if not self._scheduler.recv(1):
                os._exit(0)
            if self._is_counting and not shared.is_counting:
                self._save_counts()
            self._is_counting = shared.is_counting
        if self._is_counting:
            # The tracer does this only for frames that begin later.
            frame = sys._getframe()
            while frame := frame.f_back:
                frame.f_trace_opcodes = True
            tally.enable(True)

    def _connect(self, selector: selectors.EpollSelector) -> None:
        if self._scheduler is not None:
            self._scheduler.close()
        self._selector, self._is_counting = selector, False
        self._scheduler = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._scheduler.connect(SCHEDULER_SOCKET)
        name = f"{self._name} {threading.current_thread().name}"
        socket.send_fds(self._scheduler, [name.encode()], [selector.fileno()])
        self._scheduler.recv(1)

    def _save_counts(self) -> None:
        rows = [(code.co_filename, code.co_qualname, *counts) for code, *counts in tally.rows()]
        Path(f"{self._name}.json").write_text(json.dumps(rows))


def _simulate_clocks(shared: Shared) -> None:
    time.monotonic = time.perf_counter = time.thread_time = partial(getattr, shared, "now_s")
    time.monotonic_ns = lambda: int(shared.now_s * 1e9)
    time.time = partial(getattr, shared, "wall_s")
    time.time_ns = partial(getattr, shared, "wall_ns")


def _seed(name: str) -> None:
    ids = random.Random(name)
    uuid.uuid4 = lambda: uuid.UUID(int=ids.getrandbits(128), version=4)
    random.seed(name)


def _take_turns(name: str, shared: Shared) -> None:
    turns, real_select = _Turns(name, shared), selectors.EpollSelector.select

    def scheduled_select(selector: Any, timeout: float | None = None) -> Any:
        turns.wait(selector, timeout)
        return real_select(selector, 0)

    selectors.EpollSelector.select = scheduled_select


def _wait_for_executors() -> None:
    """Their threads never poll, so the caller keeps its turn until the function has returned."""
    default = concurrent.futures.ThreadPoolExecutor(4)

    def run_in_executor(loop: Any, executor: Any, function: Any, *arguments: Any) -> Any:
        future = (executor or default).submit(function, *arguments)
        concurrent.futures.wait([future], _EXECUTOR_S_MAX)
        return asyncio.wrap_future(future, loop=loop)

    asyncio.BaseEventLoop.run_in_executor = run_in_executor


def _count_grpc_calls(shared: Shared) -> None:
    """The threads of gRPC run in real time, so the clock must wait for its calls."""
    call_class = grpc.aio._call.UnaryUnaryCall
    real_start = call_class.__init__

    def start(call: Any, *arguments: Any) -> None:
        real_start(call, *arguments)
        shared.open_grpc_calls += 1
        call.add_done_callback(finish)

    def finish(_call: Any) -> None:
        shared.open_grpc_calls -= 1

    call_class.__init__ = start


def main() -> None:
    name, shared = sys.argv.pop(1), Shared.open(Path())
    _simulate_clocks(shared)
    _seed(name)
    _take_turns(name, shared)
    _wait_for_executors()
    _count_grpc_calls(shared)
    # Imported only now, because modules keep references to the clocks.
    program = "scripts.meter.application" if name == "client" else "statehouse_server.daemon"
    runpy.run_module(program, run_name="__main__")


if __name__ == "__main__":
    main()
