"""Messages from a removed member whose name was reused have no effect on any quorum."""

from __future__ import annotations

import pytest
from statehouse_cluster.interfaces import Member

from tests.simulation.scripted_cluster import RaftCluster

REMOVED = Member("B", "uuid of an earlier B", "B:9", "B:9")


@pytest.fixture
def cluster():
    """A reaches only B's former disk, which responds under the name of its successor."""
    cluster = RaftCluster("ABC")
    yield cluster
    cluster.close()


def receive_from_removed_disk(cluster, kind, **fields):
    engine = cluster.nodes["A"]
    engine.accept_peer(REMOVED)
    engine.received("B", {"type": kind, "x_term": engine.term(), **fields})


def test_removed_disk_cannot_vote(cluster):
    cluster.campaign("A")
    engine = cluster.nodes["A"]
    receive_from_removed_disk(cluster, "response_vote", term=engine.term())
    assert not cluster.is_leader("A")
    engine._transfer_term, engine._SyncObj__raftElectionDeadline = 0, 0.0
    cluster._step("A")
    receive_from_removed_disk(cluster, "x_prevote_ok", next=engine.term() + 1)
    term = engine.term()
    cluster._step("A")
    assert engine.term() == term, "it must not start an election"

    cluster.campaign("A")
    cluster.settle("AB")
    assert cluster.is_leader("A"), "the real member's vote counts"


def test_removed_disk_cannot_commit_writes_or_confirm_reads(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    for name in "BC":
        cluster.disconnect("A", name)
    engine = cluster.nodes["A"]
    cluster.write("A", "lost")
    cluster.read("A", "stale read")
    cluster.tick("A")
    acknowledgement = {"next_node_idx": engine.log.last_index + 1, "reset": False, "success": True}
    extensions = {"x_has_room": True, "x_clock_us": 0}
    receive_from_removed_disk(
        cluster, "next_node_idx", **acknowledgement, **extensions, x_round=engine._reads.round
    )
    cluster.tick("A")
    assert cluster.acked.isdisjoint({"lost", "stale read"})
    assert engine.commit_index() < engine.log.last_index
