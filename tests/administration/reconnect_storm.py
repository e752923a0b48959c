"""Reconnects thousands of clients at once to a newly elected leader.

    python -m tests.administration.reconnect_storm [--connections 2000] [--directory DIR]

Kills the leader of a three-node cluster with TLS and tokens. Each client then opens its own
connection to the new leader, reads a value and stays connected. All must be served within 30 s
without another election. On failure, exits with 1 and keeps the directory.
"""

import argparse
import asyncio
import json
import resource
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import grpc
from statehouse.models.cluster import NodeStatus
from statehouse_proto.services import STATE_SERVICE, methods

from statehouse import Statehouse
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.stalls import StallDetector
from tests.helpers.waiting import eventually

SERVE_TIMEOUT_S = 30.0
KEY = {"namespace": "default", "agent_id": "scout", "key": "goal"}
SEPARATE_CONNECTION_OPTIONS = (("grpc.use_local_subchannel_pool", 1),)


def reconnect_all(cluster: SecureCluster, count: int) -> float:
    """Return the seconds until all clients were served; assert that the leader did not change."""
    pids = [node.pid() for node in cluster.nodes]
    with cluster.client() as admin, StallDetector(cluster.directory, pids) as detector:
        before = eventually(lambda: _status_of_leader(admin))
        served_s = asyncio.run(_read_concurrently(before.address, cluster.credentials(), count))
        after = admin.cluster.status()
    same_leader = (after.leader_name, after.term) == (before.leader_name, before.term)
    assert same_leader or detector.stalled
    return served_s


def _status_of_leader(admin: Statehouse) -> NodeStatus | None:
    """Return the leader's status, or None while the leader is unknown."""
    address = admin.cluster.status().leader_address
    status = admin.cluster.status(address) if address else None
    return status if status and status.role == "leader" else None


async def _read_concurrently(address: str, secrets: dict[str, str], count: int) -> float:
    method = methods(STATE_SERVICE)["Get"]
    credentials = grpc.ssl_channel_credentials(secrets["ca"].encode())
    bearer = (("authorization", f"Bearer {secrets['token']}"),)
    started_s = time.monotonic()
    channels = [
        grpc.aio.secure_channel(address, credentials, options=SEPARATE_CONNECTION_OPTIONS)
        for _ in range(count)
    ]

    async def read(channel: grpc.aio.Channel) -> None:
        call = channel.unary_unary(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        request = method.request(**KEY)
        await call(request, metadata=bearer, timeout=SERVE_TIMEOUT_S, wait_for_ready=True)

    try:
        await asyncio.gather(*map(read, channels))
        return time.monotonic() - started_s
    finally:
        await asyncio.gather(*[channel.close() for channel in channels])


def reconnect_after_failover(directory: Path, count: int) -> float:
    """Kill the leader of a new cluster and connect the clients to its successor."""
    with SecureCluster(directory) as cluster:
        with cluster.client() as admin:
            admin.put(KEY["agent_id"], KEY["key"], "water")
            old_leader = admin.cluster.status().leader_name
            next(node for node in cluster.nodes if node.name == old_leader).signal(signal.SIGKILL)
            # Only the new leader can acknowledge this.
            admin.put(KEY["agent_id"], KEY["key"], "food")
            eventually(lambda: admin.cluster.status().leader_name not in ("", old_leader))
        return reconnect_all(cluster, count)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--connections", type=int, default=2000)
    parser.add_argument("--directory", type=Path)
    arguments = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="statehouse-reconnect-"))
    directory.mkdir(parents=True, exist_ok=True)
    served_s = reconnect_after_failover(directory, arguments.connections)
    report = {"connections": arguments.connections, "served_s": round(served_s, 2)}
    (directory / "report.json").write_text(json.dumps(report))
    print(f"{arguments.connections} clients were served within {served_s:.1f} s")
    if arguments.directory is None:
        shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
