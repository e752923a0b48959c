"""Clients reach a TLS cluster only through HAProxy; the advertised addresses are unreachable."""

import asyncio
import json
import os
import random
import signal
import threading
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from statehouse.console.nodes import Nodes
from statehouse.errors import NotAuthenticatedError
from statehouse.limits import PART_BYTES_MAX
from statehouse.testing import LocalCluster

from statehouse import AsyncStatehouse, Statehouse
from tests.chaos import verdict, workload
from tests.chaos.client import Client
from tests.checkers import check, history
from tests.helpers import haproxy
from tests.helpers.prerequisites import skip_if
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.shell import Shell
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.linux]


class UnreachableCluster(SecureCluster):
    """A cluster whose nodes advertise unreachable addresses, as nodes in containers do."""

    def start(self, node, *flags):
        peers = ",".join(f"{peer.name}={peer.peer_address}" for peer in self.nodes)
        super().start(node, "--peers", peers, "--advertise", f"127.0.0.1:{node.name[1:]}")


@pytest.fixture
def balanced(request, tmp_path, monkeypatch):
    skip_if(haproxy.missing())
    address = LocalCluster(tmp_path / "front", nodes=1).node(1).client_address
    with UnreachableCluster(tmp_path, clients=request.param) as cluster:
        servers = {node.name: node.client_address for node in cluster.nodes}
        with haproxy.HAProxy(tmp_path, address, servers):
            monkeypatch.setenv("STATEHOUSE_URL", address)
            monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(tmp_path / "certs/admin.toml"))
            yield SimpleNamespace(cluster=cluster, endpoints=address)


@pytest.mark.parametrize("balanced", ["certificates"], indirect=True)
def test_history_is_linearizable_while_leaders_are_killed_and_suspended(balanced, tmp_path):
    (tmp_path / "endpoints").write_text(balanced.endpoints)
    recorder, stopped = history.Recorder(tmp_path / "history.jsonl"), threading.Event()
    errors, watched = [], []

    def work(number):
        rng = random.Random(number)
        client = Client(
            f"c{number}", tmp_path / "endpoints", 8.0, rng, recorder, follower_reads=number == 1
        )
        try:
            workload.run_client(client, workload.WRITER, rng, 20, stopped)
        except Exception as error:
            errors.append(error)
        finally:
            client.close()

    def wait_for_commits():
        target = admin.head().commit_ts + 30
        while len(watched) < target:
            watched.append(next(watch).commit_ts)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(3)]
    nodes = {node.name: node for node in balanced.cluster.nodes}
    with Statehouse() as admin, closing(admin.watch(after=0)) as watch:
        for thread in threads:
            thread.start()
        try:
            for fault in signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL:
                wait_for_commits()
                leader = nodes[eventually(lambda: admin.cluster.status().leader_name)]
                leader.signal(fault)
                wait_for_commits()
                if fault is signal.SIGSTOP:
                    leader.signal(signal.SIGCONT)
                else:
                    assert leader.wait_for_exit(TIMEOUT_S)
                    balanced.cluster.start(leader)
                eventually(lambda: Shell(balanced)("cluster", "status").returncode == 0)
        finally:
            stopped.set()
            for thread in threads:
                thread.join()
            recorder.close()
    assert not errors
    assert watched == list(range(1, len(watched) + 1))
    operations = history.read_history([tmp_path / "history.jsonl"])
    report = check.check_all(operations, verdict.read_log(balanced.endpoints, stale=False))
    assert report.ok, str(report)


@pytest.mark.parametrize("balanced", ["tokens"], indirect=True)
def test_commands_console_and_users_work_through_the_balancer(balanced, tmp_path):
    shell = Shell(balanced)
    shell.output("put", "scout", "secret", '"water"')
    eventually(lambda: shell("cluster", "status").returncode == 0)
    status = json.loads(shell.output("cluster", "status", "-o", "json"))
    assert len({node["node_uuid"] for node in status["nodes"]}) == 3
    shell.output("cluster", "transfer-leader")
    assert "all 3 nodes hold the same history" in shell.output("verify")
    for name in "n1", "n3":
        assert name in shell("backup", str(tmp_path / name), "--node", name).stderr
        shell.output("backup", "verify", str(tmp_path / name))

    async def poll():
        async with AsyncStatehouse() as client:
            nodes = Nodes(client, lambda: datetime(2020, 1, 1, tzinfo=UTC))
            async with asyncio.timeout(TIMEOUT_S):
                while not (nodes.is_healthy and len(nodes.up) == 3):
                    await nodes.poll()
            return sorted(status.name for status in nodes.up)

    assert asyncio.run(poll()) == ["n1", "n2", "n3"]
    with Statehouse() as admin:
        assert not admin.erase("scout", key="secret").waiting
        admin.auth.set_user("ada", ["writer"])
        credentials = tmp_path / "ada.toml"
        credentials.write_text(admin.auth.export_credentials(admin.auth.create_token("ada")))
        # Round robin gives each node one of these clients.
        clients = [Statehouse(credentials=credentials) for _ in range(3)]
        for client in clients:
            client.put("ada", "k", 1)
            client.put("files", "k", large := os.urandom(PART_BYTES_MAX + 1))
            assert client.get("files", "k") == large
        assert {event.user for event in admin.replay("ada")} == {"ada"}
        watches = [client.watch("ada", after=0) for client in clients]
        for watch in watches:
            assert [next(watch).user for _ in clients] == ["ada"] * 3
        admin.auth.remove_user("ada")
        admin.put("ada", "k", "no longer hers")
        for client, watch in zip(clients, watches, strict=True):
            with client, pytest.raises(NotAuthenticatedError):
                next(watch)
