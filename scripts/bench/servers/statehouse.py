"""A Statehouse cluster with default settings. With TLS, clients also authenticate with a token."""

import os
import sys
from pathlib import Path
from typing import Any, Final

from statehouse.testing.processes import is_listening

from scripts.bench.servers.base import Server, free_ports
from scripts.bench.servers.network import HOST
from scripts.bench.servers.raft import RaftCluster
from statehouse import Statehouse, StatehouseError

STATUS_TIMEOUT_S: Final = 2.0
_DAEMON_WITH_OFFSET: Final = """
import runpy, time
time_ns = time.time_ns
time.time_ns = lambda: time_ns() + {} * 10**9
runpy.run_module("statehouse_server.daemon", run_name="__main__")
"""


class StatehouseCluster(RaftCluster):
    """See base.Server."""

    def __init__(
        self,
        directory: Path,
        certificates: Path | None,
        *,
        distant: bool = False,
    ) -> None:
        super().__init__(directory, certificates, distant=distant)
        self._fast_path_ports, _ = self._take_ports()
        self._exposed_ports += self._fast_path_ports
        self._credentials = str(certificates / "admin.toml") if certificates else ""
        self.url = ",".join(self._addresses)

    def endpoint(self) -> dict[str, Any]:
        return {"system": "statehouse", "address": self.url, "credentials": self._credentials}

    def _start_node(self, number: int) -> None:
        peers = ",".join(f"n{peer}={address}" for peer, address in enumerate(self._peer_addresses))
        command = [
            *(sys.executable, "-P", "-m", "statehouse_server.daemon"),
            *("--name", f"n{number}", "--data", self.directory / f"n{number}", "--peers", peers),
            *("--listen", f"{HOST}:{self._ports[number]}", "--advertise", self._addresses[number]),
            *("--peer-listen", f"{HOST}:{self._peer_ports[number]}"),
            *("--fast-path-port", self._fast_path_ports[number]),
            *("--disk-reserve-mib", 64, "--parent-pid", os.getpid()),
        ]
        if self.certificates:
            command += ["--certs-dir", self.certificates / f"n{number}", "--client-auth", "tokens"]
        self._spawn(number, command)

    def _agreed_leader(self) -> int | None:
        if not all(is_listening(f"{HOST}:{port}") for port in self._ports):
            return None
        try:
            with Statehouse(
                self.url, timeout=STATUS_TIMEOUT_S, credentials=self._credentials
            ) as client:
                if client.cluster.status(self._addresses[0]).lifecycle == "forming":
                    client.cluster.initialize()
                leaders = {client.cluster.status(node).leader_name for node in self._addresses}
                client.get("none", "none")
        except StatehouseError:
            return None
        name = leaders.pop()
        return int(name[1:]) if name and not leaders else None


class SingleNode(Server):
    """One node."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, None)
        self.url = ""
        self.clock_offset_s = 0
        """What is added to the node's wall clock. Set it before a start."""

    def start(self) -> None:
        if not self.url:
            self.url = f"127.0.0.1:{free_ports()[0][0]}"
        program = ["-m", "statehouse_server.daemon"]
        if self.clock_offset_s:
            program = ["-c", _DAEMON_WITH_OFFSET.format(self.clock_offset_s)]
        command = [
            *(sys.executable, "-P", *program, "--data", "data", "--listen", self.url),
            *("--disk-reserve-mib", 64, "--parent-pid", os.getpid()),
        ]
        self._spawn(0, command)
        self._wait_for(lambda: is_listening(self.url))

    def leader_pid(self) -> int:
        return self.pids[0]

    def endpoint(self) -> dict[str, Any]:
        return {"system": "statehouse", "address": self.url, "credentials": ""}
