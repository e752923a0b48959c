"""Crash points: a node is killed the Nth time one of its threads makes a given system call.

strace kills the process on entry to the call, so the call is not executed. Call counts are measured
in an uninterrupted run. --seccomp-bpf would be faster, but with it strace 6.1 injects nothing.
"""

import random
import re
import shutil
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

CALLS = (
    "fdatasync",
    "fsync",
    "rename",
    "pwrite64",
    "write",
    "unlink",
    "ftruncate",
    "mkdir",
    "sendmsg",
)
"""The calls that modify the disk or send messages."""

_LINE = re.compile(r"^(\d+) +([a-z0-9_]+)\(", re.MULTILINE)


@dataclass(frozen=True, slots=True, order=True)
class Point:
    """The `number`th time that a thread makes the system call `call`."""

    call: str
    number: int

    def __str__(self) -> str:
        return f"{self.call} {self.number}"


@dataclass
class SeriesResult:
    """The results of a series of crash points."""

    hit: list[str] = field(default_factory=list)
    missed: list[str] = field(default_factory=list)
    """Points that the run never reached."""
    reopened_s: list[float] = field(default_factory=list)
    """The time that each recovery took."""
    violations: list[str] = field(default_factory=list)


def missing() -> str:
    """Describe the missing prerequisite, or return "" if there is none."""
    return "" if shutil.which("strace") else "the Debian package strace is not installed"


def kill_options(point: Point) -> list[str]:
    """Return the strace options that kill at the point."""
    injection = f"inject={point.call}:signal=KILL:when={point.number}"
    return ["-e", f"trace={point.call}", "-e", injection, "-o", "/dev/null"]


def count_options(trace: Path) -> list[str]:
    """Return the strace options that only log calls."""
    return ["-e", f"trace={','.join(CALLS)}", "-e", "signal=none", "-o", str(trace)]


def count_calls(trace: Path) -> dict[str, int]:
    """Return the highest per-thread count of each call."""
    per_thread = Counter(_LINE.findall(trace.read_text()))
    return {
        call: max([n for (_, c), n in per_thread.items() if c == call], default=0) for call in CALLS
    }


def choose_points(counts: dict[str, int], count: int | None, rng: random.Random) -> list[Point]:
    """Sample points evenly across the calls; return all points if `count` is None."""
    by_call = {
        c: [Point(c, n) for n in range(1, total + 1)] for c, total in counts.items() if total
    }
    if count is None:
        return [point for points in by_call.values() for point in points]
    sample: list[Point] = []
    calls = list(by_call)
    for index in range(count):
        candidates = [point for point in by_call[calls[index % len(calls)]] if point not in sample]
        sample += rng.sample(candidates, min(1, len(candidates)))
    return sample
