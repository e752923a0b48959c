"""The nodes of a chaos run: real `statehoused` processes in separate network namespaces.

Starts, kills and pauses nodes, and tracks which should be running. An unexpected exit is recorded
as a violation. The nemesis decides what happens when.
"""

import os
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

from statehouse.models.cluster import NodeStatus
from statehouse.testing.processes import is_listening

from statehouse import Statehouse, StatehouseError
from tests.chaos.network import CLIENT_PORT, PEER_PORT, Network, address, namespace_command
from tests.chaos.sandbox import command
from tests.helpers import false_alarms, members
from tests.helpers.haproxy import HAProxy

STATUS_TIMEOUT_S = 2.0
SMALL_DISK = "400m"
SMALL_DISK_EVERY = 3
"""Every third node gets a small tmpfs that can be filled; the sandbox unmounts it."""

REMOVED_MAX = 3

POLL_INTERVAL_S = 0.05
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 60.0

_NODE_SITE = Path(__file__).with_name("node_site")


class StateNotReachedError(Exception):
    """The cluster did not reach an expected state in time."""


@dataclass(eq=False)
class Node:
    """A node. `process` is None while the node is not supposed to run."""

    number: int
    directory: Path
    joins: bool
    process: subprocess.Popen[bytes] | None = None
    paused: bool = False
    small_disk: bool = False
    may_exit: bool = False
    """Set while an injected fault may legitimately make the node exit."""
    exit_codes: list[int] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"n{self.number}"

    @property
    def client_address(self) -> str:
        return f"{address(self.number)}:{CLIENT_PORT}"

    @property
    def peer_address(self) -> str:
        return f"{address(self.number)}:{PEER_PORT}"

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def log(self) -> Path:
        return self.directory / "log"

    @property
    def clock(self) -> Path:
        return self.directory / "clock"

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None


