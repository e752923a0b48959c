"""A multi-node cluster on this machine: one process per node, on loopback only.

It signals only processes that it started. Besides the public command line and client API, it reads
each node's `identity.json`, because a stopped node cannot be asked whether it was removed.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Final, Self

from statehouse_platform.files import lock

from statehouse._client.blocking.client import Statehouse
from statehouse._client.wire.requests import checked_wait_s
from statehouse._shared.extras import require_server
from statehouse.errors import StatehouseError
from statehouse.testing.node import PROBE_TIMEOUT_S, QUIET_WAIT_S, Node, NodeReport
from statehouse.testing.processes import ClusterError, free_base_port

DEFAULT_NODES: Final = 3
LAYOUT: Final = "cluster.json"
START_LOCK_FILE: Final = "starting.lock"
START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 60.0
# Poll slowly: starting nodes need the CPU.
POLL_INTERVAL_S: Final = 0.1
# When ports are chosen automatically, they are also reserved for this many nodes that join later.
JOINERS_MAX: Final = 3
_NODE_DIRECTORY: Final = re.compile(r"n[1-9][0-9]*")
_PROGRESS_INTERVAL_S: Final = 10.0

_log = logging.getLogger("statehouse.testing")


class LocalCluster:
    """A cluster on this machine whose nodes can be stopped, killed and added.

    As a context manager, it starts the cluster and then stops it.

    Args:
        data: Directory for data and logs. It records the size and ports, so the same cluster can be
            started again. By default a temporary directory is used, which the context manager
            deletes; those nodes also exit when this process does, even if it is killed.
        nodes: Number of initial members. Defaults to 3.
        base_port: Client port of n1; n2 uses the next port, and so on. By default, or if 0, free
            ports are chosen.

    Raises:
        ClusterError: `data` is an empty string, holds a cluster with another size or base port, or
            has another program's `cluster.json`; or no ports are free.

    Example:
        ```python
        with LocalCluster() as cluster, cluster.client() as client:
            cluster.kill(cluster.leader())
            client.put("scout", "goal", "water")  # succeeds after the failover
        ```
    """

    def __init__(
        self,
        data: Path | str | None = None,
        *,
        nodes: int | None = None,
        base_port: int | None = None,
    ) -> None:
        if data == "":
            raise ClusterError("data is empty: pass a directory, or None for a temporary one")
        self._temporary = data is None
        self.directory = Path(data or tempfile.mkdtemp(prefix="statehouse-")).expanduser().resolve()
        self._layout_path = self.directory / LAYOUT
        layout = _read_layout(self._layout_path)
        for name, requested in (("nodes", nodes), ("base_port", base_port)):
            if layout and requested and requested != layout[name]:
                raise ClusterError(
                    f"the cluster in {self.directory} has {name} {layout[name]}, not {requested}: "
                    "omit the option, wipe that cluster, or choose another directory"
                )
        self.size: int = layout.get("nodes") or nodes or DEFAULT_NODES
        self.base_port: int = (
            layout.get("base_port") or base_port or free_base_port(self.size + JOINERS_MAX)
        )

    @property
    def nodes(self) -> list[Node]:
        """The initial members, and the nodes that were started to join them."""
        numbers = set(range(1, self.size + 1))
        for path in self.directory.glob("n*"):
            if _NODE_DIRECTORY.fullmatch(path.name):
                node = self.node(int(path.name[1:]))
                # Without the record of a process, a directory such as n2024 is somebody else's.
                if node.record.is_file():
                    numbers.add(node.number)
        return [self.node(number) for number in sorted(numbers)]

    @property
    def members(self) -> list[Node]:
        """The nodes that are members, as of the last `update_membership`."""
        return [
            node
            for node in self.nodes
            if (node.number <= self.size or node.was_added) and not node.was_removed
        ]

    @property
    def endpoints(self) -> str:
        """All client addresses, comma-separated, for `Statehouse` or `STATEHOUSE_URL`."""
        return ",".join(node.client_address for node in self.nodes)

    def node(self, number: int) -> Node:
        """Look up a node.

        Args:
            number: The node's number, starting at 1.

        Returns:
            The node, whether or not it is running.
        """
        return Node(number, self.directory / f"n{number}", self.base_port)

    def client(
        self, *, namespace: str | None = None, timeout: float | timedelta | None = None
    ) -> Statehouse:
        """Create a client for this cluster.

        Args:
            namespace: The client's default namespace.
            timeout: Timeout for each request in seconds or as a timedelta, including retries.

        Returns:
            A new client, which the caller must close.
        """
        return Statehouse(self.endpoints, namespace, timeout, credentials="")

    def start(self, *, timeout: float | timedelta = START_TIMEOUT_S) -> None:
        """Start all stopped nodes, and wait until every member serves and writes are possible.

        Nodes that were removed from the cluster stay stopped.

        Args:
            timeout: Maximum wait in seconds or as a timedelta.

        Raises:
            ClusterError: A port is in use, a node exited, or the timeout passed. The nodes that
                this call started are killed.
            ModuleNotFoundError: The `statehouse-server` package is not installed.
        """
        require_server()
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / START_LOCK_FILE).open("a") as file:
            # A concurrent start waits here, and then finds the cluster running.
            try:
                lock(file.fileno(), wait=False)
            except BlockingIOError:
                _log.info("waiting for another start of this cluster")
                lock(file.fileno(), wait=True)
            self._start(timeout)

    def _start(self, timeout: float | timedelta) -> None:
        self.update_membership()
        stopped = [node for node in self.nodes if node.pid() is None and not node.was_removed]
        for node in stopped:
            # Check before recording the ports, so that a retry can choose others.
            node.check_ports()
        started: list[Node] = []
        try:
            for node in stopped:
                self.spawn(node.number)
                started.append(node)
            self.wait(self._initialize_and_check, timeout=timeout)
        except BaseException:
            for node in started:
                node.signal(signal.SIGKILL)
            raise
        for node in started:
            # Only the running cluster could tell that this node was removed while it was down.
            if node.was_removed:
                self.stop_node(node.number)

    def _initialize_and_check(self, reports: list[NodeReport]) -> bool:
        """Initialize the cluster if no member has data. Return whether all nodes are up."""
        statuses = [report.status for report in reports[: self.size]]
        if all(status and status.lifecycle == "forming" for status in statuses):
            # The next poll tries again after a failure.
            with self.client(timeout=PROBE_TIMEOUT_S) as client, suppress(StatehouseError):
                client.cluster.initialize()
        self.update_membership(reports)
        return all(report.is_up or report.node.was_removed for report in reports)

    def update_membership(self, reports: list[NodeReport] | None = None) -> None:
        """Record which nodes the leader lists as members. Without a quorum, nothing changes.

        `start`, `restart` and `join` do this themselves.

        Args:
            reports: Reports to use instead of querying the nodes.
        """
        reports = reports or self.reports()
        leader = self.leader(reports)
        statuses = {report.node.number: report.status for report in reports}
        if leader and (status := statuses[leader]) and self.accepts_writes(reports):
            for report in reports:
                report.node.record_membership(status)

    def spawn(self, number: int) -> int:
        """Start one node's process without waiting for it to serve.

        Args:
            number: The node's number. A node beyond the initial members starts with `--join`.

        Returns:
            The PID.

        Raises:
            ClusterError: The node is already running, or one of its ports is in use.
        """
        node = self.node(number)
        if node.pid() is not None:
            raise ClusterError(f"{node.name} is already running")
        self.directory.mkdir(parents=True, exist_ok=True)
        self._layout_path.write_text(json.dumps({"nodes": self.size, "base_port": self.base_port}))
        parent_option = ["--parent-pid", str(os.getpid())] if self._temporary else []
        if number > self.size:
            return node.start(["--join", *parent_option])
        members = [self.node(other) for other in range(1, self.size + 1)]
        peers = ",".join(f"{member.name}={member.peer_address}" for member in members)
        return node.start(["--peers", peers, *parent_option])

    def join(self, number: int, *, timeout: float | timedelta = START_TIMEOUT_S) -> str:
        """Start an additional node that waits to be added.

        Args:
            number: An unused number, greater than the number of initial members.
            timeout: Maximum wait for the node to respond, in seconds or as a timedelta.

        Returns:
            Its peer address, for `client.cluster.add_member`.

        Raises:
            ClusterError: The number is that of a member or a removed node, or the node did not
                start.
        """
        self.update_membership()
        self._refuse_if_removed(number)
        if self.node(number) in self.members:
            raise ClusterError(f"n{number} is already a member; {self._advice_to_join()}")
        self.spawn(number)
        self.wait(lambda reports: _responds(reports, number), timeout=timeout, writes=False)
        return self.node(number).peer_address

    def _refuse_if_removed(self, number: int) -> None:
        if self.node(number).was_removed:
            raise ClusterError(
                f"n{number} was removed from the cluster, and cannot return; "
                f"{self._advice_to_join()}"
            )

    def _advice_to_join(self) -> str:
        return f"to start a new node, use `join {self.nodes[-1].number + 1}`"

    def stop(self, *, timeout: float | timedelta = STOP_TIMEOUT_S) -> list[str]:
        """Stop all nodes gracefully, and kill those that do not exit in time.

        Args:
            timeout: Maximum total wait before killing, in seconds or as a timedelta.

        Returns:
            The names of the nodes that were killed.
        """
        for node in self.nodes:
            node.signal(signal.SIGTERM)
        killed = []
        deadline_s = time.monotonic() + checked_wait_s(timeout)
        for node in self.nodes:
            if not node.wait_for_exit(max(0, deadline_s - time.monotonic())):
                self.kill(node.number)
                killed.append(node.name)
        return killed

    def stop_node(self, number: int, *, timeout: float | timedelta = STOP_TIMEOUT_S) -> None:
        """Stop one node gracefully and wait for it to exit.

        Args:
            number: The node's number.
            timeout: Maximum wait in seconds or as a timedelta.

        Raises:
            ClusterError: The node did not exit in time.
        """
        node = self.node(number)
        node.signal(signal.SIGTERM)
        if not node.wait_for_exit(timeout):
            raise ClusterError(
                f"{node.name} did not stop in {checked_wait_s(timeout):g} s: see {node.log}"
            )

    def kill(self, number: int) -> None:
        """Simulate a crash: send SIGKILL to a node and wait for it to exit.

        Args:
            number: The node's number.

        Raises:
            ClusterError: The node is not running, or did not exit.
        """
        node = self.node(number)
        if not node.signal(signal.SIGKILL):
            raise ClusterError(f"{node.name} is not running: there is nothing to kill")
        if not node.wait_for_exit(STOP_TIMEOUT_S):
            raise ClusterError(f"{node.name} is still running {STOP_TIMEOUT_S:g} s after SIGKILL")

    def restart(self, number: int, *, timeout: float | timedelta = START_TIMEOUT_S) -> None:
        """Stop a node if it is running, start it, and wait until it serves.

        If too few nodes are running for a quorum, this waits only until the node responds.

        Args:
            number: The node's number.
            timeout: Maximum wait for the start, in seconds or as a timedelta.

        Raises:
            ClusterError: There is no such node, it was removed, or it did not stop or start in
                time.
        """
        if number not in [node.number for node in self.nodes]:
            raise ClusterError(f"there is no n{number} in {self.directory}; use `join` to add it")
        self.update_membership()
        self._refuse_if_removed(number)
        self.stop_node(number)
        self.spawn(number)
        members = self.members
        running_count = sum(member.pid() is not None for member in members)
        has_quorum = running_count > len(members) // 2 and self.node(number) in members

        def is_ready(reports: list[NodeReport]) -> bool:
            serving = any(report.serving for report in reports if report.node.number == number)
            return serving if has_quorum else _responds(reports, number)

        self.wait(is_ready, timeout=timeout, writes=has_quorum)

    def wipe(self) -> None:
        """Kill all nodes and delete the cluster's files: its layout, and each node's data and log.

        Other files stay. The directory is removed if that leaves it empty, or if it is temporary.

        Raises:
            ClusterError: The directory holds no cluster, or a node survived. Nothing is deleted.
        """
        if not self.directory.exists():
            return
        if not self._layout_path.exists():
            raise ClusterError(f"{self.directory} holds no local cluster: nothing was removed")
        running = [node for node in self.nodes if node.signal(signal.SIGKILL)]
        if not all(node.wait_for_exit(STOP_TIMEOUT_S) for node in running):
            raise ClusterError(f"a node survived SIGKILL: {self.directory} was not removed")
        if self._temporary:
            shutil.rmtree(self.directory)
            return
        for node in self.nodes:
            _delete_files_of(node)
        (self.directory / START_LOCK_FILE).unlink(missing_ok=True)
        # The layout goes last, so that an interrupted wipe can be repeated.
        self._layout_path.unlink()
        _remove_if_empty(self.directory)

    def reports(self) -> list[NodeReport]:
        """Query all nodes.

        Returns:
            One report per node, ordered by number.
        """
        return [node.report() for node in self.nodes]

    def leader(self, reports: list[NodeReport] | None = None) -> int | None:
        """Find the leader.

        Args:
            reports: Reports to use instead of querying the nodes.

        Returns:
            The number of the leader with the highest term, or None if there is no leader.
        """
        leaders = [
            (report.status.term, report.node.number)
            for report in reports or self.reports()
            if report.status and report.status.role == "leader"
        ]
        return max(leaders)[1] if leaders else None

    def accepts_writes(self, reports: list[NodeReport] | None = None) -> bool:
        """Check with a linearizable read that a leader has a quorum. Nothing is written.

        Args:
            reports: Reports to find the leader in, instead of querying the nodes.

        Returns:
            Whether the cluster can commit writes.
        """
        leader = self.leader(reports)
        if leader is None:
            return False
        address = self.node(leader).client_address
        with Statehouse(address, timeout=PROBE_TIMEOUT_S, credentials="") as client:
            try:
                client.get_state("local-cluster", "probe")
            except StatehouseError:
                return False
            return True

    def wait(
        self,
        ready: Callable[[list[NodeReport]], bool],
        *,
        timeout: float | timedelta = START_TIMEOUT_S,
        writes: bool = True,
    ) -> None:
        """Poll the nodes until a condition holds.

        Args:
            ready: The condition. Receives one report per node.
            timeout: Maximum wait in seconds or as a timedelta.
            writes: Also wait until the cluster can commit writes.

        Raises:
            ClusterError: The timeout passed, or a node that was running has exited.
        """
        deadline_s = time.monotonic() + checked_wait_s(timeout)
        log_at_s = time.monotonic() + QUIET_WAIT_S
        running = [node for node in self.nodes if node.pid() is not None]
        while True:
            reports = self.reports()
            if ready(reports) and (not writes or self.accepts_writes(reports)):
                return
            for node in running:
                if node.pid() is None:
                    raise ClusterError(
                        f"{node.name} exited; end of {node.log}:{node.last_log_lines()}"
                    )
            if time.monotonic() > deadline_s:
                state = "; ".join(map(str, reports))
                raise ClusterError(
                    f"not ready after {checked_wait_s(timeout):g} s: {state}; see {self.directory}"
                )
            if time.monotonic() > log_at_s:
                _log.info("waiting for %s", _awaited(reports))
                log_at_s = time.monotonic() + _PROGRESS_INTERVAL_S
            time.sleep(POLL_INTERVAL_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._temporary:
            self.wipe()
        else:
            self.stop()


def _read_layout(path: Path) -> dict[str, int]:
    """Return the recorded size and base port, or nothing if there is no cluster yet."""
    if not path.exists():
        return {}
    try:
        layout = json.loads(path.read_bytes())
    except ValueError:
        layout = None
    match layout:
        case {"nodes": int(nodes), "base_port": int(base_port)}:
            return {"nodes": nodes, "base_port": base_port}
    raise ClusterError(
        f"{path} does not describe a local cluster: nothing was changed; choose another directory"
    )


def _delete_files_of(node: Node) -> None:
    if node.data.is_symlink():
        node.data.unlink()
    elif node.data.is_dir():
        shutil.rmtree(node.data)
    node.log.unlink(missing_ok=True)
    node.membership_record.unlink(missing_ok=True)
    node.record.unlink(missing_ok=True)
    _remove_if_empty(node.directory)


def _remove_if_empty(directory: Path) -> None:
    if directory.is_dir() and not directory.is_symlink() and not any(directory.iterdir()):
        directory.rmdir()


def _awaited(reports: list[NodeReport]) -> str:
    """Describe what a cluster still lacks."""
    running = [report for report in reports if report.pid and not report.node.was_removed]
    if silent := [report.node.name for report in running if report.status is None]:
        return f"{', '.join(silent)} to respond"
    if not_serving := [report.node.name for report in running if not report.is_up]:
        return f"{', '.join(not_serving)} to find a leader and serve"
    return "a leader with a quorum"


def _responds(reports: list[NodeReport], number: int) -> bool:
    return any(report.status for report in reports if report.node.number == number)
