"""Starts, stops and breaks a cluster on this machine: one process a node, loopback only.

It signals only processes it started, and knows the nodes as users do: by their command line and by
what they answer.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from statehouse._extras import require_server
from statehouse._sync.client import Statehouse
from statehouse.errors import StatehouseError
from statehouse.testing.node import PROBE_TIMEOUT_S, Node
from statehouse.testing.processes import ClusterError, free_base_port

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse.testing.node import NodeReport

DEFAULT_NODES: Final = 3
LAYOUT: Final = "cluster.json"
LOCK: Final = "starting.lock"
START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 60.0
# Nodes that start need the processor more than who waits for them.
ASK_INTERVAL_S: Final = 0.1
# A cluster on free ports leaves some behind its own for nodes that join it.
JOINERS_MAX: Final = 3


class LocalCluster:
    """A cluster on this machine. ``with`` starts it and stops it.

    data: the folder of its data and logs; it remembers nodes and ports, so the same cluster can
    start again. Left out: a temporary folder, which ``with`` removes, and nodes that end with this
    process, even if it is killed. nodes: how many; default 3.
    base_port: n1 listens there for clients, n2 on the next port, and so on; left out: free ports.
    """

    def __init__(
        self,
        data: Path | str | None = None,
        *,
        nodes: int | None = None,
        base_port: int | None = None,
    ) -> None:
        self._temporary = data is None
        self.folder = Path(data or tempfile.mkdtemp(prefix="statehouse-")).resolve()
        self._layout = self.folder / LAYOUT
        known: dict[str, int] = (
            json.loads(self._layout.read_text()) if self._layout.exists() else {}
        )
        for name, given in (("nodes", nodes), ("base_port", base_port)):
            if known and given and given != known[name]:
                raise ClusterError(
                    f"the cluster in {self.folder} has {name} {known[name]}, not {given}: "
                    "leave the option out, wipe that cluster, or choose another folder"
                )
        self.size: int = known.get("nodes") or nodes or DEFAULT_NODES
        self.base_port: int = (
            known.get("base_port") or base_port or free_base_port(self.size + JOINERS_MAX)
        )

    @property
    def nodes(self) -> list[Node]:
        """The nodes the cluster was made of, and those that were started to join it."""
        joiners = {int(path.name[1:]) for path in self.folder.glob("n[1-9]*") if path.is_dir()}
        return [self.node(number) for number in sorted(joiners | set(range(1, self.size + 1)))]

    @property
    def endpoints(self) -> str:
        """Every node's client address, as `Statehouse` and STATEHOUSE_URL take them."""
        return ",".join(node.client_address for node in self.nodes)

    def node(self, number: int) -> Node:
        """The node of this number, from 1."""
        return Node(number, self.folder / f"n{number}", self.base_port)

    def client(self, *, namespace: str | None = None, timeout: float | None = None) -> Statehouse:
        """A new client of this cluster, to be closed as any other."""
        return Statehouse(self.endpoints, namespace, timeout, credentials="")

    def start(self, *, timeout_s: float = START_TIMEOUT_S) -> None:
        """Starts what does not run; returns when all members serve and the cluster takes writes.

        When that cannot be reached, what was started is killed again.
        """
        require_server()
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / LOCK).open("a") as lock:
            # A second start of the same cluster waits here, and then finds it running.
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._start(timeout_s)

    def _start(self, timeout_s: float) -> None:
        stopped = [node for node in self.nodes if node.pid() is None]
        for node in stopped:
            # Before anything is written: the next attempt may choose other ports.
            node.check_ports()
        started: list[Node] = []
        try:
            for node in stopped:
                self.spawn(node.number)
                started.append(node)
            self.wait(lambda reports: all(report.is_up for report in reports), timeout_s=timeout_s)
        except BaseException:
            for node in started:
                node.signal(signal.SIGKILL)
            raise

    def spawn(self, number: int) -> int:
        """Starts one node's process and returns its pid at once; beyond `size`: one that joins."""
        node = self.node(number)
        if node.pid() is not None:
            raise ClusterError(f"{node.name} runs already")
        self.folder.mkdir(parents=True, exist_ok=True)
        self._layout.write_text(json.dumps({"nodes": self.size, "base_port": self.base_port}))
        ending = ["--end-with", str(os.getpid())] if self._temporary else []
        if number > self.size:
            return node.start(["--join", *ending])
        founders = [self.node(each) for each in range(1, self.size + 1)]
        peers = ",".join(f"{founder.name}={founder.peer_address}" for founder in founders)
        return node.start(["--peers", peers, *ending])

    def join(self, number: int, *, timeout_s: float = START_TIMEOUT_S) -> str:
        """Starts a node beyond `size` that waits to be added; returns its peer address."""
        if number <= self.size:
            raise ClusterError(f"n{number} is one of the first {self.size} nodes: start it instead")
        self.spawn(number)
        self.wait(lambda reports: _answers(reports, number), timeout_s=timeout_s, writes=False)
        return self.node(number).peer_address

    def stop(self, *, timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Asks every node to stop; returns the names of those that had to be killed after all."""
        for node in self.nodes:
            node.signal(signal.SIGTERM)
        killed = []
        deadline_s = time.monotonic() + timeout_s
        for node in self.nodes:
            if not node.ends(deadline_s - time.monotonic()):
                self.kill(node.number)
                killed.append(node.name)
        return killed

    def stop_node(self, number: int, *, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Asks one node to stop and waits until it has."""
        node = self.node(number)
        node.signal(signal.SIGTERM)
        if not node.ends(timeout_s):
            raise ClusterError(f"{node.name} did not stop in {timeout_s:g} s: see {node.log}")

    def kill(self, number: int) -> None:
        """Kills a node as a crash would (SIGKILL); returns when its process is gone."""
        node = self.node(number)
        if not node.signal(signal.SIGKILL):
            raise ClusterError(f"{node.name} does not run: there is nothing to kill")
        if not node.ends(STOP_TIMEOUT_S):
            raise ClusterError(f"{node.name} is still there {STOP_TIMEOUT_S:g} s after SIGKILL")

    def restart(self, number: int, *, timeout_s: float = START_TIMEOUT_S) -> None:
        """Stops a node if it runs, starts it, and returns when it serves again.

        Without a running majority nothing can serve: then it returns when the node answers.
        """
        if number not in [node.number for node in self.nodes]:
            raise ClusterError(f"there is no n{number} in {self.folder}; `join` makes one")
        self.stop_node(number)
        self.spawn(number)
        running = sum(self.node(other).pid() is not None for other in range(1, self.size + 1))
        quorate = running > self.size // 2 and number <= self.size

        def up(reports: list[NodeReport]) -> bool:
            serving = any(report.serving for report in reports if report.node.number == number)
            return serving if quorate else _answers(reports, number)

        self.wait(up, timeout_s=timeout_s, writes=quorate)

    def wipe(self) -> None:
        """Kills every node and removes the folder with all its data."""
        if not self.folder.exists():
            return
        if not self._layout.exists():
            raise ClusterError(f"{self.folder} holds no local cluster: nothing was removed")
        running = [node for node in self.nodes if node.signal(signal.SIGKILL)]
        if not all(node.ends(STOP_TIMEOUT_S) for node in running):
            raise ClusterError(f"a node outlives SIGKILL: {self.folder} was not removed")
        shutil.rmtree(self.folder)

    def reports(self) -> list[NodeReport]:
        """Every node as it is now, in order of their numbers."""
        return [node.report() for node in self.nodes]

    def leader(self, reports: list[NodeReport] | None = None) -> int | None:
        """The number of the node that leads in the newest term any node knows; None: none does."""
        leading = [
            (report.status.term, report.node.number)
            for report in reports or self.reports()
            if report.status and report.status.role == "leader"
        ]
        return max(leading)[1] if leading else None

    def takes_writes(self, reports: list[NodeReport] | None = None) -> bool:
        """Whether a leader is there whose majority answers it; nothing is written to find out."""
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
        timeout_s: float = START_TIMEOUT_S,
        writes: bool = True,
    ) -> None:
        """Returns when `ready` holds of the reports and, if asked, the cluster takes writes.

        Raises ClusterError at the deadline, or as soon as a node that ran has ended.
        """
        deadline_s = time.monotonic() + timeout_s
        ran = [node for node in self.nodes if node.pid() is not None]
        while True:
            reports = self.reports()
            if ready(reports) and (not writes or self.takes_writes(reports)):
                return
            for node in ran:
                if node.pid() is None:
                    raise ClusterError(
                        f"{node.name} ended; {node.log} says:{node.last_log_lines()}"
                    )
            if time.monotonic() > deadline_s:
                now = "; ".join(map(str, reports))
                raise ClusterError(f"not ready after {timeout_s:g} s: {now}; see {self.folder}")
            time.sleep(ASK_INTERVAL_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._temporary:
            self.wipe()
        else:
            self.stop()


def _answers(reports: list[NodeReport], number: int) -> bool:
    return any(report.status for report in reports if report.node.number == number)
