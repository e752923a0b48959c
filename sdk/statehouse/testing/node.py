"""One node of a `LocalCluster`, running as a separate process."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import time
from collections import deque
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from statehouse._client.blocking.client import Statehouse
from statehouse._client.wire.requests import checked_wait_s
from statehouse.errors import StatehouseError
from statehouse.models.cluster import NodeStatus
from statehouse.testing import processes
from statehouse.testing.processes import HOST, PEER_PORT_OFFSET, ClusterError, Process

PROBE_TIMEOUT_S: Final = 3.0
POLL_INTERVAL_S: Final = 0.05
LOG_LINES_SHOWN: Final = 5
QUIET_WAIT_S: Final = 3.0
"""A longer wait logs what it waits for."""

_log = logging.getLogger("statehouse.testing")


@dataclass(frozen=True, slots=True)
class Node:
    """The files, addresses and process of one node.

    Attributes:
        number: The node's number, starting at 1.
        directory: The directory that holds its data and log.
        base_port: The client port of node 1.
    """

    number: int
    directory: Path
    base_port: int

    @property
    def name(self) -> str:
        """The member's name: n1, n2, ..."""
        return f"n{self.number}"

    @property
    def client_address(self) -> str:
        """The `host:port` for clients."""
        return f"{HOST}:{self.base_port + self.number - 1}"

    @property
    def peer_address(self) -> str:
        """The `host:port` for other nodes."""
        return f"{HOST}:{self.base_port + self.number - 1 + PEER_PORT_OFFSET}"

    @property
    def data(self) -> Path:
        """The data directory."""
        return self.directory / "data"

    @property
    def log(self) -> Path:
        """The log file."""
        return self.directory / "log"

    @property
    def record(self) -> Path:
        """The file that records the node's PID and start time."""
        return self.directory / "process.json"

    @property
    def membership_record(self) -> Path:
        """The file that records whether the leader last listed the node as a member."""
        return self.directory / "membership.json"

    @property
    def was_added(self) -> bool:
        """Whether the node, with its current data, is known to be or have been a member."""
        return bool(self._identity().get("bound_members") or self._membership())

    @property
    def was_removed(self) -> bool:
        """Whether the node, with its current data, is known to have been removed."""
        # A node that was down during its removal does not know of it.
        return bool(self._identity().get("removed") or self._membership().get("removed"))

    def record_membership(self, leader: NodeStatus) -> None:
        """Remember whether the node is a member, for when no leader can be asked.

        Args:
            leader: The status of a leader that has a quorum.
        """
        identity = self._identity()
        if identity.get("cluster_id") != leader.cluster_id:
            return
        is_member = any(member.node_uuid == identity["uuid"] for member in leader.members)
        membership = {"uuid": identity["uuid"], "removed": not is_member}
        if (is_member or self.was_added) and membership != self._membership():
            self.membership_record.write_text(json.dumps(membership))

    def _identity(self) -> dict[str, Any]:
        identity: dict[str, Any] = _read_object(self.data / "identity.json").get("identity", {})
        return identity

    def _membership(self) -> dict[str, Any]:
        membership = _read_object(self.membership_record)
        # With a new data directory, it is a new node under the same name.
        return membership if membership.get("uuid") == self._identity().get("uuid") else {}

    def pid(self) -> int | None:
        """Look up the node's process.

        Returns:
            The PID, or None if the node is not running.
        """
        try:
            process = Process(**json.loads(self.record.read_text()))
        except FileNotFoundError:
            return None
        return process.pid if process.is_running(str(self.data)) else None

    def check_ports(self) -> None:
        """Check that the node's ports are free.

        Raises:
            ClusterError: Another process is using one of them.
        """
        for address in (self.client_address, self.peer_address):
            if not processes.is_free(int(address.rpartition(":")[2])):
                raise ClusterError(
                    f"{address}, which {self.name} needs, is in use, possibly by a short-lived "
                    "connection: try again, or choose another base port (0 picks a free one)"
                )

    def start(self, arguments: list[str]) -> int:
        """Start the node's process without waiting for it to serve.

        Args:
            arguments: Additional `statehoused` arguments.

        Returns:
            The PID.

        Raises:
            ClusterError: One of the node's ports is in use.
        """
        self.check_ports()
        self.directory.mkdir(parents=True, exist_ok=True)
        command = [*processes.DAEMON, "--name", self.name]
        command += ["--listen", self.client_address, "--peer-listen", self.peer_address]
        process = Process.start([*command, "--data", str(self.data), *arguments], self.log)
        self.record.write_text(json.dumps(asdict(process)))
        return process.pid

    def signal(self, number: int) -> bool:
        """Send a signal to the node.

        Args:
            number: The signal, such as `signal.SIGSTOP`.

        Returns:
            False if the node is not running.
        """
        pid = self.pid()
        if pid is None:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
        return True

    def wait_for_exit(self, timeout: float | timedelta) -> bool:
        """Wait for the node to exit.

        Args:
            timeout: Maximum wait in seconds or as a timedelta.

        Returns:
            False if it is still running after the timeout.
        """
        timeout_s = checked_wait_s(timeout)
        if self._exits_within(min(timeout_s, QUIET_WAIT_S)):
            return True
        remaining_s = timeout_s - QUIET_WAIT_S
        if remaining_s <= 0:
            return False
        _log.info("waiting up to %.0f s for %s to exit", remaining_s, self.name)
        return self._exits_within(remaining_s)

    def _exits_within(self, timeout_s: float) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while self.pid() is not None:
            if time.monotonic() > deadline_s:
                return False
            time.sleep(POLL_INTERVAL_S)
        return True

    def report(self) -> NodeReport:
        """Query the node.

        Returns:
            Its PID if it is running, and its status if it responds.
        """
        pid = self.pid()
        status = None
        if pid is not None and processes.is_listening(self.client_address):
            with (
                Statehouse(self.client_address, timeout=PROBE_TIMEOUT_S, credentials="") as client,
                contextlib.suppress(StatehouseError),
            ):
                status = client.cluster.status(self.client_address)
        return NodeReport(self, pid, status)

    def last_log_lines(self) -> str:
        """Read the end of the log for an error message.

        Returns:
            The last five lines, each indented and preceded by a newline.
        """
        with contextlib.suppress(FileNotFoundError), self.log.open(errors="replace") as lines:
            return "".join(f"\n  {line.rstrip()}" for line in deque(lines, LOG_LINES_SHOWN))
        return ""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state of a node at one time.

    Attributes:
        node: The node.
        pid: Its PID, or None if it is not running.
        status: Its status, or None if it did not respond.
    """

    node: Node
    pid: int | None
    status: NodeStatus | None

    @property
    def serving(self) -> bool:
        """Whether the node is serving and has a leader."""
        return bool(self.status and self.status.lifecycle == "serving" and self.status.leader_name)

    @property
    def is_up(self) -> bool:
        """Whether the node is serving or waiting to be added."""
        return self.serving or bool(self.status and self.status.role == "joiner")

    def __str__(self) -> str:
        prefix = f"{self.node.name}  {self.node.client_address}"
        if self.node.was_removed:
            return f"{prefix}  removed" + (f", still running as pid {self.pid}" if self.pid else "")
        if self.pid is None:
            return f"{prefix}  not running"
        status = self.status
        if status is None:
            return f"{prefix}  pid {self.pid}  not responding"
        if self.serving:
            state = "serving"
        elif status.lifecycle == "serving":
            state = "has no leader"
        else:
            state = f"{status.lifecycle}, not serving"
        progress = f"term {status.term}  commit {status.commit_ts}"
        return f"{prefix}  pid {self.pid}  {status.role}  {state}  {progress}"


def _read_object(path: Path) -> dict[str, Any]:
    """Return a JSON file's object, or an empty one if the file is missing or damaged."""
    try:
        content = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return content if isinstance(content, dict) else {}
