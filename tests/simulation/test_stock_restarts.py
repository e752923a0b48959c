"""Why there is an adapter, continued: what the library forgets over restarts and long ways back."""

from pathlib import Path

import pytest
from pysyncobj.journal import MetaStorer
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Position
from statehouse_cluster.recovery import DivergedError, InstallMarker, reconcile

from tests.simulation.files import SimulatedFiles
from tests.simulation.scripted import wrote
from tests.simulation.stage import EngineStage
from tests.simulation.stock_stage import StockStage

# It opens files and leaves them to the garbage collector.
LEAKS = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


# Nodes restart after the cluster has grown.


def a_restart_after_growing(stage):
    stage.campaign("A")
    stage.settle("ABC")
    for name, others in (("D", "ABC"), ("E", "ABCD")):
        stage.join(name, others, "A")
        for other in others:
            stage.connect(other, name)
        stage.settle("ABCDE" if name == "E" else "ABCD", rounds=12)
    stage.links.clear()
    stage.queues.clear()
    for name in "BC":
        stage.restart(name)
    stage.connect("B", "C")
    stage.connect_all("ADE")
    stage.campaign("B")
    stage.deliver("B", "C")
    stage.deliver("C", "B")
    stage.write("B", "right")
    stage.tick("B")
    for _ in range(3):
        stage.beat("B")
        stage.deliver("B", "C")
        stage.deliver("C", "B")
    stage.tick("B")
    if not stage.leads("A"):
        stage.campaign("A")
    stage.settle("ADE")
    stage.write("A", "left")
    stage.settle("ADE")
    return stage.acked & {"left", "right"}


@LEAKS
def test_stock_lets_two_of_five_commit_alone(play, tmp_path):
    stage = play(StockStage, "ABC", folder=tmp_path)
    for node in stage.nodes.values():
        # All of it happens within the second between two writes of the commit index.
        node._SyncObj__numOneSecondDumps = 10**9
    assert a_restart_after_growing(stage) == {"left", "right"}


def test_ours_counts_every_member_its_log_knows_from_the_start(play):
    assert a_restart_after_growing(play(EngineStage, "ABC")) == {"left"}


# A follower has a tail that nobody else has, and more to learn than one message holds.


def a_long_way_back(stage):
    stage.campaign("A")
    stage.settle("ABC")
    stage.isolate("A")
    wrote(stage, "A", [f"u{number}" for number in range(5)])
    stage.tick("A")
    stage.campaign("B")
    stage.settle("BC")
    wrote(stage, "B", [f"{number:02d}" + "v" * 5000 for number in range(30)])
    stage.settle("BC")
    stage.campaign("C")
    stage.settle("BC")
    assert stage.leads("C")
    stage.connect("A", "B")
    stage.connect("A", "C")
    stage.settle("ABC", rounds=100)
    return stage.lost("A")


def test_stock_never_brings_the_follower_back(play):
    assert len(a_long_way_back(play(StockStage, "ABC", batch_bytes=2**16))) == 30


def test_ours_brings_the_follower_back(play):
    assert a_long_way_back(play(EngineStage, "ABC", batch_bytes=2**16)) == []


# The disk kept what was committed, but not the entries.


@LEAKS
def test_stock_acknowledges_alone_after_its_log_was_lost(play, tmp_path):
    for name in "ABC":
        kept = {"raftCommitIndex": 50, "currentTerm": 3, "votedForNodeId": None}
        MetaStorer(str(tmp_path / f"{name}.journal.meta")).storeMeta(kept)
    stage = play(StockStage, "ABC", folder=tmp_path)
    stage.campaign("A")
    stage.deliver("A", "B")
    stage.deliver("B", "A")
    assert stage.leads("A")
    stage.isolate("A")
    stage.write("A", "w")
    stage.tick("A")
    stage.tick("A")
    assert stage.acked == {"w"}


def test_ours_refuses_to_start_without_the_entries_it_applied():
    disk = SimulatedFiles()
    journal = Journal.open(Path("/disk/journal"), disk, report=lambda line: None)
    with pytest.raises(DivergedError, match="has applied entry 50 of term 3"):
        reconcile(
            journal, Position(50, 3), InstallMarker(Path("/disk"), disk), report=lambda line: None
        )
