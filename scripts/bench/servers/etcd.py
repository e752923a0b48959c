"""An etcd cluster with default settings."""

import subprocess
from pathlib import Path
from typing import Any, Final

import grpc

from scripts.bench.clients import etcd_wire as wire
from scripts.bench.clients.etcd import channel
from scripts.bench.servers.raft import RaftCluster

STATUS_TIMEOUT_S: Final = 2.0


def version(program: str) -> str:
    """Return a version such as 3.4.23."""
    return subprocess.check_output([program, "--version"], text=True).splitlines()[0].split()[-1]


class EtcdCluster(RaftCluster):
    """See base.Server."""

    def __init__(self, directory: Path, certificates: Path | None, program: str) -> None:
        super().__init__(directory, certificates)
        self._program = program
        self._ca_file = certificates and str(certificates / "ca.crt")

    def endpoint(self) -> dict[str, Any]:
        leader = self.leader()
        addresses = self._addresses[leader:] + self._addresses[:leader]
        return {"system": "etcd", "addresses": addresses, "ca_file": self._ca_file}

    def _start_node(self, number: int) -> None:
        scheme = "https" if self.certificates else "http"
        peers = [f"{scheme}://{address}" for address in self._peer_addresses]
        url = f"{scheme}://{self._addresses[number]}"
        command = [
            *(self._program, "--name", f"n{number}", "--data-dir", self.directory / f"n{number}"),
            *("--listen-client-urls", url, "--advertise-client-urls", url),
            *("--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number]),
            "--initial-cluster=" + ",".join(f"n{peer}={url}" for peer, url in enumerate(peers)),
        ]
        if self.certificates:
            node = self.certificates / f"n{number}"
            for prefix in ("--", "--peer-"):
                command += [
                    f"{prefix}cert-file={node}/node.crt",
                    f"{prefix}key-file={node}/node.key",
                ]
            command += ["--peer-client-cert-auth", "--peer-trusted-ca-file", self._ca_file]
        self._spawn(number, command)

    def _agreed_leader(self) -> int | None:
        try:
            statuses = [self._status(address) for address in self._addresses]
        except grpc.RpcError:
            return None
        members = [status.header.member_id for status in statuses]
        leader, *others = {status.leader for status in statuses}
        return members.index(leader) if leader in members and not others else None

    def _status(self, address: str) -> Any:
        with channel(grpc, address, self._ca_file) as connection:
            status = wire.unary(connection, wire.STATUS, wire.StatusRequest, wire.StatusResponse)
            return status(wire.StatusRequest(), timeout=STATUS_TIMEOUT_S)
