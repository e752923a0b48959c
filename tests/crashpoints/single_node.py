"""Crash points of a single node: during startup, serving, shutdown and recovery.

`crash_fresh_node` uses a new data directory for each point. `crash_repeatedly` reuses one
directory, so each crash also interrupts the recovery from the previous one.
"""

import contextlib
import signal
import subprocess
import sys
import time
from pathlib import Path

from statehouse.testing.processes import free_base_port, is_listening

from statehouse import Statehouse, StatehouseError
from tests.crashpoints.points import Point, SeriesResult, count_calls, count_options, kill_options
from tests.crashpoints.workload import Workload, check_disk

TRANSACTIONS = 40
FIRST_CRASH = Point("sendmsg", 20)
EXIT_TIMEOUT_S = 90.0
ELECTION_TIMEOUT_S = 90.0
STATUS_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.02


class SingleNode:
    """A single-node cluster whose process is killed at crash points."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._data = directory / "data"
        directory.mkdir(parents=True)
        self._port = free_base_port(1)
        self._address = f"127.0.0.1:{self._port}"
        self.workload = Workload()

    def run_traced(self, tracing: list[str]) -> bool:
        """Run the node under strace from start to stop; return False if it was killed."""
        strace = ["strace", "-D", "-f", "-qq"]
        with self._start([*strace, *tracing]) as process:
            if self._wait_for_leadership(process):
                self.workload.run(self._address, TRANSACTIONS, lambda: process.poll() is None)
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
            code = process.wait(EXIT_TIMEOUT_S)
        if code not in (0, -signal.SIGKILL):
            raise RuntimeError(f"the node exited with code {code}: see {self._directory / 'log'}")
        return code == 0

    def measure(self) -> dict[str, int]:
        """Count the system calls of one uninterrupted run."""
        trace = self._directory / "trace"
        if not self.run_traced(count_options(trace)):
            raise RuntimeError(f"the node was killed unexpectedly: see {self._directory / 'log'}")
        return count_calls(trace)

    def recover_and_check(self) -> tuple[float, list[str]]:
        """Restart the node after a crash; return its recovery time and any violations."""
        started_s = time.monotonic()
        with self._start([]) as process:
            if not self._wait_for_leadership(process):
                process.kill()
                return 0.0, [f"the node did not recover: see {self._directory / 'log'}"]
            recovery_s = time.monotonic() - started_s
            # A new commit makes all unknown outcomes final, because it is ordered after them.
            self.workload.run(self._address, 1, lambda: True)
            violations = self.workload.evaluate(self._address)
            process.send_signal(signal.SIGTERM)
            if process.wait(EXIT_TIMEOUT_S) != 0:
                violations.append(f"the reopened node did not stop: see {self._directory / 'log'}")
        last_commit_ts = max(
            getattr(operation, "commit_ts", 0) for operation in self.workload.history
        )
        return recovery_s, violations + check_disk(self._data, last_commit_ts)

    def _start(self, wrapper: list[str]) -> subprocess.Popen[bytes]:
        flags = ["--data", str(self._data), "--listen", self._address]
        with (self._directory / "log").open("ab") as log:
            return subprocess.Popen(
                [*wrapper, sys.executable, "-m", "statehouse_server.daemon", *flags],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def _wait_for_leadership(self, process: subprocess.Popen[bytes]) -> bool:
        """Wait until the node is the leader; return False if it exits or times out."""
        deadline = time.monotonic() + ELECTION_TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline:
            if is_listening(self._address):
                with (
                    contextlib.suppress(StatehouseError),
                    Statehouse(self._address, timeout=STATUS_TIMEOUT_S) as client,
                ):
                    if client.cluster.status(self._address).role == "leader":
                        return True
            time.sleep(POLL_INTERVAL_S)
        return False


def crash_fresh_node(directory: Path, points: list[Point]) -> SeriesResult:
    """Crash a new node at each point."""
    results = SeriesResult()
    for point in points:
        node = SingleNode(directory / str(point).replace(" ", "-"))
        _crash_at(node, point, results)
        recovery_s, violations = node.recover_and_check()
        results.reopened_s.append(recovery_s)
        results.violations += [f"fresh node, {point}: {violation}" for violation in violations]
    return results


def crash_repeatedly(directory: Path, points: list[Point]) -> SeriesResult:
    """Crash one node at each point in turn, checking only every third so recoveries overlap."""
    results = SeriesResult()
    node = SingleNode(directory / "repeated")
    node.run_traced(kill_options(FIRST_CRASH))
    for count, point in enumerate(points, 1):
        _crash_at(node, point, results)
        if count % 3 == 0 or count == len(points):
            recovery_s, violations = node.recover_and_check()
            results.reopened_s.append(recovery_s)
            results.violations += [
                f"repeated crashes, {point} or before: {violation}" for violation in violations
            ]
    return results


def _crash_at(node: SingleNode, point: Point, results: SeriesResult) -> None:
    reached = not node.run_traced(kill_options(point))
    (results.hit if reached else results.missed).append(str(point))
