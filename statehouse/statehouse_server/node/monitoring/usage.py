"""Measures what a node takes of its machine."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from typing import TYPE_CHECKING, NamedTuple

from statehouse_server import process

if TYPE_CHECKING:
    from pathlib import Path

    from statehouse_cluster.disk.identity import DataDirectory


class ProcessUsage(NamedTuple):
    """What is quick to ask."""

    cpu_s: float
    memory_bytes: int
    start_time_s: float
    """Since 1970 UTC."""


class DiskUsage(NamedTuple):
    """What may take long: a disk can hang, and directories can be large."""

    free_bytes: int
    state_bytes: int
    journal_bytes: int
    open_files: int


def process_usage(start_time_s: float) -> ProcessUsage:
    """The usage of this process now."""
    return ProcessUsage(time.process_time(), process.memory_bytes(), start_time_s)


def disk_usage(directory: DataDirectory) -> DiskUsage:
    """Measures the data directory; may block for as long as the disk does."""
    return DiskUsage(
        free_bytes=shutil.disk_usage(directory.path).free,
        state_bytes=_size_bytes(directory.state),
        journal_bytes=_size_bytes(directory.journal),
        open_files=len(os.listdir("/proc/self/fd")),
    )


def _size_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            # Tables and segments come and go meanwhile.
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total
