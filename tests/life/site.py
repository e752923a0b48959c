"""A cluster as its operators know it: machines with addresses, and data directories on them.

Names, addresses and directories are told apart, so that each can be used again: a disk is wiped or
copied back, a node runs twice, a removed one runs on. All processes are real.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from statehouse.models.cluster import NodeStatus
from statehouse.testing.processes import (
    HOST,
    PEER_PORT_OFFSET,
    Process,
    free_base_port,
    listens,
)

from statehouse import Statehouse, StatehouseError
from tests.helpers.waiting import eventually

MACHINES = 16
STRAYS_MAX = 4
ENDS_WITHIN_S = 60.0
LEVEL_WITHIN_S = 60.0


@dataclass(eq=False)
class Node:
    """One process on one machine; `data` is its disk."""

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
        return self.process is not None and self.process.runs(str(self.data))

    def start(self) -> None:
        command = [sys.executable, "-m", "statehouse_server.daemon", "--name", self.name]
        command += ["--listen", self.client_address, "--peer-listen", self.peer_address]
        self.process = Process.start(
            [*command, "--data", str(self.data), *self.arguments], self.log
        )

    def end(self, signal_number: int = signal.SIGTERM) -> None:
        """Ends the process and waits until it is gone."""
        if self.process is not None and self.runs():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.process.pid, signal_number)
            eventually(lambda: not self.runs(), timeout_s=ENDS_WITHIN_S, what=f"{self.name} ended")

    def status(self) -> NodeStatus | None:
        if not listens(self.client_address):
            return None
        with (
            contextlib.suppress(StatehouseError),
            Statehouse(self.client_address, timeout=2) as client,
        ):
            return client.cluster.status(self.client_address)
        return None


class Site:
    """All machines; `members` should serve, `strays` run although they are no members any more."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.base_port = free_base_port(MACHINES)
        self.members: dict[str, Node] = {}
        self.strays: list[Node] = []
        self.names_used = 0
        self.disks_used = 0
        self._read_bytes: dict[Path, int] = {}

    @property
    def endpoints(self) -> str:
        """Where clients look: the members, and the removed ones that an old setting still names."""
        return ",".join(node.client_address for node in [*self.strays, *self.members.values()])

    def new_name(self) -> str:
        self.names_used += 1
        return f"n{self.names_used}"

    def free_machine(self) -> int:
        """The first machine on which nothing runs, however often it was used before."""
        taken = {node.machine for node in [*self.members.values(), *self.strays]}
        return next(machine for machine in range(MACHINES) if machine not in taken)

    def node(self, name: str, *arguments: str, machine: int | None = None) -> Node:
        """A node with an empty disk; it does not run yet."""
        self.disks_used += 1
        data = self.folder / f"{name}-disk{self.disks_used}"
        machine = self.free_machine() if machine is None else machine
        return Node(name, machine, data, self.base_port, arguments)

    def forget(self, node: Node) -> None:
        """A removed node runs on; somebody finds the oldest of them at last, and ends it."""
        self.strays.append(node)
        if len(self.strays) > STRAYS_MAX:
            self.strays.pop(0).end()

    def found(self, size: int) -> None:
        """Founds the cluster and waits until it serves."""
        for _ in range(size):
            name = self.new_name()
            self.members[name] = self.node(name)
        peers = ",".join(f"{name}={node.peer_address}" for name, node in self.members.items())
        for node in self.members.values():
            node.arguments = ("--peers", peers)
            node.start()
        self.settle()

    def leader(self) -> Node:
        def look() -> Node | None:
            for node in self.members.values():
                status = node.status()
                if status is not None and status.role == "leader":
                    return node
            return None

        return eventually(look, timeout_s=LEVEL_WITHIN_S, what="a leader")

    def remember(self, node: Node) -> None:
        """Waits until the leader has heard the process of a member that serves since just now.

        A start that nobody remembers may be forgotten: the disk has promised nothing since then.
        """
        started = eventually(node.status, timeout_s=LEVEL_WITHIN_S, what=f"{node.name} answers")

        def is_heard() -> bool:
            status = self.leader().status()
            # The process before it has acknowledged no more than the disk held.
            return status is not None and any(
                member.name == node.name and member.match_index > started.log_last_index
                for member in status.members
            )

        eventually(is_heard, timeout_s=LEVEL_WITHIN_S, what=f"an entry acknowledged by {node.name}")

    def settle(self) -> None:
        """Waits until all members that run serve, agree on who belongs, and are level."""
        began_s = time.monotonic()
        goal = 0
        while True:
            trouble, goal = self._trouble(goal)
            if not trouble:
                return
            if time.monotonic() > began_s + LEVEL_WITHIN_S:
                raise AssertionError(f"{trouble}, {LEVEL_WITHIN_S:g} s later; see {self.folder}")
            time.sleep(0.1)

    def _trouble(self, goal: int) -> tuple[str, int]:
        """What is not yet as it should be; and the commit_ts that all must have reached."""
        running = [node for node in self.members.values() if node.process is not None]
        for node in running:
            if not node.runs():
                raise AssertionError(f"{node.name} ended: {last_lines(node.log)}")
        for node in running:
            status = node.status()
            if status is None or status.lifecycle != "serving":
                return f"{node.name} does not serve", goal
            if {member.name for member in status.members if member.voter} != set(self.members):
                return f"{node.name} knows other members than {sorted(self.members)}", goal
            goal = goal or status.commit_ts
            if status.commit_ts < goal:
                return f"{node.name} has commit {status.commit_ts}, not {goal}", goal
        return "", goal

    def new_lines(self) -> list[str]:
        """What all nodes, also those that are gone, logged since this was asked before."""
        lines = []
        for log in self.folder.glob("*.log"):
            begin = self._read_bytes.get(log, 0)
            new = log.read_bytes()[begin:]
            # What is still being written is read when it is a whole line.
            size = new.rfind(b"\n") + 1
            lines += new[:size].decode(errors="replace").splitlines()
            self._read_bytes[log] = begin + size
        return lines

    def close(self) -> None:
        """Ends every process."""
        for node in [*self.members.values(), *self.strays]:
            node.end(signal.SIGKILL)


def copy_disk(source: Path, target: Path) -> None:
    """Copies a data directory of a node that does not run, over whatever was there."""
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)


def last_lines(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-5:])
