"""The interface of each system's servers, and helpers for their processes.

A server runs only during its turn in a round, so that it does not disturb the others. Its data
directory is kept for the next round.
"""

import importlib.util
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from scripts.bench.errors import BenchmarkError

HOST = "127.0.0.1"
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.05


class Server(Protocol):
    """The processes of one system, listening on loopback."""

    setup: str
    """A description of the configuration, for the report."""

    def __init__(self, directory: Path) -> None: ...

    @staticmethod
    def missing() -> str:
        """Describe a missing prerequisite, or return "" if the system can run."""

    def version(self) -> str:
        """Return the server's version. Call this only after the first start."""

    def start(self) -> None:
        """Start the processes and wait until they accept writes."""

    def stop(self) -> None:
        """Stop all processes and keep the data."""

    @property
    def address(self) -> str:
        """The address for the client, once started."""

    @property
    def pids(self) -> list[int]:
        """The server processes. Their children are included in CPU measurements."""


class Replicated(Server, Protocol):
    """A cluster that survives the loss of a node."""

    @property
    def addresses(self) -> str:
        """The addresses of all nodes, for a client that fails over."""

    def lose_leader(self, signal_number: int) -> int:
        """Send SIGKILL or SIGSTOP to the leader and return its number."""

    def revive(self, number: int) -> None:
        """Restart or resume the node and wait until all nodes agree on a leader."""


class Child:
    """A server process that logs to a file."""

    def __init__(
        self, command: list[str], log: Path, *, stop_signal: int, user: str | None = None
    ) -> None:
        self.log = log
        self._stop_signal = stop_signal
        identity = {"user": user, "group": user, "extra_groups": []} if user else {}
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                cwd=log.parent,
                **identity,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def require_running(self) -> None:
        """Raise BenchmarkError with the last log lines if the process has exited."""
        if self._process.poll() is not None:
            tail = "\n  ".join(self.log.read_text(errors="replace").splitlines()[-5:])
            raise BenchmarkError(f"{self._process.args[0]} exited; end of {self.log}:\n  {tail}")

    def send(self, signal_number: int) -> None:
        self._process.send_signal(signal_number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._process.kill()
        self._process.wait(STOP_TIMEOUT_S)

    def stop(self) -> None:
        """Stop the process gracefully, or kill it after a timeout."""
        if self._process.poll() is None:
            self._process.send_signal(self._stop_signal)
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()


def wait_for(ready: Callable[[], bool], description: str, children: list[Child]) -> None:
    """Wait until `ready` holds; raise BenchmarkError on timeout or if a child exits."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while not ready():
        for child in children:
            child.require_running()
        if time.monotonic() > deadline_s:
            logs = ", ".join(str(child.log) for child in children)
            raise BenchmarkError(
                f"timed out waiting for {description} after {START_TIMEOUT_S:g} s; see {logs}"
            )
        time.sleep(POLL_INTERVAL_S)


def free_ports(count: int) -> list[int]:
    """Return ports that are currently free."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind((HOST, 0))
        return [listener.getsockname()[1] for listener in sockets]
    finally:
        for listener in sockets:
            listener.close()


def first_line(command: list[str]) -> str:
    """Return the first line of a command's output."""
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=30)
    return result.stdout.splitlines()[0]


def missing_library(name: str) -> str:
    """Describe the missing Python library, or return "" if it is installed."""
    if importlib.util.find_spec(name) is not None:
        return ""
    return f"Python library {name} not found: pip install '.[bench]'"
