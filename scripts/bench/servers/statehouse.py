"""A Statehouse cluster with default settings. With TLS, clients also authenticate with a token."""

import os
import sys
from pathlib import Path
from typing import Any, Final

from statehouse.testing.processes import is_listening

from scripts.bench.run import ROOT
from scripts.bench.servers.raft import RaftCluster
from statehouse import Statehouse, StatehouseError

STATUS_TIMEOUT_S: Final = 2.0


class StatehouseCluster(RaftCluster):
    """See base.Server. `source` is the checkout whose code the nodes run."""

    def __init__(self, directory: Path, certificates: Path | None, source: Path = ROOT) -> None:
        super().__init__(directory, certificates)
        self._source = source
        self._credentials = str(certificates / "admin.toml") if certificates else ""
        self.url = ",".join(self._addresses)

    def endpoint(self) -> dict[str, Any]:
        return {"system": "statehouse", "address": self.url, "credentials": self._credentials}

    def _start_node(self, number: int) -> None:
        peers = ",".join(f"n{peer}={address}" for peer, address in enumerate(self._peer_addresses))
        command = [
            *(sys.executable, "-P", "-m", "statehouse_server.daemon"),
            *("--name", f"n{number}", "--data", self.directory / f"n{number}", "--peers", peers),
            *("--listen", self._addresses[number], "--peer-listen", self._peer_addresses[number]),
            *("--disk-reserve-mib", 64, "--parent-pid", os.getpid()),
        ]
        if self.certificates:
            command += ["--certs-dir", self.certificates / f"n{number}", "--client-auth", "tokens"]
        self._spawn(number, command, self._source)

    def _agreed_leader(self) -> int | None:
        if not all(map(is_listening, self._addresses)):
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