class Cluster:
    """Nodes by number, from 1. The initial members bootstrap the cluster; later nodes join."""

    def __init__(
        self,
        directory: Path,
        initial_members: int,
        network: Network,
        mutant: str,
        mixed_with: Path | None = None,
    ) -> None:
        self.network = network
        self.violations: list[str] = []
        self._directory = directory
        self._lines_read: Counter[Path] = Counter()
        self._mutant = mutant
        self._mixed_with = mixed_with
        self._initial_members = range(1, initial_members + 1)
        self.endpoints_file = directory / "endpoints"
        """The file from which new clients read the node addresses."""
        self.balancer: HAProxy | None = None
        """If set, new nodes are added to it. Removed nodes stay in it."""
        self.nodes: dict[int, Node] = {}
        self.removed: list[Node] = []
        """Removed members that were left running, as by a careless operator."""
        for number in self._initial_members:
            self._make(number, joins=False)

    @property
    def endpoints(self) -> str:
        return ",".join(node.client_address for node in self.nodes.values())

    @property
    def members(self) -> list[Node]:
        """The expected members, ordered by number."""
        return list(self.nodes.values())

    def spare(self) -> Node:
        """Create a node with a new name and an empty disk, ready to join."""
        last = max([int(path.name[1:]) for path in self._directory.glob("n[0-9]*")], default=0)
        return self._make(last + 1, joins=True)

    def _make(self, number: int, *, joins: bool) -> Node:
        node = Node(number, self._directory / f"n{number}", joins)
        node.data.mkdir(parents=True)
        if number % SMALL_DISK_EVERY == 0:
            command("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK}", node.name, str(node.data))
            node.small_disk = True
        node.clock.write_bytes(bytes(8))
        self.network.add(number)
        self.nodes[number] = node
        if self.balancer is not None:
            self.balancer.add(node.name, node.client_address)
        self._publish_endpoints()
        return node

    def mark_removed(self, node: Node) -> None:
        """Record that a node was removed. It keeps running until too many such nodes accumulate."""
        del self.nodes[node.number]
        self._publish_endpoints()
        if node.process is not None:
            self.removed.append(node)
        if len(self.removed) > REMOVED_MAX:
            self.kill_removed(self.removed.pop(0))

    def kill_removed(self, node: Node) -> None:
        """Kill a removed node. It may have exited already, which is not a violation."""
        if node.process is not None:
            node.process.kill()
            node.process.wait()
            self._record_exit(node)

    def _publish_endpoints(self) -> None:
        temporary = self.endpoints_file.with_suffix(".new")
        temporary.write_text(self.endpoints)
        temporary.replace(self.endpoints_file)

    # -- processes

    def start(self, node: Node) -> None:
        """Start the process without waiting for it."""
        if node.process is not None:
            raise RuntimeError(f"{node.name} is already running")
        other_code = self._mixed_with if self.runs_other_code(node) else None
        with node.log.open("ab") as log:
            node.process = subprocess.Popen(
                [*namespace_command(node.number), *_command_line(node, self._initial_members)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=_environment(node, self._mutant, other_code),
                start_new_session=True,
            )

    def runs_other_code(self, node: Node) -> bool:
        """Whether the node runs the checkout that the run is mixed with."""
        return self._mixed_with is not None and node.number % 2 == 0

    def initialize(self) -> None:
        """Form the cluster, after starting its initial members."""
        with Statehouse(self.endpoints) as client:
            members.initialize(client)

    def kill(self, *nodes: Node) -> None:
        """Send SIGKILL to all the nodes at once and wait for them to exit."""
        for node in nodes:
            self._signal(node, signal.SIGKILL)
        for node in nodes:
            self._wait_for_exit(node, (-signal.SIGKILL,), STOP_TIMEOUT_S)

    def stop(self, node: Node) -> None:
        """Stop a node gracefully and wait for it to exit."""
        self._signal(node, signal.SIGTERM)
        self._wait_for_exit(node, (0,), STOP_TIMEOUT_S)

    def pause(self, node: Node) -> None:
        self._signal(node, signal.SIGSTOP)
        node.paused = True

    def resume(self, node: Node) -> None:
        self._signal(node, signal.SIGCONT)
        node.paused = False

    def wait_exited(self, node: Node, codes: tuple[int, ...], timeout_s: float) -> None:
        """Wait for the node to exit by itself; any other exit code is a violation."""
        self._wait_for_exit(node, codes, timeout_s)

    def restart_crashed_nodes(self) -> None:
        """Record unexpected exits as violations and restart those nodes."""
        for node in self.nodes.values():
            if node.process is not None and not node.is_running and not node.may_exit:
                code = node.process.returncode
                self._record_exit(node)
                self.violations.append(f"{node.name} exited unexpectedly with code {code}")
                self.start(node)

    def kill_all(self) -> None:
        """Kill all remaining nodes."""
        for node in self.removed:
            self.kill_removed(node)
        for node in self.nodes.values():
            if node.process is not None:
                self.kill(node)

    def _signal(self, node: Node, number: int) -> None:
        if node.process is None:
            raise RuntimeError(f"{node.name} is not running")
        node.process.send_signal(number)

    def _wait_for_exit(self, node: Node, codes: tuple[int, ...], timeout_s: float) -> None:
        if node.process is None:
            raise RuntimeError(f"{node.name} is not running")
        try:
            code = node.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.violations.append(f"{node.name} had not exited after {timeout_s:g} s")
            node.process.kill()
            code = node.process.wait()
            self._record_exit(node)
            return
        self._record_exit(node)
        if code not in codes:
            expected = " or ".join(map(str, codes))
            self.violations.append(f"{node.name} exited with code {code}, not {expected}")

    @staticmethod
    def _record_exit(node: Node) -> None:
        if node.process is not None:
            node.exit_codes.append(node.process.returncode)
        node.process = None
        node.paused = False

    # -- status

    def status(self, node: Node) -> NodeStatus | None:
        """Return the node's status, or None if it does not respond."""
        if not node.is_running or node.paused or not is_listening(node.client_address):
            return None
        with Statehouse(node.client_address, timeout=STATUS_TIMEOUT_S) as client:
            try:
                return client.cluster.status(node.client_address)
            except StatehouseError:
                return None

    def leader(self) -> Node | None:
        """Return the leader with the highest term, if any."""
        statuses = [(self.status(node), node) for node in self.members]
        leaders = [(s.term, n.number) for s, n in statuses if s is not None and s.role == "leader"]
        return self.nodes[max(leaders)[1]] if leaders else None

    def wait_leader(self, timeout_s: float = START_TIMEOUT_S) -> Node:
        """Wait for a leader and return it."""
        self.wait_until(lambda: self.leader() is not None, "no leader", timeout_s)
        leader = self.leader()
        return self.wait_leader(timeout_s) if leader is None else leader

    def serving(self) -> bool:
        """Whether every member serves and knows the leader."""
        statuses = [self.status(node) for node in self.members]
        return all(s is not None and s.lifecycle == "serving" and s.leader_name for s in statuses)

    def heads(self) -> list[tuple[str, int, bytes]]:
        """Return (name, commit_ts, chain head) of every member that responds."""
        statuses = [self.status(node) for node in self.members]
        return [(s.name, s.commit_ts, s.chain_head) for s in statuses if s is not None]

    def record_false_alarms(self, expected: Collection[str]) -> None:
        """Record problems in the members' statuses, and alarms logged since the last call."""
        statuses = [status for node in self.members if (status := self.status(node))]
        alarms = false_alarms.in_statuses(statuses)
        for log in self._directory.glob("n[0-9]*/log"):
            lines = log.read_text(errors="replace").splitlines()
            alarms += false_alarms.in_logs(lines[self._lines_read[log] :], expected)
            self._lines_read[log] = len(lines)
        self.violations += [f"false alarm: {alarm}" for alarm in alarms]

    def wait_until(
        self, condition: Callable[[], bool], timeout_message: str, timeout_s: float
    ) -> None:
        """Wait for the condition; on timeout, raise an error with `timeout_message`."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            self.restart_crashed_nodes()
            if time.monotonic() > deadline:
                raise StateNotReachedError(f"{timeout_message} after {timeout_s:g} s")
            time.sleep(POLL_INTERVAL_S)


def _command_line(node: Node, initial_members: range) -> list[str]:
    peers = ",".join(f"n{k}={address(k)}:{PEER_PORT}" for k in initial_members)
    bootstrap = ["--join"] if node.joins else ["--peers", peers]
    listen = ["--listen", node.client_address, "--peer-listen", node.peer_address, "--insecure"]
    # A small reserve lets the small disks accept writes.
    listen += ["--disk-reserve-mib", "64"]
    identity = ["--name", node.name, "--data", str(node.data)]
    return [sys.executable, "-m", "statehouse_server.daemon", *identity, *listen, *bootstrap]


def _environment(node: Node, mutant: str, mixed_with: Path | None) -> dict[str, str]:
    sources = [_NODE_SITE]
    if mixed_with is not None:
        sources += [mixed_with / part for part in ("sdk", "cluster", "statehouse")]
    path = os.pathsep.join([*map(str, sources), os.environ.get("PYTHONPATH", "")])
    return os.environ | {"PYTHONPATH": path, "CHAOS_CLOCK": str(node.clock), "CHAOS_MUTANT": mutant}


def set_clock(node: Node, offset_s: int) -> None:
    """Skew the node's wall clock by this many seconds."""
    with node.clock.open("r+b") as file:
        file.write(struct.pack("<q", offset_s * 1_000_000_000))


def copy_disk(node: Node) -> Path:
    """Copy a stopped node's data directory."""
    copy = node.directory / "copy"
    shutil.rmtree(copy, ignore_errors=True)
    return Path(shutil.copytree(node.data, copy))


def restore_disk(node: Node, copy: Path) -> None:
    """Replace the node's data directory with the copy."""
    lose_disk(node)
    shutil.copytree(copy, node.data, dirs_exist_ok=True)


def lose_disk(node: Node) -> None:
    """Empty a stopped node's data directory."""
    for path in node.data.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
