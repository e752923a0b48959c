"""Copies of a member's data directory: older ones at its place, and second processes elsewhere."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest
from statehouse_cluster.membership.admission import StaleDataDirectoryError
from statehouse_cluster.startup import StartupError

from tests.helpers.consensus_cluster import Cluster, Node, WordList, free_addresses
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path / "nodes", 3)
    made.stabilize_leader()
    made.commit("first")
    yield made
    made.close()


def follower(cluster: Cluster) -> str:
    return next(name for name in cluster.nodes if name != cluster.leader().name)


@pytest.mark.parametrize("while_it_runs", [False, True])
def test_an_older_copy_ends_and_says_what_is_safe_to_do(
    cluster: Cluster, tmp_path: Path, while_it_runs: bool
) -> None:
    name = follower(cluster)
    data, copy = cluster.folder / name, tmp_path / "copy"
    state = data / "state" / "words.json"
    eventually(
        lambda: state.exists() and WordList(state).words == ["first"], what="nothing to write"
    )
    if while_it_runs:
        # As a snapshot of the disk does: all starts are known, later entries are not.
        shutil.copytree(data, copy)
    else:
        cluster.kill(name)
        shutil.copytree(data, copy)
        cluster.start(name)
        cluster.settle()
    for number in range(5):
        cluster.commit(f"acknowledged{number}")
    words = cluster.leader().machine.words
    eventually(lambda: cluster.nodes[name].machine.words == words, what="level")
    cluster.kill(name)
    leader = cluster.leader().name
    other = next(node for node in cluster.nodes if node != leader)
    # Whoever leads next must not have to ask the one that led.
    cluster.nodes[leader].consensus.transfer(other)
    eventually(lambda: cluster.leader().name == other, what="another leader")
    shutil.rmtree(data)
    shutil.copytree(copy, data)
    for expected in (StaleDataDirectoryError, StartupError):
        restored = cluster.start(name)
        eventually(lambda node=restored: node.faults, what=f"{name} ends")
        assert isinstance(restored.faults[0], expected)
        assert "is an older copy" in str(restored.faults[0])
        assert f"remove {name} from the cluster" in str(restored.faults[0])
        cluster.kill(name)
    cluster.commit("on")


def put_back(cluster: Cluster, name: str, copy: Path) -> Node:
    """Starts a stopped node with the copy in place of its data."""
    shutil.rmtree(cluster.folder / name)
    shutil.copytree(copy, cluster.folder / name)
    return cluster.start(name)


def test_a_copy_of_a_leader_lacks_what_that_had_committed(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    name, copy = leader.name, tmp_path / "copy"
    shutil.copytree(cluster.folder / name, copy)
    for number in range(5):
        cluster.commit(f"acknowledged{number}")
    others = [node.machine for node in cluster.nodes.values() if node is not leader]
    eventually(lambda: all(machine.words[5:] for machine in others), what="the others are level")
    cluster.kill(name)
    restored = put_back(cluster, name, copy)
    eventually(lambda: restored.faults, what=f"{name} ends")
    assert "has acknowledged entry" in str(restored.faults[0])
    cluster.kill(name)


def test_a_copy_from_when_a_node_was_alone_does_not_found_a_second_cluster(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "nodes", 1)
    cluster.commit("first")
    cluster.kill("n1")
    shutil.copytree(cluster.folder / "n1", tmp_path / "copy")
    cluster.start("n1")
    for name in ("n2", "n3"):
        joiner = cluster.join(name)
        eventually(lambda joiner=joiner: joiner.consensus._parts, what=f"{name} waits")
        cluster.leader().consensus.add_member(joiner.peer_address, lambda progress: None)
    cluster.settle()
    cluster.kill("n1")
    cluster.commit("on")
    restored = put_back(cluster, "n1", tmp_path / "copy")
    eventually(lambda: restored.faults, what="n1 ends")
    assert isinstance(restored.faults[0], StaleDataDirectoryError)
    cluster.kill("n1")
    cluster.commit("further")
    cluster.close()


def test_a_second_process_does_not_displace_the_member_and_both_sides_say_so(
    cluster: Cluster, tmp_path: Path
) -> None:
    name = follower(cluster)
    cluster.kill(name)
    shutil.copytree(cluster.folder / name, tmp_path / "elsewhere" / name)
    cluster.start(name)
    cluster.settle()
    second = Node(tmp_path / "elsewhere", name, {**cluster.peers, name: free_addresses(1)[0]})
    words = "two processes run with copies of one data directory"
    others = [node for node in cluster.nodes.values() if node.name != name]
    eventually(lambda: words in "".join(second.lines), what="the second process says it")
    eventually(lambda: words in "".join(others[0].lines), what="a member says it")
    cluster.commit("on")
    true_one = cluster.nodes[name]
    eventually(lambda: true_one.machine.words[-1] == "on", what="the member goes on")
    assert not any("lost the connection" in line for line in true_one.lines)
    second.stop()


def test_a_node_recognises_its_callers_once_it_is_a_member(cluster: Cluster) -> None:
    joiner = cluster.join("n4")
    eventually(lambda: joiner.consensus._parts, what="n4 waits")
    leader = cluster.leader()
    leader.consensus.add_member(joiner.peer_address, lambda progress: None)

    def remembers_the_leader() -> bool:
        identity = joiner.directory.load()
        assert identity is not None
        return leader.consensus.status().uuid in {disk.uuid for disk in identity.peers}

    eventually(remembers_the_leader, what="n4 knows the disk of the leader")
    cluster.commit("on")
    eventually(lambda: joiner.machine.words[-1:] == ["on"], what="n4 is level")
