"""A name may have had another disk: what that one says decides nothing."""

from __future__ import annotations

import pytest
from statehouse_cluster.interfaces import Member

from tests.simulation.stage import EngineStage

REMOVED = Member("B", "uuid of an earlier B", "B:9", "B:9")


@pytest.fixture
def stage():
    """A can reach nobody but an old disk of B, which answers in the name of its successor."""
    stage = EngineStage("ABC")
    yield stage
    stage.close()


def says(stage, kind, **fields):
    engine = stage.nodes["A"]
    engine.accept_peer(REMOVED)
    engine.received("B", {"type": kind, "x_term": engine.term(), **fields})


def test_a_removed_disk_elects_nobody(stage):
    stage.campaign("A")
    engine = stage.nodes["A"]
    says(stage, "response_vote", term=engine.term())
    assert not stage.leads("A")
    engine._transfer_term, engine._SyncObj__raftElectionDeadline = 0, 0.0
    stage._round("A")
    says(stage, "x_prevote_ok", next=engine.term() + 1)
    term = engine.term()
    stage._round("A")
    assert engine.term() == term, "it does not even campaign"

    stage.campaign("A")
    stage.settle("AB")
    assert stage.leads("A"), "the member itself is heard again"


def test_a_removed_disk_commits_nothing_and_confirms_no_read(stage):
    stage.campaign("A")
    stage.settle("ABC")
    for name in "BC":
        stage.cut("A", name)
    engine = stage.nodes["A"]
    stage.write("A", "lost")
    stage.read("A", "stale read")
    stage.tick("A")
    has_it = {"next_node_idx": engine.log.last_index + 1, "reset": False, "success": True}
    facts = {"x_has_room": True, "x_clock_us": 0}
    says(stage, "next_node_idx", **has_it, **facts, x_round=engine._reads.round)
    stage.tick("A")
    assert stage.acked.isdisjoint({"lost", "stale read"})
    assert engine.commit_index() < engine.log.last_index
