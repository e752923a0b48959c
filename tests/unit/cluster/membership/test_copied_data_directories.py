"""A real cluster detects a restored old data directory, and a second process using a copy."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from statehouse_cluster.membership.admission import StaleDataDirectoryError
from statehouse_cluster.startup import StartupError

from tests.helpers.consensus_cluster import Cluster, Node, WordList, free_addresses
from tests.helpers.waiting import eventually


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path / "nodes", 3)
    cluster.stabilize_leader()
    cluster.commit("first")
    yield cluster
    cluster.close()


def follower(cluster: Cluster) -> str:
    return next(name for name in cluster.nodes if name != cluster.leader().name)


@pytest.mark.extended
@pytest.mark.parametrize("while_running", [False, True])
def test_restored_copy_stops_with_safe_advice(
    cluster: Cluster, tmp_path: Path, while_running: bool
) -> None:
    name = follower(cluster)
    data, copy = cluster.directory / name, tmp_path / "copy"
    state = data / "state" / "words.json"
    eventually(
        lambda: state.exists() and WordList(state).words == ["first"],
        description="the state on disk",
    )
    if while_running:
        # Like a volume snapshot: the copy has all boot IDs but lacks later entries.
        shutil.copytree(data, copy)
    else:
        cluster.kill(name)
        shutil.copytree(data, copy)
        cluster.start(name)
        cluster.settle()
    for number in range(5):
        cluster.commit(f"acknowledged{number}")
    words = cluster.leader().machine.words
    eventually(lambda: cluster.nodes[name].machine.words == words, description="catch-up")
    cluster.kill(name)
    leader = cluster.leader().name
    other = next(node for node in cluster.nodes if node != leader)
    # The next leader must detect the rollback without asking the previous one.
    cluster.nodes[leader].consensus.transfer(other)
    eventually(lambda: cluster.leader().name == other, description="another leader")
    shutil.rmtree(data)
    shutil.copytree(copy, data)
    for expected in (StaleDataDirectoryError, StartupError):
        restored = cluster.start(name)
        eventually(lambda node=restored: node.faults, description=f"{name} stops")
        assert isinstance(restored.faults[0], expected)
        assert "is an older copy" in str(restored.faults[0])
        assert f"remove {name} from the cluster" in str(restored.faults[0])
        cluster.kill(name)
    cluster.commit("on")


def restore(cluster: Cluster, name: str, copy: Path) -> Node:
    """Replace a stopped node's data directory with the copy, and start it."""
    shutil.rmtree(cluster.directory / name)
    shutil.copytree(copy, cluster.directory / name)
    return cluster.start(name)


def test_copy_of_leader_is_detected_by_missing_entries(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    name, copy = leader.name, tmp_path / "copy"
    shutil.copytree(cluster.directory / name, copy)
    for number in range(5):
        cluster.commit(f"acknowledged{number}")
    others = [node.machine for node in cluster.nodes.values() if node is not leader]
    eventually(lambda: all(machine.words[5:] for machine in others), description="catch-up")
    cluster.kill(name)
    restored = restore(cluster, name, copy)
    eventually(lambda: restored.faults, description=f"{name} stops")
    assert "the node acknowledged entry" in str(restored.faults[0])
    cluster.kill(name)


@pytest.mark.extended
def test_copy_from_single_node_era_does_not_form_second_cluster(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "nodes", 1)
    cluster.commit("first")
    cluster.kill("n1")
    shutil.copytree(cluster.directory / "n1", tmp_path / "copy")
    cluster.start("n1")
    for name in ("n2", "n3"):
        joiner = cluster.join(name)
        eventually(lambda joiner=joiner: joiner.consensus._components, description=f"{name} waits")
        cluster.leader().consensus.add_member(joiner.peer_address, lambda progress: None)
    cluster.settle()
    cluster.kill("n1")
    cluster.commit("on")
    restored = restore(cluster, "n1", tmp_path / "copy")
    eventually(lambda: restored.faults, description="n1 stops")
    assert isinstance(restored.faults[0], StaleDataDirectoryError)
    cluster.kill("n1")
    cluster.commit("further")
    cluster.close()


@pytest.mark.extended
def test_second_process_is_rejected_and_logged_on_both_sides(
    cluster: Cluster, tmp_path: Path
) -> None:
    name = follower(cluster)
    cluster.kill(name)
    shutil.copytree(cluster.directory / name, tmp_path / "elsewhere" / name)
    cluster.start(name)
    cluster.settle()
    second = Node(tmp_path / "elsewhere", name, {**cluster.peers, name: free_addresses(1)[0]})
    message = "two processes are using copies of one data directory"
    others = [node for node in cluster.nodes.values() if node.name != name]
    eventually(
        lambda: message in "".join(second.log_lines), description="the second process logs it"
    )
    eventually(lambda: message in "".join(others[0].log_lines), description="a member logs it")
    cluster.commit("on")
    original = cluster.nodes[name]
    eventually(
        lambda: original.machine.words[-1] == "on", description="the member keeps replicating"
    )
    assert not any("lost the connection" in line for line in original.log_lines)
    second.stop()


@pytest.mark.extended
def test_joined_node_verifies_its_peers(cluster: Cluster) -> None:
    joiner = cluster.join("n4")
    eventually(lambda: joiner.consensus._components, description="n4 waits")
    leader = cluster.leader()
    leader.consensus.add_member(joiner.peer_address, lambda progress: None)

    def has_verified_leader() -> bool:
        identity = joiner.directory.load()
        assert identity is not None
        return leader.consensus.status().uuid in {peer.uuid for peer in identity.peers}

    eventually(has_verified_leader, description="n4 has verified the leader")
    cluster.commit("on")
    eventually(lambda: joiner.machine.words[-1:] == ["on"], description="n4 has caught up")
