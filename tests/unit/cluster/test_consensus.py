"""Consensus of several nodes: what is said, who leads, who belongs, what a start refuses."""

from __future__ import annotations

import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.segment import LONG_BYTES
from statehouse_cluster.interfaces import (
    MembershipRejectedError,
    NotLeaderError,
    OutcomeUnknownError,
    Role,
)
from statehouse_cluster.snapshots import transfer
from statehouse_cluster.startup import StartupError

from tests.helpers.consensus_cluster import QUICK, Cluster
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from statehouse_cluster.interfaces import AddProgress


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 3)
    made.stabilize_leader()
    yield made
    made.close()


def test_what_is_said_is_heard_by_all_in_one_order(cluster: Cluster) -> None:
    for number in range(20):
        assert cluster.commit(f"w{number}") == number + 1
    expected = [f"w{number}" for number in range(20)]
    for node in cluster.nodes.values():
        eventually(lambda node=node: node.machine.words == expected, what=f"{node.name} has all")


def test_one_node_alone_is_a_cluster(tmp_path: Path) -> None:
    alone = Cluster(tmp_path, 1)
    assert alone.commit("word") == 1
    assert alone.leader().barrier() >= 1
    alone.kill("n1")
    alone.start("n1")
    assert alone.commit("more") == 2
    alone.close()


def test_an_idle_node_rests_from_heartbeat_to_heartbeat(tmp_path: Path) -> None:
    alone = Cluster(tmp_path, 1)
    alone.commit("word")
    engine = alone.leader().consensus._require_parts().engine
    step, rounds = engine.step, []
    engine.step = lambda timeout_s: (rounds.append(1), step(timeout_s))  # type: ignore[method-assign]  # counts
    time.sleep(1.0)
    assert 0 < len(rounds) <= 1.0 / QUICK.heartbeat_s + 3
    alone.close()


def test_a_follower_refuses_commands_and_reads(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    with pytest.raises(NotLeaderError):
        follower.commit("no")
    with pytest.raises(NotLeaderError):
        follower.barrier()
    known = follower.consensus.status().leader
    assert known is not None
    assert known.client_address == f"client-of-{leader.name}"


def test_the_leader_knows_who_has_room_on_the_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, disk_reserve_bytes=1)
    cluster.settle()
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes.values() if node is not leader)

    def without_room() -> list[str]:
        members = leader.consensus.status().members
        return [one.member.name for one in members if not one.has_room]

    for free_bytes, expected in ((0, [follower.name]), (1, [])):
        journal = follower.consensus._require_parts().engine.log.journal
        journal.free_bytes = lambda free_bytes=free_bytes: free_bytes  # type: ignore[method-assign]  # a test's disk
        eventually(lambda expected=expected: without_room() == expected, what="the leader knows")
    cluster.close()


def test_reads_go_on_while_every_disk_writes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    _be_patient(cluster)
    leader = cluster.leader()
    wait_s, may_end, sync_data = 30, threading.Event(), RealFiles.sync_data
    busy: list[int] = []

    def sync_slowly(files: RealFiles, handle: int) -> None:
        if files.size(handle) > LONG_BYTES:
            busy.append(handle)
            assert may_end.wait(wait_s)
        sync_data(files, handle)

    monkeypatch.setattr(RealFiles, "sync_data", sync_slowly)
    with ThreadPoolExecutor() as threads:
        commit = threads.submit(leader.commit, "x" * LONG_BYTES)
        try:
            eventually(lambda: len(busy) == 3, what="three busy disks")
            before = leader.barrier()
            assert leader.barrier() == before
            assert not commit.done()
        finally:
            may_end.set()
        assert commit.result() == 2
    assert leader.barrier() > before


def _be_patient(cluster: Cluster) -> None:
    """Lets no node campaign for half a minute, once all have heard the leader again."""
    timing = replace(QUICK, election_min_s=30, election_max_s=40, leader_fallback_s=60)
    for node in cluster.nodes.values():
        node.consensus.call(lambda engine: setattr(engine, "_timing", timing))
    cluster.commit("patience")
    eventually(
        lambda: all(node.machine.words for node in cluster.nodes.values()), what="all have heard"
    )


