"""A durable single-node cluster whose wall clock a test can shift between starts."""

import os
import sys

from statehouse.testing.processes import HOST, clean_environment, free_base_port

from tests.helpers import forking
from tests.helpers.waiting import eventually

# The daemon's entry point. Only the wall clock is shifted; durations are unaffected.
# Retention would otherwise start its first pass after five seconds.
_SHIFTED_DAEMON_SCRIPT = """
import runpy, sys, time
offset_ns, real_time_ns = int(sys.argv.pop(1)) * 10**9, time.time_ns
time.time_ns = lambda: real_time_ns() + offset_ns
from statehouse_server.node import retention
retention._POLL_S = 0.05
runpy.run_module("statehouse_server", run_name="__main__")
"""


class ShiftedNode:
    """Runs in `directory`, with its data in `directory / data`."""

    def __init__(self, directory, *flags):
        self.directory = directory
        self.flags = flags
        self.data = "data"
        self.clock_offset_s = 0
        self.credentials = ""
        self.url = f"{HOST}:{free_base_port(1)}"
        self.log = directory / "node.log"
        self._process = None
        self._log_offset = 0

    def start(self):
        """Returns when the node is the leader."""
        command = self._command("--parent-pid", os.getpid())
        with self.log.open("ab") as log:
            self.skip_log()
            self._process = forking.start(
                command,
                cwd=self.directory,
                env=clean_environment(),
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.wait_for_log("Leader changed leader=")

    def skip_log(self):
        self._log_offset = self.log.stat().st_size

    def wait_for_log(self, message):
        """Waits for a message that was logged since the start, or since `skip_log`."""

        def is_logged():
            text = self.log.read_bytes()[self._log_offset :].decode(errors="replace")
            if self._process.poll() is not None:
                raise RuntimeError(f"the node exited:\n{text[-2000:]}")
            return message in text

        eventually(is_logged, description=f"the log line {message!r}")

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def restore(self, backup, data, *options):
        """Restores a backup into the new directory `data`, which the next start uses."""
        self.data = data
        self._run(self._command("restore", backup, *options), {})

    def ctl(self, *arguments):
        """Runs `statehousectl` against the node and returns its output."""
        settings = {"STATEHOUSE_URL": self.url, "STATEHOUSE_CREDENTIALS": self.credentials}
        return self._run([sys.executable, "-P", "-m", "statehouse.cli", *arguments], settings)

    def _command(self, *arguments):
        settings = "--name", "n1", "--listen", self.url, "--data", self.data, *self.flags
        arguments = self.clock_offset_s, *arguments, *settings, "--disk-reserve-mib", 64
        script = forking.script("statehouse_server", _SHIFTED_DAEMON_SCRIPT)
        return [sys.executable, "-P", "-c", script, *map(str, arguments)]

    def _run(self, command, settings):
        result = forking.run(
            command,
            cwd=self.directory,
            env=clean_environment() | settings,
            capture_output=True,
            text=True,
        )
        if result.returncode:
            raise RuntimeError(f"exit code {result.returncode}:\n{result.stdout}{result.stderr}")
        return result.stdout

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
