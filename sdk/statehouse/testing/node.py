"""Runs one node of a local cluster as a process of its own."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections import deque
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from statehouse._sync.client import Statehouse
from statehouse.errors import StatehouseError
from statehouse.testing import processes
from statehouse.testing.processes import HOST, PEER_PORT_OFFSET, ClusterError, Process

if TYPE_CHECKING:
    from pathlib import Path

    from statehouse.models.cluster import NodeStatus

PROBE_TIMEOUT_S: Final = 3.0
POLL_INTERVAL_S: Final = 0.05
LOG_LINES_SHOWN: Final = 5


@dataclass(frozen=True, slots=True)
class Node:
    """Where one node keeps its data and listens; `number` counts from 1."""

    number: int
    folder: Path
    base_port: int

    @property
    def name(self) -> str:
        """The member's name: n1, n2, ..."""
        return f"n{self.number}"

    @property
    def client_address(self) -> str:
        """Where it listens for clients."""
        return f"{HOST}:{self.base_port + self.number - 1}"

    @property
    def peer_address(self) -> str:
        """Where it listens for the other nodes."""
        return f"{HOST}:{self.base_port + self.number - 1 + PEER_PORT_OFFSET}"

    @property
    def data(self) -> Path:
        """Its data directory."""
        return self.folder / "data"

    @property
    def log(self) -> Path:
        """The file it logs to."""
        return self.folder / "log"

    @property
    def record(self) -> Path:
        """The file that remembers its process."""
        return self.folder / "process.json"

    def pid(self) -> int | None:
        """The process of this node; None: it does not run."""
        try:
            process = Process(**json.loads(self.record.read_text()))
        except FileNotFoundError:
            return None
        return process.pid if process.runs(str(self.data)) else None

    def check_ports(self) -> None:
        """Raises ClusterError if another program has one of the node's ports."""
        for address in (self.client_address, self.peer_address):
            if not processes.is_free(int(address.rpartition(":")[2])):
                raise ClusterError(
                    f"{address}, which {self.name} needs, is in use, maybe by a "
                    "connection that soon ends: try again, or choose another base port (0: free)"
                )

    def start(self, arguments: list[str]) -> int:
        """Starts the node's process and returns its pid at once."""
        self.check_ports()
        self.folder.mkdir(parents=True, exist_ok=True)
        command = [*processes.DAEMON, "--name", self.name]
        command += ["--listen", self.client_address, "--peer-listen", self.peer_address]
        process = Process.start([*command, "--data", str(self.data), *arguments], self.log)
        self.record.write_text(json.dumps(asdict(process)))
        return process.pid

    def signal(self, number: int) -> bool:
        """Sends a signal; False: the node does not run."""
        pid = self.pid()
        if pid is None:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
        return True

    def ends(self, timeout_s: float) -> bool:
        """Whether the node ends in this time."""
        deadline_s = time.monotonic() + timeout_s
        while self.pid() is not None:
            if time.monotonic() > deadline_s:
                return False
            time.sleep(POLL_INTERVAL_S)
        return True

    def report(self) -> NodeReport:
        """The node's process and its answer, if it runs and gives one."""
        pid = self.pid()
        status = None
        if pid is not None and processes.listens(self.client_address):
            with (
                Statehouse(self.client_address, timeout=PROBE_TIMEOUT_S, credentials="") as client,
                contextlib.suppress(StatehouseError),
            ):
                status = client.cluster.status(self.client_address)
        return NodeReport(self, pid, status)

    def last_log_lines(self) -> str:
        """The end of the node's log, for a message."""
        with contextlib.suppress(FileNotFoundError), self.log.open(errors="replace") as lines:
            return "".join(f"\n  {line.rstrip()}" for line in deque(lines, LOG_LINES_SHOWN))
        return ""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """What a node does now: its process (None: none) and its answer (None: it gives none)."""

    node: Node
    pid: int | None
    status: NodeStatus | None

    @property
    def serving(self) -> bool:
        """Whether the node serves and knows a leader, as its health check says."""
        return bool(self.status and self.status.lifecycle == "serving" and self.status.leader_name)

    @property
    def is_up(self) -> bool:
        """Whether the node serves, or waits to be added."""
        return self.serving or bool(self.status and self.status.role == "joiner")

    def __str__(self) -> str:
        head = f"{self.node.name}  {self.node.client_address}"
        if self.pid is None:
            return f"{head}  not running"
        status = self.status
        if status is None:
            return f"{head}  pid {self.pid}  does not answer"
        doing = "serving" if self.serving else f"{status.lifecycle}, not serving"
        progress = f"term {status.term}  commit_ts {status.commit_ts}"
        return f"{head}  pid {self.pid}  {status.role}  {doing}  {progress}"
