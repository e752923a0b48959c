"""CPU time of the servers, the client and everything else, which shows a noisy machine."""

from __future__ import annotations

import os
import time
from operator import sub
from pathlib import Path

from scripts.bench.stats import CpuUsage

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def cpu_s(pids: list[int]) -> float:
    """Return the CPU seconds used so far by these processes and their descendants."""
    parents, used_ticks = _all_processes()
    roots = set(pids)
    total = 0
    for pid, ticks in used_ticks.items():
        ancestor: int | None = pid
        while ancestor and ancestor not in roots:
            ancestor = parents.get(ancestor)
        if ancestor:
            total += ticks
    return total / TICKS_PER_SECOND


def _all_processes() -> tuple[dict[int, int], dict[int, int]]:
    parents, used_ticks = {}, {}
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            # The command name may contain any character, so parse after its closing parenthesis.
            fields = (directory / "stat").read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        pid = int(directory.name)
        parents[pid] = int(fields[1])
        used_ticks[pid] = int(fields[11]) + int(fields[12])
    return parents, used_ticks


def _busy_s() -> float:
    """Return the machine's non-idle CPU seconds since boot, including steal time."""
    user, nice, system, _idle, _waiting, *interrupts = _first_line_of_stat()
    return (user + nice + system + sum(interrupts[:3])) / TICKS_PER_SECOND


def _first_line_of_stat() -> list[int]:
    with Path("/proc/stat").open() as lines:
        return [int(field) for field in lines.readline().split()[1:]]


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
