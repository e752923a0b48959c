import asyncio
from types import SimpleNamespace

from statehouse.console.nodes import Nodes

from statehouse import StatehouseError


class Cluster:
    """Three nodes, some of them dead."""

    def __init__(self, *dead, leader="n1"):
        self.dead, self._leader = set(dead), leader
        self.partitioned = set()

    async def cluster_status(self, address):
        address = address or "n3"
        if address in self.dead:
            raise StatehouseError(f"no connection to {address}")
        members = [SimpleNamespace(client_address=name) for name in ("n1", "n2", "n3")]
        role = "leader" if address == self._leader else "follower"
        leader_name = "" if address in self.partitioned else self._leader
        state = {"role": role, "lifecycle": "serving", "leader_name": leader_name}
        return SimpleNamespace(name=address, address=address, members=members, **state)


def asked(cluster, times=2):
    nodes = Nodes(cluster)
    for _ in range(times):
        asyncio.run(nodes.ask())
    return nodes


def test_one_node_names_all():
    nodes = asked(Cluster())
    assert (nodes.health, nodes.is_well) == ("3 of 3 nodes, n1 leads", True)
    assert nodes.has_majority


def test_dead_nodes_are_counted_and_stay_on_the_list():
    cluster = Cluster()
    nodes = asked(cluster)
    cluster.dead |= {"n1", "n2"}
    asyncio.run(nodes.ask())
    assert (nodes.health, nodes.is_well) == ("1 of 3 nodes, nobody leads: reading only", False)
    assert not nodes.has_majority
    assert [node.problem for node in nodes.found] == [
        "no connection to n1",
        "no connection to n2",
        "",
    ]


def test_without_any_node_it_says_so():
    nodes = asked(Cluster("n1", "n2", "n3"))
    assert (nodes.health, nodes.is_well) == ("no node answers", False)


def test_a_node_that_responds_but_has_no_leader_is_not_healthy():
    cluster = Cluster()
    cluster.partitioned.add("n2")
    assert not asked(cluster).is_well
