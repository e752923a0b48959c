"""The file descriptors, threads and memory of this process."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

_THREADS: Final = Path("/proc/self/task")
_STATUS: Final = Path("/proc/self/status")
_MACOS_OPEN_MAX: Final = 10_240


def open_descriptors() -> list[int]:
    """Return the open file descriptors. Listing them needs a free one. Not on Windows."""
    return [int(name) for name in os.listdir("/dev/fd")]


def raise_descriptor_limit(target: int) -> None:
    """Raise the file descriptor limit to `target`, or as far as allowed. Not on Windows."""
    resource: Any = import_module("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        target = min(hard, target)
    # macOS reports no hard limit, yet may reject a value above kern.maxfilesperproc.
    for limit in (target, min(target, _MACOS_OPEN_MAX)):
        if soft == resource.RLIM_INFINITY or soft >= limit:
            return
        with suppress(ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def sockets_max(target: int) -> int:
    """Raise the limit on open sockets towards `target`, and return how many may be open."""
    if sys.platform != "win32":  # Windows has no such limit.
        with suppress(ImportError):
            raise_descriptor_limit(target)
            if (limit := os.sysconf("SC_OPEN_MAX")) > 0:
                return limit
    return target


def has_child_in_group(group: int) -> bool:
    """Return whether a child is in this process group, and reap one that has exited."""
    if sys.platform != "win32":
        with suppress(ChildProcessError):
            os.waitpid(-group, os.WNOHANG)
            return True
    return False


def thread_ids() -> set[int]:
    """Return the native ids of the threads, including those of C libraries. Empty outside Linux.

    The listing is not atomic: it can miss threads while one starts or exits.
    """
    try:
        return {int(thread.name) for thread in _THREADS.iterdir()}
    except OSError:
        return set()


def thread_count() -> int | None:
    """Return the exact number of threads, including those of C libraries. None outside Linux."""
    with suppress(OSError):
        for line in _STATUS.read_bytes().splitlines():
            if line.startswith(b"Threads:"):
                return int(line.split()[1])
    return None


def return_free_memory() -> None:
    """Return memory that glibc's malloc has cached to the OS. Takes milliseconds.

    When many threads allocate megabytes, that cache outgrows the memory in use.
    """
    if malloc_trim := _malloc_trim():
        malloc_trim(0)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    import ctypes  # Clients never need it.

    return getattr(ctypes.CDLL(None), "malloc_trim", None)
