"""Describes the benchmark machine, including its fsync latency."""

import os
import platform
import time
from pathlib import Path
from statistics import median

import psutil

SYNCS = 200
SYNC_BYTES = 4096


def describe(directory: Path) -> dict[str, str]:
    """Describe the CPUs, memory, operating system and the disk that holds the directory."""
    sync_us = _sync_us(directory)
    return {
        "CPUs": f"{os.cpu_count()} x {_cpu_model()}",
        "memory": f"{psutil.virtual_memory().total / 2**30:.0f} GiB",
        "system": f"Linux {platform.release()}, Python {platform.python_version()}",
        "disk": f"{_file_system(directory)}, fdatasync of 4 KiB: {sync_us:.0f} us (median)",
    }


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _file_system(directory: Path) -> str:
    """Return the type of the file system that contains the directory."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    resolved = directory.resolve()
    parents = [fields for fields in mounts if resolved.is_relative_to(fields[1])]
    return max(parents, key=lambda fields: len(fields[1]))[2] if parents else "unknown"


def _sync_us(directory: Path) -> float:
    probe = directory / "sync"
    durations_us = []
    with probe.open("wb", buffering=0) as file:
        for _ in range(SYNCS):
            file.write(bytes(SYNC_BYTES))
            started_ns = time.perf_counter_ns()
            os.fdatasync(file.fileno())
            durations_us.append((time.perf_counter_ns() - started_ns) / 1000)
    probe.unlink()
    return median(durations_us)
