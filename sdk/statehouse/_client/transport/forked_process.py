"""Prevents the use of gRPC in a process that was forked while a client was open."""

import os
import sys
import threading
import time
import weakref
from types import FrameType
from typing import Any, Final

from statehouse_platform.process import thread_count, thread_ids

from statehouse.errors import ForkedProcessError

_users: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The objects that keep gRPC's threads running."""

_grpc_unusable = False

_SHUTDOWN_S_MAX: Final = 1.0
"""How long gRPC may take to stop its threads after its last channel is closed."""
_SHUTDOWN_S_TYPICAL: Final = 0.25
"""How long to wait for that on systems that do not list threads."""
_earlier_threads: Final[set[int]] = set()
"""The ids of the threads that ran before the first channel was opened, such as NumPy's."""
_last_closed_s = float("-inf")
"""When an object last stopped using gRPC."""


def opened(user: Any) -> None:
    """Register `user` as using gRPC until it is `closed` or garbage-collected."""
    if not _earlier_threads:
        _earlier_threads.update(thread_ids())
    if user not in _users:
        weakref.finalize(user, _record_close).atexit = False
    _users.add(user)


def closed(user: Any) -> None:
    """Record that `user` no longer uses gRPC."""
    _users.discard(user)
    _record_close()


def _record_close() -> None:
    global _last_closed_s
    _last_closed_s = time.monotonic()


def is_grpc_unusable() -> bool:
    """Return whether gRPC is unusable because its threads and locks did not survive a fork."""
    return _grpc_unusable


def check() -> None:
    """Raise ForkedProcessError if gRPC is unusable in this process."""
    if _grpc_unusable:
        raise ForkedProcessError(
            "this process was forked while a Statehouse client was open, which gRPC does not"
            " support; close clients before the fork and create new ones in the child, make the"
            " first call only after the fork, or start processes with spawn or forkserver"
        )


def _before_fork() -> None:
    """Wait for gRPC's threads to exit, so that the child does not inherit held locks."""
    while not _users and time.monotonic() < _last_closed_s + _SHUTDOWN_S_MAX and _has_threads():
        time.sleep(0.001)


def _has_threads() -> bool:
    """Return whether gRPC may have threads in this process.

    Names do not tell: grpcio's Python threads have default names, and the thread that shuts gRPC
    down has its creator's name until it first runs. So every thread counts, unless it is older than
    the first channel or runs the application's code.
    """
    unrelated = _earlier_threads | _application_threads()
    total = thread_count()
    if total is None:
        return time.monotonic() < _last_closed_s + _SHUTDOWN_S_TYPICAL
    # Compare with the count, so that a thread that the listing misses only prolongs the wait.
    return total > len(thread_ids() & unrelated)


def _application_threads() -> set[int]:
    """Return the native ids of the Python threads that run a function of the application.

    Such a thread may never exit. If a fork waited for it, the thread could open a client meanwhile,
    and the child could then not use gRPC.
    """
    # Keep no frame in a variable: it would form a cycle, and could keep a channel alive.
    packages = {ident: _package_of_target(frame) for ident, frame in sys._current_frames().items()}
    native_ids = set()
    for thread in threading.enumerate():
        if thread.ident is None or thread.native_id is None:
            continue  # It is still starting.
        if packages.get(thread.ident) not in (None, "grpc", "statehouse"):
            native_ids.add(thread.native_id)
    return native_ids


def _package_of_target(frame: FrameType | None) -> str | None:
    """Return the package of the outermost function on a stack, apart from those of `threading`.

    Returns None for a thread that is starting or exiting, or whose function is written in C.
    """
    outermost = None
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "threading":
            outermost = package
        frame = frame.f_back
    return outermost


def _after_fork() -> None:
    global _grpc_unusable
    _grpc_unusable = _grpc_unusable or len(_users) > 0
    _earlier_threads.clear()  # Those were the parent's ids.


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