def test_the_others_go_on_when_the_leader_is_gone(cluster: Cluster) -> None:
    cluster.commit("before")
    cluster.kill(cluster.leader().name)
    assert cluster.commit("after") == 2


def test_all_may_stop_and_nothing_is_forgotten(cluster: Cluster) -> None:
    cluster.commit("kept")
    for name in list(cluster.nodes):
        cluster.kill(name)
    for name in ("n1", "n2", "n3"):
        cluster.start(name)
    assert cluster.commit("again") == 2


def test_leadership_is_handed_over_on_request_and_at_a_stop(cluster: Cluster) -> None:
    leader = cluster.leader()
    target = next(name for name in cluster.nodes if name != leader.name)
    assert leader.consensus.transfer(target).name == target
    eventually(lambda: cluster.leader().name == target, what=f"{target} leads")
    cluster.nodes.pop(target).stop(transfer_leadership=True)
    assert cluster.leader().name != target


def test_the_lead_is_not_given_to_who_cannot_take_it(cluster: Cluster) -> None:
    leader = cluster.leader()
    with pytest.raises(MembershipRejectedError, match="n9 is not one of the other members"):
        leader.consensus.transfer("n9")
    gone = next(name for name in cluster.nodes if name != leader.name)
    cluster.kill(gone)
    eventually(
        lambda: not leader.consensus.call(lambda engine: engine.is_connected(gone)),
        what=f"{gone} missed",
    )
    with pytest.raises(MembershipRejectedError, match=f"{gone} is not connected"):
        leader.consensus.transfer(gone)
    assert cluster.leader() is leader


def test_a_node_is_added_catches_up_by_snapshot_and_another_is_removed(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, journal_bytes_retained_max=20_000)
    for number in range(50):
        cluster.commit(f"{number}" + "x" * 100)
    leader = cluster.leader()
    newcomer = cluster.join("n4")
    address = newcomer.peer_address
    eventually(lambda: newcomer.consensus._parts, what="the newcomer waits")
    steps: list[str] = []
    member = leader.consensus.add_member(address, lambda step: steps.append(step.phase))
    assert member.name == "n4"
    assert steps[-1] == "voting"
    eventually(lambda: newcomer.machine.words == leader.machine.words, what="n4 has all")
    gone = next(name for name in ("n1", "n2", "n3") if name != leader.name)
    leader.consensus.remove_member(gone)
    eventually(
        lambda: cluster.nodes[gone].consensus.status().role is Role.REMOVED, what=f"{gone} knows"
    )
    assert cluster.nodes[gone].consensus._parts.links._outgoing == {}, "it dials nobody any more"
    cluster.kill(gone)
    cluster.commit("after")

    def names() -> set[str]:
        return {status.member.name for status in cluster.leader().consensus.status().members}

    left = {"n1", "n2", "n3", "n4"} - {gone}
    eventually(lambda: names() == left, what="the leader tells the members that are left")
    cluster.close()


def test_a_removed_node_that_runs_on_makes_nobody_else_leave(cluster: Cluster) -> None:
    for name in ("n4", "n5"):
        newcomer = cluster.join(name)
        eventually(lambda node=newcomer: node.consensus._parts, what=f"{name} waits")
        leader = cluster.leader()
        # n5 may get the snapshot made for n4, in which the removed node is still a member. Then it
        # calls that one, and must not take the answer for its own removal.
        leader.consensus.add_member(newcomer.peer_address, lambda step: None)
        if name == "n4":
            gone = next(name for name in ("n1", "n2", "n3") if name != leader.name)
            leader.consensus.remove_member(gone)
    cluster.commit("on")
    left = [node for name, node in cluster.nodes.items() if name != gone]
    eventually(lambda: all(node.machine.words == ["on"] for node in left), what="all have it")
    eventually(lambda: cluster.nodes[gone].consensus.status().role is Role.REMOVED, what="told")
    assert [node.name for node in left if node.consensus.status().role is Role.REMOVED] == []


