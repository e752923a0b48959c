import asyncio
from datetime import UTC, datetime

from statehouse.console.nodes import Nodes

from statehouse import StatehouseError
from tests.helpers.statuses import MEMBERS, node_status


class Cluster:
    """Three nodes, some of them dead."""

    def __init__(self, *dead):
        self.dead = set(dead)
        self.changes = {}
        """The fields in which a node's status differs from a healthy one, by its name."""
        self.cluster = self  # This object also stands in for `client.cluster`.

    async def status(self, address):
        (peer,) = [peer for peer in MEMBERS if peer.client_address == (address or "host:3")]
        if peer.name in self.dead:
            raise StatehouseError(f"no connection to {peer.name}")
        return node_status(peer, **self.changes.get(peer.name, {}))


def polled(cluster, times=2, **options):
    nodes = Nodes(cluster, lambda: datetime(2030, 1, 1, tzinfo=UTC), **options)
    for _ in range(times):
        asyncio.run(nodes.poll())
    return nodes


def test_members_are_discovered_from_one_node():
    nodes = polled(Cluster())
    assert (nodes.health, nodes.is_healthy) == ("3 of 3 nodes, leader n1", True)
    assert nodes.has_quorum


def test_dead_nodes_are_counted_and_stay_on_the_list():
    cluster = Cluster()
    nodes = polled(cluster)
    cluster.dead |= {"n1", "n2"}
    cluster.changes["n3"] = {"leader_name": ""}
    asyncio.run(nodes.poll())
    assert (nodes.health, nodes.is_healthy) == ("1 of 3 nodes, no leader: read-only", False)
    assert [node.name for node in nodes.members] == ["n1", "n2", "n3"]
    assert not nodes.has_quorum
    assert [node.problem for node in nodes.members] == [
        "no connection to n1",
        "no connection to n2",
        "",
    ]


def test_a_corrupt_node_is_not_healthy():
    cluster = Cluster()
    cluster.changes["n2"] = {"corruption": "7.sst is missing"}
    nodes = polled(cluster)
    assert not nodes.is_healthy
    assert nodes.health == "3 of 3 nodes, corrupt data on n2"


def test_rejected_writes_come_first():
    cluster = Cluster()
    cluster.changes["n1"] = {"write_rejection": "low disk space on n1", "disk_free_bytes": 0}
    nodes = polled(cluster)
    assert (nodes.health, nodes.is_healthy) == ("3 of 3 nodes, writes are rejected", False)


def test_members_that_were_not_asked_yet_are_not_healthy():
    assert not polled(Cluster(), times=1).is_healthy


def test_no_reachable_node():
    nodes = polled(Cluster("n1", "n2", "n3"))
    assert (nodes.health, nodes.is_healthy) == ("no node is reachable", False)


def test_a_node_that_responds_but_has_no_leader_is_not_healthy():
    cluster = Cluster()
    cluster.changes["n2"] = {"leader_name": ""}
    assert not polled(cluster).is_healthy


def test_a_leader_that_only_the_console_cannot_reach_is_not_called_read_only():
    assert polled(Cluster("n1")).health == "2 of 3 nodes, cannot reach the leader"


def test_a_warning_is_shown_in_the_summary():
    cluster = Cluster()
    cluster.changes = {peer.name: {"members": MEMBERS[:2]} for peer in MEMBERS}
    nodes = polled(cluster)
    assert (nodes.health, nodes.is_healthy) == ("2 of 2 nodes, only two voters", True)


def test_an_endpoint_that_waits_to_be_added_is_listed_but_is_no_member():
    cluster = Cluster()
    cluster.changes = {peer.name: {"members": MEMBERS[:1]} for peer in MEMBERS}
    cluster.changes["n2"] = {"lifecycle": "joining", "cluster_id": "", "members": ()}
    nodes = polled(cluster, endpoints=["host:1", "host:2"])
    assert nodes.problems == []  # Pages wait for `poll`, so it asks only members.
    asyncio.run(nodes.poll_others())
    asyncio.run(nodes.poll())
    assert nodes.health == "1 of 1 nodes, a node waits to be added"
