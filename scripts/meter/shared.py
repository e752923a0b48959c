"""The simulated clock and the flags, in a file that all processes map into memory."""

import ctypes
import mmap
import time
from pathlib import Path
from typing import Final, Self

TURNS: Final = 14
"""How many turns are counted, each of another thread."""
LOADS: Final = {"turn": TURNS, "get": 256, "put": 256, "get_among_64": 1280, "put_among_64": 640}
"""How many operations each load has. The last two have 64 clients, and the others one."""
SCHEDULER_SOCKET: Final = "scheduler"
"""Like the file, it is in the directory of the run."""
_FILE: Final = "shared"
_HOUR_S: Final = 3600


class Shared(ctypes.Structure):
    """Only the thread that is running changes it."""

    _fields_ = (
        ("now_s", ctypes.c_double),
        ("wall_s", ctypes.c_double),
        ("wall_ns", ctypes.c_int64),
        ("is_booting", ctypes.c_bool),
        ("counted_load", ctypes.c_char * 16),  # Empty between the loads.
        ("open_grpc_calls", ctypes.c_int),
    )

    @classmethod
    def create(cls, directory: Path) -> Self:
        # Ahead of the real clock, with which gRPC compares its deadlines.
        wall_s = (int(time.time()) // _HOUR_S + 2) * _HOUR_S
        start = cls(now_s=1000.0, wall_s=wall_s, wall_ns=wall_s * 10**9, is_booting=True)
        (directory / _FILE).write_bytes(start)
        return cls.open(directory)

    @classmethod
    def open(cls, directory: Path) -> Self:
        with (directory / _FILE).open("r+b") as file:
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))

    def advance_to(self, now_s: float) -> None:
        self.wall_s += now_s - self.now_s
        self.now_s, self.wall_ns = now_s, int(self.wall_s * 1e9)
