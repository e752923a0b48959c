"""Moves the date of all nodes that a test starts as processes, also while they run."""

import os

_SITE_CUSTOMIZE = """
import mmap, os, struct, sys, time
if any("statehouse_server" in argument for argument in sys.orig_argv):
    with open({path!r}, "rb") as file:
        offset = mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() + struct.unpack("q", offset)[0] * 10**9
    from statehouse_cluster.raft import compaction
    from statehouse_server.node import clock_jumps, purge, retention
    # A day takes seconds here, so the waits of minutes shrink too.
    clock_jumps._DISTRUST_US = 0
    compaction._VOTER_ABSENCE_S = compaction._FOLLOWER_STALL_S = 1.0
    retention._POLL_S = purge._POLL_S = 0.1
"""


class MovingDate:
    """Create it before the nodes start."""

    def __init__(self, directory, monkeypatch):
        directory.mkdir()
        self._path = directory / "offset"
        self._path.write_bytes(bytes(8))
        (directory / "sitecustomize.py").write_text(_SITE_CUSTOMIZE.format(path=str(self._path)))
        monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        self._offset_s = 0

    def advance(self, *, days):
        self._offset_s += int(days * 86_400)
        with self._path.open("r+b") as file:
            file.write(self._offset_s.to_bytes(8, "little", signed=True))
