"""Scenarios in which unmodified pysyncobj fails and RaftNode does not.

Each stays within Raft's fault model: links preserve order and lose messages only when they break,
and at most a minority fails. Each runs against both. If a new release of the library survives a
scenario, the first test of the pair fails, and our workaround can be reconsidered.
"""

import os
import shutil
from pathlib import Path
from random import Random

import pytest
from statehouse_cluster.disk.journal import Journal

from tests.simulation.files import Crash, SimulatedFiles
from tests.simulation.scenarios import delayed_acknowledgement, write_all
from tests.simulation.scripted_cluster import RaftCluster
from tests.simulation.stock_cluster import StockCluster

# The library leaves open files to the garbage collector.
IGNORE_UNCLOSED_FILES = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


# A deposed leader with uncommitted entries receives a snapshot.


def snapshot_to_deposed_leader(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    cluster.isolate("A")
    write_all(cluster, "A", [f"lost{number}" for number in range(5)])
    cluster.tick("A")
    cluster.campaign("B")
    cluster.settle("BC")
    write_all(cluster, "B", [f"good{number}" for number in range(60)])
    cluster.settle("BC")
    cluster.compact("B")
    cluster.connect("A", "B")
    for _ in range(2):
        cluster.wait(1)
        cluster.tick("B")
        cluster.deliver("B", "A", 1)
        cluster.deliver("A", "B", 1)
    cluster.wait(1)
    cluster.tick("B")
    cluster.deliver("B", "A", 1)
    cluster.tick("A")
    return sorted(value for value in cluster.acked if value.startswith("lost"))


def test_stock_acknowledges_uncommitted_writes(make_cluster):
    assert snapshot_to_deposed_leader(make_cluster(StockCluster, "ABC", chunk_bytes=64))


def test_ours_acknowledges_only_what_is_committed(make_cluster):
    cluster = make_cluster(RaftCluster, "ABC")
    assert snapshot_to_deposed_leader(cluster) == []
    cluster.settle("ABC", rounds=20)
    assert cluster.lost("A", "B", "C") == []
    assert not any(value.startswith("lost") for value in cluster.data("A"))


# A delayed rejection makes the leader resend acknowledged entries in small batches.


def delayed_rejection(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    cluster.disconnect("A", "C")
    write_all(cluster, "A", [f"w{number:02d}" + "x" * 20 for number in range(20)])
    cluster.tick("A")
    cluster.wait(1)
    cluster.tick("A")
    cluster.disconnect("A", "B")
    cluster.connect("A", "B")
    cluster.heartbeat("A")
    cluster.heartbeat("A")
    cluster.deliver("A", "B")
    cluster.deliver("B", "A", 1)
    cluster.heartbeat("A")
    cluster.deliver("A", "B")
    cluster.deliver("B", "A", 1)
    cluster.heartbeat("A")
    cluster.deliver("B", "A")
    cluster.tick("A")
    cluster.tick("A")
    assert cluster.acked
    cluster.deliver("A", "B", 1)
    cluster.disconnect("A", "B")
    cluster.campaign("B")
    cluster.settle("BC")
    assert cluster.is_leader("B")
    return cluster.lost("B")


def test_stock_truncates_what_it_acknowledged(make_cluster):
    assert delayed_rejection(make_cluster(StockCluster, "ABC", batch_bytes=200))


def test_ours_truncates_only_what_conflicts(make_cluster):
    assert delayed_rejection(make_cluster(RaftCluster, "ABC", batch_bytes=200)) == []


# An acknowledgement from an earlier term arrives in a later one.


def test_stock_counts_acknowledgements_of_another_term(make_cluster):
    assert delayed_acknowledgement(make_cluster(StockCluster, "ABCDE"))


def test_ours_counts_acknowledgements_of_its_term_only(make_cluster):
    cluster = make_cluster(RaftCluster, "ABCDE")
    assert delayed_acknowledgement(cluster) == []
    cluster.connect_all("ABCDE")
    cluster.settle("ABCDE", rounds=20)
    assert cluster.data("A") == cluster.data("E")


# The process is killed between the two steps of a compaction.


@IGNORE_UNCLOSED_FILES
def test_stock_loses_acknowledged_writes_to_a_kill_while_it_compacts(make_cluster, tmp_path):
    cluster = make_cluster(StockCluster, "ABC", directory=tmp_path)
    cluster.campaign("A")
    cluster.settle("ABC")
    write_all(cluster, "A", [f"base{number}" for number in range(10)])
    cluster.settle("ABC")
    cluster.isolate("C")
    write_all(cluster, "A", [f"w{number}" for number in range(10)])
    cluster.tick("A")
    cluster.heartbeat("A")
    cluster.deliver("A", "B")
    cluster.deliver("B", "A")
    cluster.tick("A")
    cluster.tick("A")
    assert len(cluster.acked) == 20
    cluster.nodes["B"].forceLogCompaction()
    cluster.tick("B")
    for path in list(tmp_path.glob("B.*")):
        shutil.copy(path, tmp_path / f"kept {path.name}")
    cluster.nodes["B"].destroy()
    for path in list(tmp_path.glob("kept *")):
        os.replace(path, tmp_path / path.name.removeprefix("kept "))
    cluster.links.clear()
    cluster.queues.clear()
    cluster.nodes["B"] = cluster.make("B", "ABC")
    cluster.tick("B")
    cluster.connect("B", "C")
    cluster.campaign("B")
    cluster.settle("BC")
    assert cluster.is_leader("B")
    assert cluster.lost("B")


@pytest.mark.parametrize("operation", range(1, 12))
def test_ours_survives_a_crash_at_any_step_of_compaction(operation):
    disk = SimulatedFiles()
    journal = Journal(Path("/disk/j"), disk, segment_bytes=60, report=lambda line: None)
    for index in range(1, 9):
        journal.append(b"payload", index, 1)
        journal.flush()
    disk.crash_at(disk.operation_count + operation)
    try:
        journal.compact_to(6)
    except Crash:
        disk.crash(Random(operation))
    else:
        disk.kill()
    reopened = Journal(Path("/disk/j"), disk, segment_bytes=60, report=lambda line: None)
    assert reopened.first_index <= 6
    assert reopened.last_index == 8


# Two members are added at once while the leader is cut off from the others.


def two_additions_at_once(cluster):
    cluster.campaign("A")
    cluster.settle("ABC")
    cluster.disconnect("A", "B")
    cluster.disconnect("A", "C")
    cluster.join("D", "ABCE", "A")
    cluster.join("E", "ABCD", "A")
    cluster.tick("A")
    cluster.connect("A", "D")
    cluster.connect("A", "E")
    cluster.write("A", "left")
    cluster.settle("ADE")
    cluster.campaign("B")
    cluster.settle("BC")
    cluster.write("B", "right")
    cluster.settle("BC")
    return {"left", "right"} <= cluster.acked


def test_stock_causes_a_split_brain(make_cluster):
    assert two_additions_at_once(make_cluster(StockCluster, "ABC"))


def test_ours_makes_one_change_at_a_time(make_cluster):
    cluster = make_cluster(RaftCluster, "ABC")
    assert not two_additions_at_once(cluster)
    assert "right" in cluster.acked


# A client's callback fails, or a command does.


def test_stock_applies_a_command_twice_when_a_callback_fails(make_cluster):
    cluster = make_cluster(StockCluster, "ABC")
    cluster.campaign("A")
    cluster.settle("ABC")

    def fails(*_):
        raise RuntimeError("the client is gone")

    cluster.nodes["A"].put("x", callback=fails)
    cluster.nodes["A"].put("y")
    cluster.tick("A")
    for _ in range(8):
        cluster.wait(0.2)
        for name in "ABC":
            try:
                cluster.tick(name)
            except RuntimeError:
                continue
        for a in "ABC":
            for b in "ABC":
                cluster.deliver(a, b)
    assert cluster.data("A") == ["x", "x", "y"]
    assert cluster.data("B") == ["x", "y"]


def test_ours_stops_without_acknowledging_when_apply_fails(make_cluster, monkeypatch):
    cluster = make_cluster(RaftCluster, "A")
    cluster.campaign("A")
    cluster.tick("A")
    cluster.write("A", "x")

    def fails(*_):
        raise OSError("no space left")

    monkeypatch.setattr(cluster.machines["A"], "apply", fails)
    with pytest.raises(OSError, match="no space left"):
        cluster.settle("A")
    assert cluster.acked == set()
    assert cluster.data("A") == []


# A connection breaks during a snapshot transfer.


def interrupted_snapshot(cluster, interrupt):
    cluster.campaign("A")
    cluster.settle("ABC")
    cluster.isolate("A")
    write_all(cluster, "A", [f"stale{number}" for number in range(100)])
    cluster.tick("A")
    cluster.campaign("B")
    cluster.settle("BC")
    write_all(cluster, "B", [f"g{number}" for number in range(20)])
    cluster.settle("BC")
    cluster.compact("B")
    cluster.disconnect("B", "C")
    cluster.connect("A", "B")
    cluster.wait(1)
    cluster.tick("B")
    interrupt(cluster)
    cluster.deliver("A", "B")
    write_all(cluster, "B", [f"w{number}" for number in range(5)])
    for _ in range(3):
        cluster.tick("B")
    cluster.disconnect("A", "B")
    cluster.connect("A", "C")
    cluster.campaign("C")
    cluster.settle("AC")
    assert cluster.is_leader("C")
    return cluster.lost("C")


@IGNORE_UNCLOSED_FILES
def test_stock_acknowledges_its_log_after_an_incomplete_snapshot(make_cluster):
    def lose_one_chunk(cluster):
        cluster.deliver("B", "A", 2)
        cluster.queues["B", "A"].popleft()
        while cluster.queues["B", "A"]:
            try:
                cluster.deliver("B", "A", 1)
            except Exception:  # a corrupt snapshot can raise anything
                continue

    assert interrupted_snapshot(make_cluster(StockCluster, "ABC", chunk_bytes=64), lose_one_chunk)


def test_ours_acknowledges_no_snapshot_that_has_not_arrived(make_cluster):
    def lose_snapshot(cluster):
        cluster.snapshots["A"].is_broken = True
        for _ in range(4):
            cluster.deliver("B", "A")
            cluster.tick("A")
            cluster.deliver("A", "B")
            cluster.wait(1)
            cluster.tick("B")

    assert interrupted_snapshot(make_cluster(RaftCluster, "ABC"), lose_snapshot) == []
