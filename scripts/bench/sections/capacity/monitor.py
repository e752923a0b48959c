"""Measures what an operation costs a node, and how it affects a client."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import psutil

from scripts.bench import machine
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import Row
from scripts.bench.sections.capacity.store import Store

_SAMPLE_INTERVAL_S: Final = 0.05
_PROBE_INTERVAL_S: Final = 0.1


@dataclass
class Usage:
    """The cost of an operation. Memory is the resident set size, sampled 20 times a second."""

    seconds: float = 0.0
    cpu_s: float = 0.0
    peak_memory_mib: float = 0.0
    stall_s: float = 0.0
    """The slowest commit of a client that commits ten times a second."""

    def rows(self, operation: str) -> Iterator[Row]:
        yield Row.single(f"{operation}: time", "s", self.seconds)
        yield Row.single(f"{operation}: node's CPU time", "s", self.cpu_s)
        yield Row.single(f"{operation}: node's peak memory", "MiB", self.peak_memory_mib)
        yield Row.single(f"{operation}: slowest commit meanwhile", "s", self.stall_s)


def memory_mib(pid: int) -> float:
    return float(psutil.Process(pid).memory_info().rss) / 2**20


@contextmanager
def monitored(store: Store) -> Iterator[Usage]:
    """Measure the store's node during the block. Fails if a commit fails or an election occurs."""
    usage, pid, stopped = Usage(), store.node.pid(), threading.Event()

    def sample_memory() -> None:
        usage.peak_memory_mib = max(usage.peak_memory_mib, memory_mib(pid))

    def commit() -> None:
        started_s = time.monotonic()
        client.increment("probe", "count")
        usage.stall_s = max(usage.stall_s, time.monotonic() - started_s)

    def repeat(action: Callable[[], None], interval_s: float) -> None:
        action()
        while not stopped.wait(interval_s):
            action()

    with store.client() as client, ThreadPoolExecutor() as pool:
        term = client.cluster.status().term
        started_s, started_cpu_s = time.monotonic(), machine.cpu_s([pid])
        observers = [
            pool.submit(repeat, sample_memory, _SAMPLE_INTERVAL_S),
            pool.submit(repeat, commit, _PROBE_INTERVAL_S),
        ]
        try:
            yield usage
        finally:
            stopped.set()
        usage.seconds = time.monotonic() - started_s
        usage.cpu_s = machine.cpu_s([pid]) - started_cpu_s
        for observer in observers:
            observer.result()
        if client.cluster.status().term != term:
            raise BenchmarkError(f"the node lost its leadership; see {store.node.log}")
