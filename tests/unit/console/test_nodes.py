import asyncio
from types import SimpleNamespace

from statehouse.console.nodes import Nodes

from statehouse import StatehouseError


class Cluster:
    """Three nodes, some of them dead."""

    def __init__(self, *dead, leader="n1"):
        self.dead, self._leader = set(dead), leader
        self.partitioned = set()
        self.corruption = {}
        self.cluster = self  # This object also stands in for `client.cluster`.

    async def status(self, address):
        address = address or "n3"
        if address in self.dead:
            raise StatehouseError(f"no connection to {address}")
        members = [SimpleNamespace(client_address=name) for name in ("n1", "n2", "n3")]
        role = "leader" if address == self._leader else "follower"
        leader_name = "" if address in self.partitioned else self._leader
        state = {"role": role, "lifecycle": "serving", "leader_name": leader_name}
        state["corruption"] = self.corruption.get(address, "")
        return SimpleNamespace(name=address, address=address, members=members, **state)


def polled(cluster, times=2):
    nodes = Nodes(cluster)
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
    asyncio.run(nodes.poll())
    assert (nodes.health, nodes.is_healthy) == ("1 of 3 nodes, no leader: read-only", False)
    assert not nodes.has_quorum
    assert [node.problem for node in nodes.members] == [
        "no connection to n1",
        "no connection to n2",
        "",
    ]


def test_a_corrupt_node_is_not_healthy():
    cluster = Cluster()
    cluster.corruption["n2"] = "7.sst is missing"
    nodes = polled(cluster)
    assert not nodes.is_healthy
    assert nodes.health == "3 of 3 nodes, corrupt data on n2, leader n1"


def test_no_reachable_node():
    nodes = polled(Cluster("n1", "n2", "n3"))
    assert (nodes.health, nodes.is_healthy) == ("no node is reachable", False)


def test_a_node_that_responds_but_has_no_leader_is_not_healthy():
    cluster = Cluster()
    cluster.partitioned.add("n2")
    assert not polled(cluster).is_healthy
