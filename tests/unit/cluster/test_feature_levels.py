"""The cluster's feature level rises once all members support a higher one, and never decreases."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from statehouse_cluster.interfaces import MembershipRejectedError
from statehouse_cluster.membership.admission import OutdatedNodeError
from statehouse_cluster.startup import StartupError

from tests.helpers.consensus_cluster import Cluster, Node
from tests.helpers.waiting import eventually


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, 3)
    cluster.settle()
    yield cluster
    cluster.close()


def restart(cluster: Cluster, name: str, level: int) -> Node:
    """Restart a node with a release that supports this feature level."""
    cluster.kill(name)
    node = cluster.start(name, level)
    cluster.settle()
    return node


def fault_of(node: Node) -> BaseException:
    return eventually(lambda: node.faults and node.faults.pop(), what=f"{node.name} stops")


def test_level_rises_only_when_all_members_support_it(cluster: Cluster) -> None:
    for name in ("n1", "n2"):
        restart(cluster, name, 4)
        cluster.commit(f"upgraded-{name}")

    def levels() -> dict[str, int]:
        status = cluster.leader().consensus.status()
        assert status.level == 2
        return {peer.member.name: peer.level for peer in status.members}

    eventually(lambda: levels() == {"n1": 4, "n2": 4, "n3": 2}, what="the leader knows of all")

    # A downgrade is still possible, because nothing was written at the higher level.
    restart(cluster, "n1", 2)
    cluster.commit("back")
    restart(cluster, "n1", 4)
    restart(cluster, "n3", 3)
    for node in cluster.nodes.values():
        eventually(lambda node=node: node.consensus.status().level == 3, what="all at level 3")
    cluster.commit("raised")
    assert cluster.leader().machine.levels[-1] == 3


def test_outdated_node_cannot_start_or_join(cluster: Cluster) -> None:
    for name in cluster.nodes.copy():
        restart(cluster, name, 3)
    eventually(lambda: cluster.leader().consensus.status().level == 3, what="the level raised")

    # The node detects this from its own log.
    cluster.kill("n3")
    fault = fault_of(cluster.start("n3", 2))
    assert isinstance(fault, StartupError)
    assert "the cluster has feature level 3, but n3 supports at most 2" in str(fault)
    cluster.kill("n3")
    cluster.start("n3", 3)
    cluster.settle()

    address = cluster.join("n4", 2).consensus._settings.peer_listen

    def is_rejected() -> bool:
        with pytest.raises(MembershipRejectedError) as error:
            cluster.leader().consensus.add_member(address, lambda progress: None)
        return "upgrade n4 to a newer release" in str(error.value)

    eventually(is_rejected, what="n4 is rejected")


def test_node_downgraded_during_level_change_is_rejected_by_peers(cluster: Cluster) -> None:
    cluster.kill("n3")
    for name in ("n1", "n2"):
        cluster.kill(name)
        cluster.start(name, 3)
    cluster.commit("two-of-three")
    leader = cluster.leader()
    assert leader.consensus.status().level == 2, "n3's level is unknown"

    # Simulate that n3 reported level 3 and was downgraded immediately afterwards.
    leader.consensus.call(lambda engine: setattr(engine, "level_of", lambda member: 3))
    eventually(lambda: leader.consensus.status().level == 3, what="the level raised")
    cluster.commit("raised")
    fault = fault_of(cluster.start("n3", 2))
    assert isinstance(fault, OutdatedNodeError)
    assert "upgrade n3 to a newer release; its data is unchanged" in str(fault)
    cluster.kill("n3")
    cluster.start("n3", 3)
    cluster.settle()
    words = ["two-of-three", "raised"]
    eventually(lambda: cluster.nodes["n3"].machine.words == words, what="n3 has caught up")


def test_removing_outdated_member_raises_level(cluster: Cluster) -> None:
    cluster.kill("n3")
    for name in ("n1", "n2"):
        cluster.kill(name)
        cluster.start(name, 3)
    cluster.commit("word")
    cluster.leader().consensus.remove_member("n3")
    eventually(lambda: cluster.leader().consensus.status().level == 3, what="the level raised")
