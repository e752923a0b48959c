"""Hung and slow disks on real processes."""

import sys
import time

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from statehouse.testing.processes import clean_environment

from statehouse import Statehouse
from tests.helpers import forking, members, slow_disks
from tests.helpers.slow_disks import set_disk
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(fresh_cluster, monkeypatch):
    slow_disks.install(monkeypatch)
    return fresh_cluster(nodes=3)


def ctl(cluster, *arguments):
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--address", cluster.endpoints]
    return forking.run(
        [*command, "cluster", *arguments],
        env=clean_environment(),
        capture_output=True,
        text=True,
    )


def test_member_with_a_hung_disk_is_unhealthy_and_does_not_count_for_the_quorum(cluster):
    hung = cluster.node(1)
    with Statehouse(cluster.endpoints) as client:
        members.transfer_leadership(client, "n3")
        set_disk(hung, "hang")
        # The cluster is idle, so only the command's own write can reveal the hung disk.
        result = ctl(cluster, "can-stop", "n2")
        assert (result.returncode, "only 1 would remain; n1 is" in result.stderr) == (1, True)

        eventually(lambda: "blocked" in client.cluster.status(hung.client_address).problem)
        leader = cluster.node(3).client_address
        eventually(lambda: client.cluster.status(leader).members[0].lagging)
        status = ctl(cluster, "status")
        assert (status.returncode, "n1 is not ready" in status.stderr) == (1, True)
        assert ctl(cluster, "can-stop", "n1").returncode == 0
        assert "The Raft thread is blocked; check the disk" in hung.log.read_text()
        with grpc.insecure_channel(hung.client_address) as channel:
            response = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert response.status == response.NOT_SERVING

        set_disk(hung, "healthy")
        eventually(lambda: ctl(cluster, "can-stop", "n2").returncode == 0)


def test_idle_leader_with_a_hung_disk_does_not_count_for_the_quorum(cluster):
    with Statehouse(cluster.endpoints) as client:
        members.transfer_leadership(client, "n1")
        set_disk(cluster.node(1), "hang")
        result = ctl(cluster, "can-stop", "n2")
        assert (result.returncode, "do not stop n2" in result.stderr) == (1, True)
        # The command queries n1 first, which still reports itself as the leader.
        eventually(lambda: ctl(cluster, "can-stop", "n1").returncode == 0)
        set_disk(cluster.node(1), "healthy")


def test_slow_leader_transfers_leadership_only_to_faster_members(cluster):
    with Statehouse(cluster.endpoints) as client:
        members.transfer_leadership(client, "n1")
        for node in cluster.nodes:
            set_disk(node, "slow")
        deadline_s = time.monotonic() + 13
        while time.monotonic() < deadline_s:
            client.increment("scout", "step", 1)
        assert not any("disk is slow" in node.log.read_text() for node in cluster.nodes)

        members.transfer_leadership(client, "n1")
        for number in (2, 3):
            set_disk(cluster.node(number), "healthy")

        def has_transferred():
            client.increment("scout", "step", 1)
            return client.cluster.status().leader_name in ("n2", "n3")

        eventually(has_transferred)
        assert "disk is slow; transferring leadership" in cluster.node(1).log.read_text()
