"""More scenarios like those in test_stock_library.py: restarts, and divergent logs."""

from pathlib import Path

import pytest
from pysyncobj.journal import MetaStorer
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Position
from statehouse_cluster.recovery import DivergedError, InstallMarker, reconcile

from tests.simulation.files import SimulatedFiles
from tests.simulation.scenarios import write_all
from tests.simulation.scripted_cluster import RaftCluster
from tests.simulation.stock_cluster import StockCluster
from tests.simulation.stores import MemoryStore

# The library leaves open files to the garbage collector.
IGNORE_UNCLOSED_FILES = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


# Nodes restart after the cluster has grown.


def restart_after_adding_members(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    for name, others in (("D", "ABC"), ("E", "ABCD")):
        cluster.join(name, others, "A")
        for other in others:
            cluster.connect(other, name)
        cluster.settle("ABCDE" if name == "E" else "ABCD", rounds=12)
    cluster.links.clear()
    cluster.queues.clear()
    for name in "BC":
        cluster.restart(name)
    cluster.connect("B", "C")
    cluster.connect_all("ADE")
    cluster.campaign("B")
    cluster.deliver("B", "C")
    cluster.deliver("C", "B")
    cluster.write("B", "right")
    cluster.tick("B")
    for _ in range(3):
        cluster.heartbeat("B")
        cluster.deliver("B", "C")
        cluster.deliver("C", "B")
    cluster.tick("B")
    if not cluster.is_leader("A"):
        cluster.campaign("A")
    cluster.settle("ADE")
    cluster.write("A", "left")
    cluster.settle("ADE")
    return cluster.acked & {"left", "right"}


@IGNORE_UNCLOSED_FILES
def test_stock_commits_without_a_quorum(make_cluster, tmp_path):
    cluster = make_cluster(StockCluster, "ABC", directory=tmp_path)
    for node in cluster.nodes.values():
        # Everything happens within the second between two writes of the commit index.
        node._SyncObj__numOneSecondDumps = 10**9
    assert restart_after_adding_members(cluster) == {"left", "right"}


def test_ours_restores_the_membership_from_its_log(make_cluster):
    assert restart_after_adding_members(make_cluster(RaftCluster, "ABC")) == {"left"}


# A follower has uncommitted entries, and is missing more than one message can carry.


def catch_up_after_divergence(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    cluster.isolate("A")
    write_all(cluster, "A", [f"u{number}" for number in range(5)])
    cluster.tick("A")
    cluster.campaign("B")
    cluster.settle("BC")
    write_all(cluster, "B", [f"{number:02d}" + "v" * 5000 for number in range(30)])
    cluster.settle("BC")
    cluster.campaign("C")
    cluster.settle("BC")
    assert cluster.is_leader("C")
    cluster.connect("A", "B")
    cluster.connect("A", "C")
    cluster.settle("ABC", rounds=100)
    return cluster.lost("A")


def test_stock_follower_never_catches_up(make_cluster):
    assert (
        len(catch_up_after_divergence(make_cluster(StockCluster, "ABC", batch_bytes=2**16))) == 30
    )


def test_ours_follower_catches_up(make_cluster):
    assert catch_up_after_divergence(make_cluster(RaftCluster, "ABC", batch_bytes=2**16)) == []


# The disk kept the commit index, but lost the entries.


@IGNORE_UNCLOSED_FILES
def test_stock_acknowledges_alone_after_its_log_was_lost(make_cluster, tmp_path):
    for name in "ABC":
        metadata = {"raftCommitIndex": 50, "currentTerm": 3, "votedForNodeId": None}
        MetaStorer(str(tmp_path / f"{name}.journal.meta")).storeMeta(metadata)
    cluster = make_cluster(StockCluster, "ABC", directory=tmp_path)
    cluster.campaign("A")
    cluster.deliver("A", "B")
    cluster.deliver("B", "A")
    assert cluster.is_leader("A")
    cluster.isolate("A")
    cluster.write("A", "w")
    cluster.tick("A")
    cluster.tick("A")
    assert cluster.acked == {"w"}


def test_ours_refuses_to_start_without_the_entries_it_applied():
    disk = SimulatedFiles()
    journal = Journal(Path("/disk/journal"), disk, report=lambda line: None)
    machine = MemoryStore(disk, lambda: 0)
    machine.apply([], Position(50, 3), None)
    with pytest.raises(DivergedError, match="has applied entry 50 of term 3"):
        reconcile(journal, machine, InstallMarker(Path("/disk"), disk), report=lambda line: None)
