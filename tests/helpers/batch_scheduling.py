"""Keeps the threads of a parallel worker and its children from preempting others when they wake.

Most would at once wait for the interpreter lock. Those switches cost a twentieth of the CPU time.
"""

import os
import sys
from contextlib import suppress

import pytest


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform == "linux" and hasattr(config, "workerinput"):
        with suppress(OSError):  # A sandbox may not allow it.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
