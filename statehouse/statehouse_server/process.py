"""Process-wide setup: umask, file descriptor limit, interpreter tuning, memory and the clock."""

import gc
import os
import resource
import sys
import time
from functools import cache
from threading import Lock

import psutil
from statehouse_platform.process import raise_descriptor_limit

_UMASK = 0o077
"""Only the node's user can access the files it creates."""
_CONNECTIONS_MAX = 65_536
_RESERVED_DESCRIPTORS = 1024
_DESCRIPTOR_LIMIT = 65_536
_GIL_SWITCH_INTERVAL_S = 0.001
"""The GIL switch interval. The Raft thread needs the GIL after each message and fsync, so with
Python's default of 5 ms a busy event loop delays every commit."""
_GC_THRESHOLDS = 4000, 0, 250
"""The thresholds of `gc.set_threshold`. A collection pauses all threads for about 0.5 ms per 1,000
objects, so the two young generations stay small. A full collection follows every two million
new objects."""
_BACKWARD_STEP_US_MAX = 60_000_000


class Clock:
    """Wall clock in UTC microseconds, for commit timestamps and reads at a point in time.

    It pauses during backward steps of up to a minute, so that such reads are repeatable. A
    larger step is taken to be the correction of a wrong clock, and is followed.
    """

    def __init__(self) -> None:
        self._last_us = 0
        self._lock = Lock()

    def __call__(self) -> int:
        with self._lock:
            now_us = time.time_ns() // 1000
            if not now_us < self._last_us <= now_us + _BACKWARD_STEP_US_MAX:
                self._last_us = now_us
            return self._last_us


def prepare() -> None:
    """Call once, before the node opens files or connections."""
    os.umask(_UMASK)
    # Each client uses a descriptor, and the usual limit would leave none for the database.
    raise_descriptor_limit(_DESCRIPTOR_LIMIT)
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    _make_garbage_collection_rare()
    # gRPC logs every failed connection, so unauthenticated clients could fill the disk.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # gRPC has no setting for the minimum TLS version. Allowing only a TLS 1.2 cipher that no
    # certificate can use leaves TLS 1.3.
    os.environ.setdefault("GRPC_SSL_CIPHER_SUITES", "PSK-AES256-CBC-SHA")
    # Importing numpy would start a thread for each core, and the node uses none of them.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


def _make_garbage_collection_rare() -> None:
    """Collect garbage less often, and exempt all existing objects.

    A node creates few reference cycles, yet searching for them took a tenth of its CPU time.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)


def connections_max() -> int:
    """The client connection limit. Reserves half the file descriptors, at most 1,024."""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max == resource.RLIM_INFINITY:
        return _CONNECTIONS_MAX
    return min(_CONNECTIONS_MAX, max(files_max // 2, files_max - _RESERVED_DESCRIPTORS))


def memory_bytes() -> int:
    """The resident set size of this process."""
    return int(_process(os.getpid()).memory_info().rss)


_process = cache(psutil.Process)
"""Looking a process up costs more than measuring it."""
