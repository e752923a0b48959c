"""Notices when a machine or a node stood still: a leader may lose its lead by that alone."""

from __future__ import annotations

import os
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Self, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

T = TypeVar("T")

LOOK_S = 0.05
SILENCE_S = 0.5
"""Half of what makes a follower campaign: all may have stood still for a little longer."""


class StallDetector:
    """`with` watches this process, the disk of a folder, and processes that never rest for long."""

    def __init__(self, folder: Path, pids: Iterable[int] = ()) -> None:
        self._folder = folder
        self._pids = tuple(pids)
        self._longest_s = 0.0
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="standstill")

    @property
    def stalled(self) -> bool:
        """Whether a leader may have lost its lead by it."""
        return self._longest_s > SILENCE_S

    def _watch(self) -> None:
        turns: dict[int, int] = {}
        moved_s: dict[int, float] = {}
        with tempfile.TemporaryFile(dir=self._folder) as file:
            is_over, before_s = False, time.monotonic()
            while not is_over:
                is_over = self._over.wait(LOOK_S)
                os.pwrite(file.fileno(), b"x", 0)
                os.fsync(file.fileno())
                now_s = time.monotonic()
                for pid in self._pids:
                    if (count := _turns(pid)) != turns.get(pid):
                        turns[pid], moved_s[pid] = count, now_s
                longest_s = now_s - min([before_s, *moved_s.values()])
                self._longest_s, before_s = max(self._longest_s, longest_s), now_s

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()


def measured(
    folder: Path, measure: Callable[[], T], failure: type[Exception]
) -> tuple[T, StallDetector]:
    """What `measure` returns, and what stood still meanwhile.

    Clients that measure do not look for another leader: where one of them fails because the machine
    stood still, all is measured again.
    """
    while True:
        standstill = StallDetector(folder)
        try:
            with standstill:
                return measure(), standstill
        except failure:
            if not standstill.stalled:
                raise


def _turns(pid: int) -> int:
    """How often the threads of a process have had a processor."""
    count = 0
    for thread in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        try:
            count += int(thread.read_text().split()[2])
        except (FileNotFoundError, ProcessLookupError):
            continue
    return count
