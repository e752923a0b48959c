"""Sets up the process of a node: file modes, open files, Python's run time, memory, its clock."""

from __future__ import annotations

import ctypes
import gc
import os
import resource
import sys
import time
from threading import Lock

_PRIVATE = 0o077
"""Files the node creates are for its own user only."""
_CONNECTIONS_MAX = 65_536
_FILES_RESERVED = 1024
_OPEN_FILES = 65_536
_SWITCH_S = 0.001
"""How long a thread keeps Python's global lock while another one waits for it. The raft thread
needs it after each message and sync: with Python's 5 ms a busy event loop delays every commit."""
_YOUNG_OBJECTS_MAX = 20_000
"""Allocations between garbage collections; Python's default is 700."""
_BACK_US_MAX = 60_000_000
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
"""Only glibc has it."""


class Clock:
    """UTC microseconds, for stamping commits and for reads at a time.

    They do not go back by up to a minute, so that what was read at a time stays so. By more, a
    clock that was wrong has been set right.
    """

    def __init__(self) -> None:
        self._last_us = 0
        self._lock = Lock()

    def __call__(self) -> int:
        with self._lock:
            now_us = time.time_ns() // 1000
            if not now_us < self._last_us <= now_us + _BACK_US_MAX:
                self._last_us = now_us
            return self._last_us


def prepare() -> None:
    """Call once, before the node opens files or connections."""
    os.umask(_PRIVATE)
    _raise_open_files_limit()
    sys.setswitchinterval(_SWITCH_S)
    _make_garbage_collection_rare()
    # gRPC writes a line for every connection that fails: strangers could fill the disk.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # gRPC has no setting for the least version of TLS. With a cipher that no certificate fits, only
    # TLS 1.3 is left.
    os.environ.setdefault("GRPC_SSL_CIPHER_SUITES", "PSK-AES256-CBC-SHA")


def _raise_open_files_limit() -> None:
    """Allows this process 65,536 open files, or as many as the system permits.

    Each client takes one, and the usual limit of 1,024 leaves none for the database.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _make_garbage_collection_rare() -> None:
    """Also exempts all objects that exist now.

    A node creates hardly any cycles, and searching for them took a tenth of its processor time.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS_MAX, 20, 20)


def connections_max() -> int:
    """Leaves half of the open files, and at most 1,024, to the database and the peers."""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max == resource.RLIM_INFINITY:
        return _CONNECTIONS_MAX
    return min(_CONNECTIONS_MAX, max(files_max // 2, files_max - _FILES_RESERVED))


def memory_bytes() -> int:
    """The memory this process takes now."""
    with open("/proc/self/statm", "rb") as statm:
        return int(statm.read().split()[1]) * resource.getpagesize()


def return_free_memory() -> None:
    """Gives the system the freed memory that malloc keeps; takes milliseconds.

    Where many threads allocate megabytes, that grows to more than what is in use.
    """
    if _malloc_trim is not None:
        _malloc_trim(0)
