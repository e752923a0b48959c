"""A cluster's feature level: raised once all members know a later one, and never taken back."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from statehouse_cluster.interfaces import MembershipRejectedError
from statehouse_cluster.membership.admission import OutdatedNodeError
from statehouse_cluster.startup import StartupError

from tests.helpers.consensus_cluster import Cluster, Node
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 3)
    made.settle()
    yield made
    made.close()


def restart(cluster: Cluster, name: str, level: int) -> Node:
    """Ends a node and starts it with a program that knows this level."""
    cluster.kill(name)
    node = cluster.start(name, level)
    cluster.settle()
    return node


def fault_of(node: Node) -> BaseException:
    return eventually(lambda: node.faults and node.faults.pop(), what=f"{node.name} ended")


def test_the_level_rises_only_when_the_last_member_knows_it(cluster: Cluster) -> None:
    for name in ("n1", "n2"):
        restart(cluster, name, 4)
        cluster.commit(f"beside-{name}")

    def levels() -> dict[str, int]:
        status = cluster.leader().consensus.status()
        assert status.level == 2
        return {one.member.name: one.level for one in status.members}

    eventually(lambda: levels() == {"n1": 4, "n2": 4, "n3": 2}, what="the leader knows of all")

    # Back to the earlier program, and forward again: nothing has been written that it cannot read.
    restart(cluster, "n1", 2)
    cluster.commit("back")
    restart(cluster, "n1", 4)
    restart(cluster, "n3", 3)
    for node in cluster.nodes.values():
        eventually(lambda node=node: node.consensus.status().level == 3, what="all at level 3")
    cluster.commit("raised")
    assert cluster.leader().machine.levels[-1] == 3


def test_a_node_that_knows_less_is_refused_in_words(cluster: Cluster) -> None:
    for name in cluster.nodes.copy():
        restart(cluster, name, 3)
    eventually(lambda: cluster.leader().consensus.status().level == 3, what="the level raised")

    # By its own log.
    cluster.kill("n3")
    fault = fault_of(cluster.start("n3", 2))
    assert isinstance(fault, StartupError)
    assert "the cluster has feature level 3, and the program of n3 knows 2 at most" in str(fault)
    cluster.kill("n3")
    cluster.start("n3", 3)
    cluster.settle()

    address = cluster.join("n4", 2).consensus._settings.peer_listen

    def refusal() -> bool:
        with pytest.raises(MembershipRejectedError) as refused:
            cluster.leader().consensus.add_member(address, lambda progress: None)
        return "run a newer release on n4" in str(refused.value)

    eventually(refusal, what="n4 was asked, and refused")


def test_a_node_that_went_back_just_then_is_refused_by_the_others(cluster: Cluster) -> None:
    cluster.kill("n3")
    for name in ("n1", "n2"):
        cluster.kill(name)
        cluster.start(name, 3)
    cluster.commit("two-of-three")
    leader = cluster.leader()
    assert leader.consensus.status().level == 2, "nobody knows what n3 knows"

    # As if n3 had ended a moment after it was asked.
    leader.consensus.call(lambda engine: setattr(engine, "level_of", lambda member: 3))
    eventually(lambda: leader.consensus.status().level == 3, what="the level raised")
    cluster.commit("raised")
    fault = fault_of(cluster.start("n3", 2))
    assert isinstance(fault, OutdatedNodeError)
    assert "run a newer release on n3; its data is as it was" in str(fault)
    cluster.kill("n3")
    cluster.start("n3", 3)
    cluster.settle()
    words = ["two-of-three", "raised"]
    eventually(lambda: cluster.nodes["n3"].machine.words == words, what="n3 has all")


def test_removing_the_member_that_is_behind_raises_the_level(cluster: Cluster) -> None:
    cluster.kill("n3")
    for name in ("n1", "n2"):
        cluster.kill(name)
        cluster.start(name, 3)
    cluster.commit("word")
    cluster.leader().consensus.remove_member("n3")
    eventually(lambda: cluster.leader().consensus.status().level == 3, what="the level raised")
