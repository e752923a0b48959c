"""Refuses to use gRPC in a process that was forked while a client was open."""

from __future__ import annotations

import os
import time
import weakref
from pathlib import Path
from typing import Any, Final

from statehouse.errors import ForkedProcessError

_users: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""Everything that has gRPC's threads at work."""

_lost = False

_ENDING_S_MAX: Final = 1.0
"""How long gRPC may take to end its threads after its last channel was closed."""
_THREADS: Final = Path("/proc/self/task")
_NAMES: Final = ("event_engine", "grpc_", "lifeguard")
_left_at_s = float("-inf")
"""When somebody last stopped using gRPC."""


def opened(user: Any) -> None:
    """`user` is about to use gRPC, until it is `closed` or collected."""
    if user not in _users:
        weakref.finalize(user, _note_end).atexit = False
    _users.add(user)


def closed(user: Any) -> None:
    """`user` no longer uses gRPC."""
    _users.discard(user)
    _note_end()


def _note_end() -> None:
    global _left_at_s
    _left_at_s = time.monotonic()


def is_lost() -> bool:
    """Whether gRPC must not be entered: its threads and locks did not survive the fork."""
    return _lost


def check() -> None:
    """Raises ForkedProcessError where gRPC is lost."""
    if _lost:
        raise ForkedProcessError(
            "this process was forked while a Statehouse client was open, which gRPC does not"
            " support; close clients before the fork and create new ones in the child, or start"
            " processes with spawn or forkserver"
        )


def _before_fork() -> None:
    """Waits until gRPC has ended its threads: the child would inherit the locks that they hold."""
    while not _users and time.monotonic() < _left_at_s + _ENDING_S_MAX and _has_threads():
        time.sleep(0.001)


def _has_threads() -> bool:
    """Whether gRPC has threads in this process; only Linux tells."""
    try:
        return any(
            (thread / "comm").read_text().startswith(_NAMES) for thread in _THREADS.iterdir()
        )
    except OSError:  # There is no such folder, or a thread has just ended.
        return _THREADS.exists()


def _after_fork() -> None:
    global _lost
    _lost = _lost or len(_users) > 0


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