def test_the_name_of_a_removed_member_may_be_used_again(cluster: Cluster, tmp_path: Path) -> None:
    for word in ("first", "second"):
        newcomer = cluster.join("n4")
        eventually(lambda node=newcomer: node.consensus._parts, what="n4 waits")
        leader = cluster.leader()
        leader.consensus.add_member(newcomer.peer_address, lambda step: None)
        cluster.commit(word)
        eventually(
            lambda node=newcomer, word=word: node.machine.words[-1:] == [word],
            what=f"n4 has {word}",
        )
        if word == "first":
            leader.consensus.remove_member("n4")
            cluster.kill("n4")
            shutil.rmtree(tmp_path / "n4")
    assert newcomer.consensus.status().role is Role.FOLLOWER


def test_a_node_that_alone_heard_of_its_admission_can_be_added_again(cluster: Cluster) -> None:
    newcomer = cluster.join("n4")
    eventually(lambda: newcomer.consensus._parts, what="n4 waits")
    old = cluster.leader()
    links, others = old.consensus._parts.links, {"n1", "n2", "n3"} - {old.name}
    for node in (old, newcomer):
        # The next leader is one of those who heard nothing.
        node.consensus._parts.engine._SyncObj__connectedToAnyone = lambda: False

    def watch(step: AddProgress) -> None:
        if step.phase == "catching up":
            links.is_full = others.__contains__

    with pytest.raises((OutcomeUnknownError, NotLeaderError)):
        old.consensus.add_member(newcomer.peer_address, watch)
    del links.is_full
    eventually(lambda: newcomer.consensus.status().role is Role.FOLLOWER, what="n4 believes it")
    new = cluster.leader()
    assert "n4" not in {status.member.name for status in new.consensus.status().members}
    new.consensus.add_member(newcomer.peer_address, lambda step: None)
    cluster.commit("on")
    eventually(lambda: newcomer.machine.words == ["on"], what="n4 goes along")


def test_a_new_member_and_one_that_never_heard_of_it_are_a_majority(cluster: Cluster) -> None:
    leader = cluster.leader()
    behind, gone = sorted({"n1", "n2", "n3"} - {leader.name})
    leader.consensus.remove_member(gone)
    newcomer = cluster.join("n4")
    eventually(lambda: newcomer.consensus._parts, what="n4 waits")

    def watch(step: AddProgress) -> None:
        if step.phase == "catching up":
            leader.consensus._parts.links.is_full = behind.__eq__

    leader.consensus.add_member(newcomer.peer_address, watch)
    cluster.kill(leader.name)
    cluster.kill(gone)
    known = {status.member.name for status in cluster.nodes[behind].consensus.status().members}
    assert known == {behind, leader.name}
    # Nobody is left who could tell that n4 is a member.
    cluster.commit("on")
    assert cluster.leader() is newcomer


def test_a_follower_that_missed_what_was_cut_gets_a_snapshot_once_it_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(Journal.open.__kwdefaults__, "segment_bytes", 5000)
    monkeypatch.setattr(transfer, "PROBLEM_S", 1.0)
    cluster = Cluster(tmp_path, 3, journal_bytes_retained_max=20_000)
    cluster.commit("first")
    away = next(name for name in cluster.nodes if name != cluster.leader().name)
    cluster.kill(away)
    for number in range(60):
        cluster.commit(f"{number}" + "x" * 1000)

    cluster.bounds["disk_reserve_bytes"] = 2**60
    cluster.start(away)

    def problem() -> str:
        members = cluster.leader().consensus.status().members
        return next(status.problem for status in members if status.member.name == away)

    assert "MiB are free" in eventually(problem, what="the leader hears that there is no room")
    cluster.kill(away)
    del cluster.bounds["disk_reserve_bytes"]
    back = cluster.start(away)
    words = cluster.leader().machine.words
    eventually(lambda: back.machine.words == words, what=f"{away} caught up")
    cluster.close()


def test_a_node_that_lost_its_journal_refuses_to_start(tmp_path: Path) -> None:
    alone = Cluster(tmp_path, 1)
    alone.commit("kept")
    alone.kill("n1")
    for part in ("journal", "state"):
        shutil.rmtree(tmp_path / "n1" / part)
    forgetful = alone.start("n1")
    eventually(lambda: forgetful.faults, what="a refusal")
    assert isinstance(forgetful.faults[0], StartupError)
    assert "its journal is lost" in str(forgetful.faults[0])
    forgetful.stop()
