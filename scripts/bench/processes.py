"""CPU time of the servers, the client and everything else, which shows a noisy machine."""

import os
import time
from contextlib import suppress
from operator import sub

import psutil

from scripts.bench.stats import CpuUsage


def cpu_s(pids: list[int]) -> float:
    """Return the CPU seconds used so far by these processes and their descendants."""
    processes: set[psutil.Process] = set()
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(pid)
            processes |= {root, *root.children(recursive=True)}
    total_s = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total_s += times.user + times.system
    return total_s


def _busy_s() -> float:
    """Return the machine's non-idle CPU seconds since boot, including steal time."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq + times.steal


class Usage:
    """CPU time between the first and the last `read`."""

    def __init__(self, server_pids: list[int]) -> None:
        self._server_pids = server_pids
        self._readings: list[tuple[float, float, float, float]] = []

    def read(self) -> None:
        """Take a reading."""
        server_s = cpu_s(self._server_pids)
        self._readings.append((time.perf_counter(), time.process_time(), server_s, _busy_s()))

    def cpu_usage(self) -> CpuUsage:
        """Return the CPU time by consumer."""
        first, last = self._readings[0], self._readings[-1]
        duration_s, client_s, server_s, busy_s = map(sub, last, first)
        available_s = duration_s * (os.cpu_count() or 1)
        # The kernel counts in ticks, so the difference can be slightly negative.
        return CpuUsage(client_s, server_s, max(0.0, busy_s - client_s - server_s) / available_s)
