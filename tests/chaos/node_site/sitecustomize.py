"""Gives a chaos node an adjustable wall clock, and optionally applies a mutant.

Python imports this module at startup when its directory is on the path. The file named by
CHAOS_CLOCK holds the clock offset in nanoseconds; the monotonic clock is unaffected. CHAOS_MUTANT
names a safety check to disable, which shows that the run detects its absence. The node also pauses
after some RocksDB writes, so that reads arrive between the steps of an apply.

libfaketime would be more thorough, but it makes gRPC's waits spin: throughput fell from 600 to 8
commits per second.
"""

import mmap
import os
import random
import struct
import sys
import time
from typing import Any

_PATH = os.environ.get("CHAOS_CLOCK")

if _PATH:
    with open(_PATH, "rb") as _file:
        _shared = mmap.mmap(_file.fileno(), 8, prot=mmap.PROT_READ)
    _real_ns = time.time_ns
    _offset = struct.Struct("<q").unpack_from

    def _skewed_ns() -> int:
        return _real_ns() + int(_offset(_shared)[0])

    def _skewed_s() -> float:
        return _skewed_ns() / 1e9

    time.time_ns = _skewed_ns
    time.time = _skewed_s

    from statehouse_server.storage.database import Database

    _PAUSE_PROBABILITY, _PAUSE_S = 0.02, 0.03
    _write = Database.write

    def _write_and_pause(*arguments: Any) -> None:
        _write(*arguments)
        if random.random() < _PAUSE_PROBABILITY:
            time.sleep(_PAUSE_S)

    Database.write = _write_and_pause  # type: ignore[method-assign,assignment]

_MUTANT = os.environ.get("CHAOS_MUTANT")

if _MUTANT:
    try:
        from tests.simulation.mutants import mutation

        # Never exited, and kept referenced, so the mutant stays active for the node's lifetime.
        _mutation = mutation(_MUTANT)
        _mutation.__enter__()
        # Otherwise an isolated leader would step down before it could serve a stale read.
        from statehouse_cluster.settings import Timing

        Timing.__init__.__kwdefaults__["leader_fallback_s"] = 60.0
    except Exception as _error:
        # Python would only print the error and run an unmutated node.
        sys.exit(f"cannot apply the mutant {_MUTANT!r}: {_error!r}")
