"""A node or the application, on the simulated clock, with its threads run by the scheduler.

Runs in the directory of the run. Its arguments are its name, and then those of the program.
"""

import asyncio
import concurrent.futures
import itertools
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

_Source = selectors.EpollSelector | socket.socket
_thread_numbers: Final = itertools.count()


class _Counts:
    """Saves what the threads of a process have counted, whenever a load has ended."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.load = b""

    def switch_to(self, load: bytes) -> None:
        if self.load and load != self.load:
            rows = [(code.co_filename, code.co_qualname, *n) for code, *n in tally.take_rows()]
            Path(f"{self._name}.{self.load.decode()}.json").write_text(json.dumps(rows))
        self.load = load


class _Turns(threading.local):
    """A thread's connection to the scheduler."""

    def __init__(self, name: str, shared: Shared, counts: _Counts) -> None:
        thread_name = threading.current_thread().name
        self._name = f"{name} {thread_name} {next(_thread_numbers)}"
        self.is_read_link = thread_name == "read-link"
        self._shared = shared
        self._counts = counts
        self._source: _Source | None = None
        self._scheduler: socket.socket | None = None

    def wait(self, source: _Source, timeout_s: float | None, cost_s: float) -> None:
        """Let the other threads run, until the source is readable or the time has passed."""
        if source is not self._source:
            self._connect(source)
        tally.enable(False)
        shared = self._shared
        shared.advance_to(shared.now_s + cost_s)
        deadline_s = math.inf if timeout_s is None else shared.now_s + timeout_s
        while not select.select([source], [], [], 0)[0] and shared.now_s < deadline_s:
            self._scheduler.send(DEADLINE.pack(deadline_s))
            self._wait_for_turn()
            self._counts.switch_to(shared.counted_load)
        if self._counts.load:
            # The tracer does this only for frames that begin later.
            frame = sys._getframe()
            while frame := frame.f_back:
                frame.f_trace_opcodes = True
            tally.enable(True)

    def _connect(self, source: _Source) -> None:
        if self._scheduler is not None:
            self._scheduler.close()
        self._source = source
        self._scheduler = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._scheduler.connect(SCHEDULER_SOCKET)
        socket.send_fds(self._scheduler, [self._name.encode()], [source.fileno()])
        self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        if not os.read(self._scheduler.fileno(), 1):
            os._exit(0)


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
    turns = _Turns(name, shared, _Counts(name))
    real_select, real_recv = selectors.EpollSelector.select, socket.socket.recv

    def scheduled_select(selector: Any, timeout: float | None = None) -> Any:
        turns.wait(selector, timeout, _SELECT_S)
        return real_select(selector, 0)

    def scheduled_recv(connection: socket.socket, *arguments: int) -> bytes:
        if turns.is_read_link:  # The threads that confirm reads never poll.
            turns.wait(connection, None, 0)
        return real_recv(connection, *arguments)

    selectors.EpollSelector.select, socket.socket.recv = scheduled_select, scheduled_recv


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
