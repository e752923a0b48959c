"""Client processes, which generate the load.

A load is an async context manager that yields an object with async methods. Each worker process
opens its own instance, and the benchmark calls their methods over a pipe, with JSON arguments and
results. Any exception ends the worker and fails the section.
"""

import asyncio
import json
import pkgutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import chain, count
from pathlib import Path
from typing import Any, Final, Self

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.generators import Window, latency_metrics
from scripts.bench.machine import cpu_clock
from scripts.bench.run import ROOT, Run

PROCESSES: Final = 4
"""The number of processes over which a fleet of clients is spread."""
CALL_TIMEOUT_S: Final = 300.0
EXIT_TIMEOUT_S: Final = 5.0
OPEN: Final = "open"

_load_ids = count()


class Worker:
    """A client process, which imports the Statehouse of the checkout `release`."""

    def __init__(self, release: Path = ROOT, variables: Mapping[str, str] | None = None) -> None:
        """`variables` are added to its environment."""
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            env={**checkout.environment(release), **(variables or {})},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.pid = self._process.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._process.stdout.closed:
            return
        with suppress(subprocess.TimeoutExpired, BrokenPipeError):
            self._process.communicate(timeout=EXIT_TIMEOUT_S)
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()

    def send(self, *request: Any) -> None:
        print(json.dumps(request), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        if not (line := self._process.stdout.readline()):
            raise BenchmarkError("a client process failed; see its error above")
        return json.loads(line)


def start(run: Run, processes: int = 1) -> list[Worker]:
    """Start workers. Start the servers first: they must end last."""
    return [run.enter(Worker()) for _ in range(processes)]


class Load:
    """One instance of a load in each worker. `factory` receives the worker's number first."""

    def __init__(
        self, workers: Sequence[Worker], factory: Callable[..., Any], *arguments: Any
    ) -> None:
        self._workers = workers
        self.pids = [worker.pid for worker in workers]
        self._id = next(_load_ids)
        name = f"{factory.__module__}:{factory.__name__}"
        for number, worker in enumerate(workers):
            worker.send(self._id, OPEN, name, number, *arguments)
        self.results()

    def begin(self, method: str, *arguments: Any) -> None:
        """Start a method in all workers."""
        for worker in self._workers:
            worker.send(self._id, method, *arguments)

    def results(self) -> list[Any]:
        """Wait for the method that was started, and return each worker's result."""
        return [worker.receive() for worker in self._workers]

    def call(self, method: str, *arguments: Any) -> list[Any]:
        """Run a method in all workers, and return their results."""
        self.begin(method, *arguments)
        return self.results()

    def call_first(self, method: str, *arguments: Any) -> Any:
        """Run a method in the first worker only, and return its result."""
        self._workers[0].send(self._id, method, *arguments)
        return self._workers[0].receive()

    def close(self) -> None:
        """End the workers before the section does, with all their loads."""
        for worker in self._workers:
            worker.close()

    def cpu_clocks(self, server: Any) -> dict[str, Callable[[], float]]:
        """Return clocks of CPU seconds, by the name of the metric that each is for."""
        return {
            "clients_ms": cpu_clock(self.pids),
            "servers_ms": cpu_clock(server.pids),
            "leader_ms": cpu_clock([server.leader_pid()]),
        }

    def sample(self, server: Any, duration_s: float, method: str, *arguments: Any) -> dict:
        """Run a method that takes a `Window` and returns latencies.

        Returns:
            `per_s`, `p50_ms`, `p99_ms`, and the CPU time per operation as `clients_ms`,
            `servers_ms` and `leader_ms`.
        """
        clocks = self.cpu_clocks(server)
        window = Window.after_warm_up(duration_s)
        self.begin(method, window, *arguments)
        time.sleep(max(0, window.start_s - time.monotonic()))
        before = {metric: clock() for metric, clock in clocks.items()}
        # Count CPU time until the last call ends, or an overloaded system would look cheaper.
        latencies_s = list(chain.from_iterable(self.results()))
        after = {metric: clock() for metric, clock in clocks.items()}
        return latency_metrics(latencies_s, duration_s) | {
            metric: (after[metric] - before[metric]) * 1000 / len(latencies_s) for metric in clocks
        }


def call_all(loads: Collection[Load], method: str, *arguments: Any) -> None:
    """Run a method of several loads at once. They must not share a worker."""
    for load in loads:
        load.begin(method, *arguments)
    for load in loads:
        load.results()


async def _serve() -> None:
    loads = {}
    async with AsyncExitStack() as stack:
        # The event loop keeps running between requests, as an application's would.
        while line := await asyncio.to_thread(sys.stdin.readline):
            load_id, method, *arguments = json.loads(line)
            result = None
            async with asyncio.timeout(CALL_TIMEOUT_S):
                if method == OPEN:
                    manager = pkgutil.resolve_name(arguments[0])(*arguments[1:])
                    loads[load_id] = await stack.enter_async_context(manager)
                else:
                    result = await getattr(loads[load_id], method)(*arguments)
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    asyncio.run(_serve())
