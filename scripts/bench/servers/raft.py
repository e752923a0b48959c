"""A three-node cluster that elects its leader."""

import signal
from abc import abstractmethod
from pathlib import Path

from scripts.bench.servers.base import NODES, Server


class RaftCluster(Server):
    """See base.Server."""

    def __init__(
        self, directory: Path, certificates: Path | None, *, distant: bool = False
    ) -> None:
        super().__init__(directory, certificates, distant=distant)
        self._ports, self._peer_ports = self._take_ports()
        self._exposed_ports += self._ports + self._peer_ports
        self._addresses = [f"{self._host}:{port}" for port in self._ports]
        self._peer_addresses = [f"{self._host}:{port}" for port in self._peer_ports]

    def leader(self) -> int:
        """Wait until all nodes agree on a leader, and return its number."""
        leader = None

        def is_elected() -> bool:
            nonlocal leader
            leader = self._agreed_leader()
            return leader is not None

        self._wait_for(is_elected)
        return leader

    def leader_pid(self) -> int:
        return self._processes[self.leader()].pid

    def recover(self, number: int, failure: signal.Signals) -> None:
        """Bring back a node that received SIGKILL or SIGSTOP."""
        if failure == signal.SIGSTOP:
            self._processes[number].send_signal(signal.SIGCONT)
        else:
            self._processes[number].wait()
            self._start_node(number)
        self.leader()

    def start(self) -> None:
        for number in range(NODES):
            self._start_node(number)
        self.leader()

    @abstractmethod
    def _start_node(self, number: int) -> None: ...

    @abstractmethod
    def _agreed_leader(self) -> int | None: ...
