"""A pytest plugin under which computing seems to take 30 times as long, at no real cost.

A test that fails only with `-p tests.helpers.slow_machine` depends on the speed of the machine.
The plugin changes the clocks of this process, and not those of gRPC's library or other processes.
"""

import time

_SLOWDOWN = 30
_monotonic, _time_ns, _thread_time = time.monotonic, time.time_ns, time.thread_time


def _extra_s() -> float:
    return (_SLOWDOWN - 1) * time.process_time()


time.monotonic = lambda: _monotonic() + _extra_s()
time.time_ns = lambda: _time_ns() + int(_extra_s() * 1e9)
time.time = lambda: time.time_ns() / 1e9
time.thread_time = lambda: _SLOWDOWN * _thread_time()
