"""A sandbox does not outlive the process that started it."""

import signal
import subprocess
import sys

import psutil
import pytest

from tests.chaos import sandbox
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

# `code` is Python's interactive console: it prints a prompt and waits for input.
PARENT_SCRIPT = "from tests.chaos import sandbox; sandbox.run_inside('code', ['-q'])"


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
def test_sandbox_ends_when_its_parent_is_killed(signal_name):
    skip_if(sandbox.missing())
    with subprocess.Popen(
        [sys.executable, "-c", PARENT_SCRIPT],
        cwd=sandbox.ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as parent:
        assert parent.stdout.read(3) == b">>>"
        descendants = psutil.Process(parent.pid).children(recursive=True)
        assert descendants
        parent.send_signal(signal.Signals[signal_name])
        eventually(lambda: all(map(has_exited, descendants)), description="the sandbox to end")
