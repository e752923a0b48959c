"""A deployment of real nodes in which names, addresses and data directories are independent.

Each can be reused, so that tests can wipe or roll back a disk, run a node twice, or leave a removed
node running.
"""

import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from statehouse.models.cluster import NodeStatus
from statehouse.testing.processes import (
    HOST,
    PEER_PORT_OFFSET,
    Process,
    free_base_port,
    is_listening,
)

from statehouse import Statehouse, StatehouseError
from tests.helpers import false_alarms, members
from tests.helpers.waiting import eventually

MACHINES = 16
REMOVED_NODES_MAX = 4
EXIT_TIMEOUT_S = 60.0
SETTLE_TIMEOUT_S = 60.0


@dataclass(eq=False)
class Node:
    """A process on one simulated machine, with its data directory."""

    name: str
    machine: int
    data: Path
    base_port: int
    arguments: tuple[str, ...]
    process: Process | None = None

    @property
    def client_address(self) -> str:
        return f"{HOST}:{self.base_port + self.machine}"

    @property
    def peer_address(self) -> str:
        return f"{HOST}:{self.base_port + self.machine + PEER_PORT_OFFSET}"

    @property
    def log(self) -> Path:
        return self.data.with_suffix(".log")

    def runs(self) -> bool:
        return self.process is not None and self.process.is_running(str(self.data))

    def start(self) -> None:
        command = [sys.executable, "-m", "statehouse_server.daemon", "--name", self.name]
        command += ["--listen", self.client_address, "--peer-listen", self.peer_address]
        self.process = Process.start(
            [*command, "--data", str(self.data), *self.arguments], self.log
        )

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        """Send the signal and wait for the process to exit."""
        if self.process is not None and self.runs():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.process.pid, signal_number)
            eventually(
                lambda: not self.runs(),
                timeout_s=EXIT_TIMEOUT_S,
                description=f"{self.name} to exit",
            )

    def status(self) -> NodeStatus | None:
        if not is_listening(self.client_address):
            return None
        with (
            contextlib.suppress(StatehouseError),
            Statehouse(self.client_address, timeout=2) as client,
        ):
            return client.cluster.status(self.client_address)
        return None


class Deployment:
    """All machines. `members` should serve; `removed_nodes` still run, but are not members."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.base_port = free_base_port(MACHINES)
        self.members: dict[str, Node] = {}
        self.removed_nodes: list[Node] = []
        self.names_used = 0
        self.disks_used = 0
        self._read_bytes: dict[Path, int] = {}

    @property
    def endpoints(self) -> str:
        """The members' addresses, plus those of removed nodes, as in an outdated configuration."""
        return ",".join(
            node.client_address for node in [*self.removed_nodes, *self.members.values()]
        )

    def new_name(self) -> str:
        self.names_used += 1
        return f"n{self.names_used}"

    def free_machine(self, others: Iterable[Node] = ()) -> int:
        """Return the first machine without a member, a removed node or one of `others`."""
        in_use = {node.machine for node in [*self.members.values(), *self.removed_nodes, *others]}
        return next(machine for machine in range(MACHINES) if machine not in in_use)

    def node(self, name: str, *arguments: str, machine: int | None = None) -> Node:
        """Create a node with an empty disk, without starting it."""
        self.disks_used += 1
        data = self.directory / f"{name}-disk{self.disks_used}"
        machine = self.free_machine() if machine is None else machine
        return Node(name, machine, data, self.base_port, arguments)

    def leave_running(self, node: Node) -> None:
        """Leave a removed node running, and stop the oldest one if there are too many."""
        self.removed_nodes.append(node)
        if len(self.removed_nodes) > REMOVED_NODES_MAX:
            self.removed_nodes.pop(0).stop()

    def bootstrap(self, size: int) -> None:
        """Bootstrap the cluster and wait until it serves."""
        for _ in range(size):
            name = self.new_name()
            self.members[name] = self.node(name)
        peers = ",".join(f"{name}={node.peer_address}" for name, node in self.members.items())
        for node in self.members.values():
            node.arguments = ("--peers", peers)
            node.start()
        with Statehouse(self.endpoints) as client:
            members.initialize(client)
        self.settle()

    def leader(self) -> Node:
        def find_leader() -> Node | None:
            for node in self.members.values():
                status = node.status()
                if status is not None and status.role == "leader":
                    return node
            return None

        return eventually(find_leader, timeout_s=SETTLE_TIMEOUT_S, description="a leader")

    def wait_acknowledged(self, node: Node) -> None:
        """Wait until a restarted member has acknowledged a new entry to the leader.

        Until then, rolling back its disk loses nothing that it acknowledged.
        """
        startup_status = eventually(
            node.status, timeout_s=SETTLE_TIMEOUT_S, description=f"the status of {node.name}"
        )

        def has_acknowledged() -> bool:
            status = self.leader().status()
            # The previous process acknowledged no more than the disk held at startup.
            return status is not None and any(
                member.name == node.name and member.match_index > startup_status.log_last_index
                for member in status.members
            )

        eventually(
            has_acknowledged,
            timeout_s=SETTLE_TIMEOUT_S,
            description=f"an entry acknowledged by {node.name}",
        )

    def settle(self) -> None:
        """Wait until all running members serve, agree on the membership and have caught up."""
        started_s = time.monotonic()
        target_ts = 0
        while True:
            problem, target_ts = self._problem(target_ts)
            if not problem:
                return
            if time.monotonic() > started_s + SETTLE_TIMEOUT_S:
                raise AssertionError(
                    f"{problem}, {SETTLE_TIMEOUT_S:g} s later; see {self.directory}"
                )
            time.sleep(0.1)

    def false_alarms(self) -> list[str]:
        """Return what the members report although no step touches their files or settings."""
        members = self.members.values()
        alarms = false_alarms.in_statuses([status for m in members if (status := m.status())])
        for log in self.directory.glob("*.log"):
            lines = log.read_text(errors="replace").splitlines()
            alarms += false_alarms.in_logs(lines, expected=[false_alarms.SILENT_LEADER])
        return alarms

    def _problem(self, target_ts: int) -> tuple[str, int]:
        """Return what is still wrong, if anything, and the commit_ts that all nodes must reach."""
        running = [node for node in self.members.values() if node.process is not None]
        for node in running:
            if not node.runs():
                raise AssertionError(f"{node.name} exited: {last_lines(node.log)}")
        for node in running:
            status = node.status()
            if status is None or status.lifecycle != "serving":
                return f"{node.name} does not serve", target_ts
            if {member.name for member in status.members if member.voter} != set(self.members):
                return f"{node.name} reports members other than {sorted(self.members)}", target_ts
            target_ts = target_ts or status.commit_ts
            if status.commit_ts < target_ts:
                return f"{node.name} has commit {status.commit_ts}, not {target_ts}", target_ts
        return "", target_ts

    def new_lines(self) -> list[str]:
        """Return the new log lines of all current and former nodes since the last call."""
        lines = []
        for log in self.directory.glob("*.log"):
            offset = self._read_bytes.get(log, 0)
            unread = log.read_bytes()[offset:]
            # Leave an incomplete last line for the next call.
            size = unread.rfind(b"\n") + 1
            lines += unread[:size].decode(errors="replace").splitlines()
            self._read_bytes[log] = offset + size
        return lines

    def close(self) -> None:
        """Kill every process."""
        for node in [*self.members.values(), *self.removed_nodes]:
            node.stop(signal.SIGKILL)


def copy_disk(source: Path, target: Path) -> None:
    """Replace `target` with a copy of a stopped node's data directory."""
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)


def last_lines(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-5:])
