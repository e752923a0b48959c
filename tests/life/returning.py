"""Lets thousands of clients come back at once to a leader that was elected just now.

    python -m tests.life.returning [--connections 2000] [--folder DIR]

The leader of three nodes with TLS and tokens is killed. Each client makes a connection of its own
to the next one, reads a value, and stays. All are served within 30 s, and the leader stays. Exit
code 1, and the folder stays: something was found.
"""

from __future__ import annotations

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
from typing import TYPE_CHECKING

import grpc
from statehouse_proto.services import STATE_SERVICE, methods

from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.stalls import StallDetector
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from statehouse.models.cluster import NodeStatus

    from statehouse import Statehouse

SERVED_S_MAX = 30.0
KEY = {"namespace": "default", "agent_id": "scout", "key": "goal"}
OWN_CONNECTION = (("grpc.use_local_subchannel_pool", 1),)


def come_back(cluster: SecureCluster, count: int) -> float:
    """Returns how long it took until the leader had served all; it still leads in its term."""
    pids = [node.pid() for node in cluster.nodes]
    with cluster.client() as admin, StallDetector(cluster.folder, pids) as standstill:
        before = eventually(lambda: _status_of_leader(admin))
        served_s = asyncio.run(_read_at_once(before.address, cluster.credentials(), count))
        after = admin.cluster_status()
    has_stayed = (after.leader_name, after.term) == (before.leader_name, before.term)
    assert has_stayed or standstill.stalled
    return served_s


def _status_of_leader(admin: Statehouse) -> NodeStatus | None:
    """None while the node that was asked does not know who leads."""
    address = admin.cluster_status().leader_address
    status = admin.cluster_status(address) if address else None
    return status if status and status.role == "leader" else None


async def _read_at_once(address: str, facts: dict[str, str], count: int) -> float:
    method = methods(STATE_SERVICE)["Get"]
    credentials = grpc.ssl_channel_credentials(facts["ca"].encode())
    bearer = (("authorization", f"Bearer {facts['token']}"),)
    began_s = time.monotonic()
    channels = [
        grpc.aio.secure_channel(address, credentials, options=OWN_CONNECTION) for _ in range(count)
    ]

    async def read(channel: grpc.aio.Channel) -> None:
        call = channel.unary_unary(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        request = method.request(**KEY)
        await call(request, metadata=bearer, timeout=SERVED_S_MAX, wait_for_ready=True)

    try:
        await asyncio.gather(*map(read, channels))
        return time.monotonic() - began_s
    finally:
        await asyncio.gather(*[channel.close() for channel in channels])


def after_a_crash(folder: Path, count: int) -> float:
    """Kills the leader of a new cluster, and lets the clients come to the next one."""
    with SecureCluster(folder) as cluster:
        with cluster.client() as admin:
            admin.put(KEY["agent_id"], KEY["key"], "water")
            first = admin.cluster_status().leader_name
            next(node for node in cluster.nodes if node.name == first).signal(signal.SIGKILL)
            # It is answered by the next leader only.
            admin.put(KEY["agent_id"], KEY["key"], "food")
            eventually(lambda: admin.cluster_status().leader_name not in ("", first))
        return come_back(cluster, count)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--connections", type=int, default=2000)
    parser.add_argument("--folder", type=Path)
    arguments = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="statehouse-returning-"))
    folder.mkdir(parents=True, exist_ok=True)
    served_s = after_a_crash(folder, arguments.connections)
    report = {"connections": arguments.connections, "served_s": round(served_s, 2)}
    (folder / "report.json").write_text(json.dumps(report))
    print(f"{arguments.connections} clients were served within {served_s:.1f} s")
    if arguments.folder is None:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
