"""CPU, memory and disk usage of a node."""

from pathlib import Path

import psutil


def cpu_s(pid: int) -> float:
    """Return the user and system CPU seconds that the process has used."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def memory_mib(pid: int) -> float:
    """Return the resident set size of the process."""
    return float(psutil.Process(pid).memory_info().rss) / 2**20


def tree_bytes(directory: Path) -> int:
    """Return the total size of the files under a directory."""
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
