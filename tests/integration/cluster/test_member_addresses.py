"""Members that move to other addresses."""

import os
import shutil
import signal

import pytest
from statehouse.errors import MembershipError
from statehouse.testing.node import Node
from statehouse.testing.processes import free_base_port

from statehouse import Statehouse
from tests.helpers import members
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def start_elsewhere():
    """Return a function that starts a node with its data directory, on other ports."""
    started = []

    def start(node, *arguments):
        moved = Node(node.number, node.directory, free_base_port(4))
        moved.start(["--parent-pid", str(os.getpid()), *arguments])
        started.append(moved)
        with Statehouse(moved.client_address) as client:
            eventually(lambda: client.cluster.status(moved.client_address).node_uuid)
        return moved

    yield start
    for node in started:
        node.signal(signal.SIGKILL)
        node.wait_for_exit(TIMEOUT_S)


def addresses_of(client, reporter, name):
    """Return a member's addresses, or None if the reporter has not learned of it yet."""
    known = client.cluster.status(reporter.client_address).members
    return next(((m.client_address, m.peer_address) for m in known if m.name == name), None)


def test_moved_member_leads_a_follower_that_missed_the_update(fresh_cluster, start_elsewhere):
    cluster = fresh_cluster(nodes=4)
    with Statehouse(cluster.endpoints) as client:
        members.transfer_leadership(client, "n1")
        client.put("scout", "goal", "water")
        cluster.stop_node(3)
        moved = start_elsewhere(cluster.node(3))
        expected = moved.client_address, moved.peer_address
        eventually(lambda: f"cluster update {moved.peer_address}" in moved.log.read_text())
        cluster.stop_node(4)
        member = client.cluster.update_member(moved.peer_address)
        assert (member.client_address, member.peer_address) == expected

        members.transfer_leadership(client, "n3")
        cluster.spawn(4)
        eventually(lambda: addresses_of(client, cluster.node(4), "n3") == expected)
        cluster.stop_node(1)
        client.put("scout", "goal", "fire")


def test_copy_of_a_running_member_cannot_take_its_place(fresh_cluster, start_elsewhere, tmp_path):
    cluster = fresh_cluster(nodes=3)
    original, copy = cluster.node(3), Node(3, tmp_path / "copy", 0)
    cluster.stop_node(3)
    shutil.copytree(original.data, copy.data)
    cluster.restart(3)
    copy = start_elsewhere(copy)
    with Statehouse(cluster.endpoints) as client:
        with pytest.raises(MembershipError, match="n3 is still running"):
            client.cluster.update_member(copy.peer_address)
        assert addresses_of(client, cluster.node(1), "n3")[1] == original.peer_address


def test_single_node_updates_its_addresses_and_grows(fresh_cluster, start_elsewhere, tmp_path):
    cluster = fresh_cluster(nodes=1)
    cluster.stop_node(1)
    moved = start_elsewhere(cluster.node(1))
    with Statehouse(moved.client_address) as client:
        expected = moved.client_address, moved.peer_address
        eventually(lambda: addresses_of(client, moved, "n1") == expected)

        joiner = Node(2, tmp_path / "n2", 0)
        joiner = start_elsewhere(joiner, "--join", "--peer-advertise", "127.0.0.1:1")
        with pytest.raises(MembershipError, match=f"--peer-advertise {joiner.peer_address}"):
            list(client.cluster.add_member(joiner.peer_address))
        joiner.signal(signal.SIGTERM)
        assert joiner.wait_for_exit(TIMEOUT_S)
        members.add(client, start_elsewhere(joiner, "--join").peer_address)
        assert len(client.cluster.status().members) == 2
