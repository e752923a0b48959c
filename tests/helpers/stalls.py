"""Detects stalls of the machine or a node, which can cause an election without any fault."""

import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Self, TypeVar

import psutil

from tests.helpers.platforms import IS_LINUX

T = TypeVar("T")

POLL_INTERVAL_S = 0.05
STALL_S = 0.5
"""The stall threshold: half the minimum election timeout, because polling underestimates stalls."""


class StallDetector:
    """Context manager that detects stalls of this process, a disk or the given processes."""

    def __init__(self, directory: Path, pids: Iterable[int] = ()) -> None:
        self._directory = directory
        self._pids = tuple(pids)
        self._longest_stall_s = 0.0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="stall-detector")

    @property
    def stalled(self) -> bool:
        """Whether a stall was long enough to cause an election."""
        return self._longest_stall_s > STALL_S

    def _watch(self) -> None:
        timeslices: dict[int, int] = {}
        scheduled_at_s: dict[int, float] = {}
        with tempfile.TemporaryFile(dir=self._directory) as file:
            is_stopped, before_s = False, time.monotonic()
            while not is_stopped:
                is_stopped = self._stopped.wait(POLL_INTERVAL_S)
                os.pwrite(file.fileno(), b"x", 0)
                os.fsync(file.fileno())
                now_s = time.monotonic()
                for pid in self._pids:
                    if (count := _timeslices(pid)) != timeslices.get(pid):
                        timeslices[pid], scheduled_at_s[pid] = count, now_s
                longest_s = now_s - min([before_s, *scheduled_at_s.values()])
                self._longest_stall_s, before_s = max(self._longest_stall_s, longest_s), now_s

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()


def retry_after_stall(
    directory: Path, action: Callable[[], T], failure: type[Exception]
) -> tuple[T, StallDetector]:
    """Return the result of `action` and the detector that monitored it.

    Benchmark clients do not fail over to a new leader, so `action` is repeated if it raises
    `failure` after a stall.
    """
    while True:
        detector = StallDetector(directory)
        try:
            with detector:
                return action(), detector
        except failure:
            if not detector.stalled:
                raise


def _timeslices(pid: int) -> int:
    """Return how often the threads of a process have been scheduled on a CPU."""
    if not IS_LINUX:
        try:
            return sum(psutil.Process(pid).num_ctx_switches())
        except psutil.NoSuchProcess:
            return 0
    count = 0
    for thread in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        try:
            count += int(thread.read_text().split()[2])
        except (FileNotFoundError, ProcessLookupError):
            continue
    return count
