"""Describes the machine, and measures the CPU time of processes."""

import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from scripts.bench.checkout import release_name
from scripts.bench.results import BUSY, MACHINE_STATE, RELEASE
from scripts.bench.run import ROOT
from scripts.bench.timing import elapsed_ms, percentile

SYNCS: Final = 100
SYNC_BYTES: Final = 4096
IDLE_PROBES: Final = 10
IDLE_PROBE_S: Final = 0.3
BUSY_PERCENT: Final = 25


def describe(directory: Path) -> dict[str, str]:
    """Describe this checkout, the machine, and the disk that holds the directory."""
    from statehouse import __version__  # `--show` works without the client's dependencies.

    # Cleaning up after the previous section may take a moment.
    is_busy = all(psutil.cpu_percent(IDLE_PROBE_S) > BUSY_PERCENT for _ in range(IDLE_PROBES))
    return {
        "Date": time.strftime("%Y-%m-%d", time.gmtime()),
        RELEASE: release_name(__version__),
        "Statehouse": f"commit {git('rev-parse', '--short=8', 'HEAD') or 'unknown'}",
        "CPUs": f"{os.cpu_count()} x {_cpu_model()}",
        "Memory": f"{psutil.virtual_memory().total / 2**30:.0f} GiB",
        "System": f"{platform.system()} {platform.release()}, Python {platform.python_version()}",
        "fsync of 4 KiB": f"{_fsync_ms(directory):.1f} ms",
        MACHINE_STATE: BUSY if is_busy else "idle",
    }


def git(*arguments: str) -> str:
    """Return the output of a git command in this checkout, or "" if it fails."""
    command = ["git", "-C", ROOT, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def cpu_clock(pids: Iterable[int]) -> Callable[[], float]:
    """Return a clock of the CPU seconds of these processes and their current descendants.

    Finding the descendants is slow, so it is done once, and not when the clock is read.
    """
    roots = [psutil.Process(pid) for pid in pids]
    processes = [process for root in roots for process in (root, *root.children(recursive=True))]
    used_s = dict.fromkeys(processes, 0.0)

    def read() -> float:
        for process in processes:
            # A process that has ended keeps its last reading.
            with suppress(psutil.NoSuchProcess, OSError):
                used_s[process] = _process_cpu_s(process)
        return sum(used_s.values())

    return read


def _process_cpu_s(process: psutil.Process) -> float:
    if sys.platform == "linux":
        # psutil's times advance in steps of 10 ms. This is the id that clock_getcpuclockid(3)
        # returns for the process's exact clock, which Python does not expose.
        return time.clock_gettime(~process.pid << 3 | 2)
    times = process.cpu_times()
    return times.user + times.system


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time used so far by these processes and their running descendants."""
    return cpu_clock(pids)()


def peak_memory_mib(pid: int) -> float:
    """Return the largest resident size that a process has had. Linux only."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) / 1024


def _cpu_model() -> str:
    with suppress(FileNotFoundError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def _fsync_ms(directory: Path) -> float:
    probe = directory / "fsync"
    durations_ms = []
    with probe.open("wb", buffering=0) as file:
        for _ in range(SYNCS):
            file.write(bytes(SYNC_BYTES))
            durations_ms.append(elapsed_ms(os.fsync, file.fileno()))
    probe.unlink()
    return percentile(durations_ms, 0.5)
