"""Measures a node's resource usage."""

import contextlib
import os
import shutil
import time
from pathlib import Path
from typing import NamedTuple

import psutil
from statehouse_cluster.disk.identity import DataDirectory

from statehouse_server import process


class ProcessUsage(NamedTuple):
    """Measurements that are cheap to take."""

    cpu_s: float
    memory_bytes: int
    start_time_s: float
    """Unix time."""


class DiskUsage(NamedTuple):
    """Measurements that may be slow: a disk can hang, and directories can be large."""

    free_bytes: int
    state_bytes: int
    journal_bytes: int
    open_files: int


def process_usage(start_time_s: float) -> ProcessUsage:
    """Measure this process."""
    return ProcessUsage(time.process_time(), process.memory_bytes(), start_time_s)


def disk_usage(directory: DataDirectory) -> DiskUsage:
    """Measure the data directory. Blocks for as long as the disk does."""
    return DiskUsage(
        free_bytes=shutil.disk_usage(directory.path).free,
        state_bytes=_size_bytes(directory.state),
        journal_bytes=_size_bytes(directory.journal),
        open_files=psutil.Process().num_fds(),
    )


def _size_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            # SST files and journal segments may be deleted concurrently.
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total
