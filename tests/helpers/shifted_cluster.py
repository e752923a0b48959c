"""A cluster whose wall clock a test can move ahead while it runs, so that retention trims."""

import struct
import sys
import time
from unittest.mock import patch

from statehouse.testing import LocalCluster, processes

from tests.helpers import forking
from tests.helpers.waiting import eventually

_JUMP_NS = 2 * 24 * 60 * 60 * 10**9
_JUMP_INTERVAL_S = 3
_PREVIEW_INTERVAL_S = 0.3
"""A preview scans the history, and would slow down the pass that it waits for."""

# The daemon's entry point. All nodes read their offset from one file.
_SHIFTED_DAEMON_SCRIPT = """
import mmap, os, runpy, struct, sys, time
offset, real_time_ns = mmap.mmap(os.open(sys.argv.pop(1), os.O_RDWR), 8), time.time_ns
time.time_ns = lambda: real_time_ns() + struct.unpack("q", offset)[0]
from statehouse_server.node import clock_jumps, retention
retention._POLL_S, clock_jumps._DISTRUST_US = 0.1, 0
runpy.run_module("statehouse_server", run_name="__main__")
"""


class ShiftedCluster(LocalCluster):
    def __init__(self, nodes, flags=()):
        super().__init__(nodes=nodes)
        self._flags = flags
        self._offset_ns = 0
        self._offset_file = self.directory / "clock-offset"
        self._offset_file.write_bytes(bytes(8))

    def spawn(self, number):
        script = (
            "-c",
            forking.script("statehouse_server", _SHIFTED_DAEMON_SCRIPT),
            str(self._offset_file),
        )
        daemon = sys.executable, "-P", *script, "--disk-reserve-mib", "64", *self._flags
        with patch.object(processes, "DAEMON", daemon):
            return super().spawn(number)

    def trim(self, client):
        """Apply the strictest retention rule to all that the client's namespace has now."""
        client.retention.set(versions=1)
        next_jump_s = 0

        def is_trimmed():
            nonlocal next_jump_s
            # A pass that is under way misses a jump, and the next one is due a day later.
            if time.monotonic() >= next_jump_s:
                self._jump()
                client.put("clock", str(self._offset_ns), None)
                next_jump_s = time.monotonic() + _JUMP_INTERVAL_S
            time.sleep(_PREVIEW_INTERVAL_S)
            return not client.retention.preview(versions=1).versions

        eventually(is_trimmed, description="the end of a retention pass")

    def _jump(self):
        self._offset_ns += _JUMP_NS
        with self._offset_file.open("r+b") as file:
            file.write(struct.pack("q", self._offset_ns))
