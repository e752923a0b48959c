"""A leader keeps the log that its followers need, within a bound."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from statehouse_cluster.interfaces import Position, SnapshotRejectedError

from tests.simulation.stage import EngineStage

RETAINED_BYTES = 2000


@pytest.fixture
def stage():
    stage = EngineStage("ABC", batch_bytes=40)
    bounds = replace(stage.nodes["A"]._bounds, journal_bytes_retained_max=RETAINED_BYTES)
    stage.nodes["A"]._bounds = bounds
    stage.campaign("A")
    stage.settle("ABC")
    yield stage
    stage.close()


def beat(stage: EngineStage, value: str) -> None:
    """A heartbeat, in which clients write once and B follows."""
    stage.wait(1.0)
    stage.write("A", value)
    stage.tick("A")
    stage.deliver("A", "B")
    stage.tick("B")
    stage.deliver("B", "A")
    stage.tick("A")


def narrow(stage: EngineStage, name: str) -> None:
    """At most four messages are on their way to the node."""
    links = stage.nodes["A"]._links
    send = links.send
    links.is_full = lambda to: to == name and len(stage.queues["A", name]) >= 4
    links.send = lambda to, message: not links.is_full(to) and send(to, message)


def fall_behind(stage: EngineStage, name: str) -> None:
    """The node is away until its entries are cut."""
    stage.isolate(name)
    last = stage.nodes[name].log.last_index
    while stage.nodes["A"].log.first_index <= last:
        beat(stage, "while it is away")
    stage.snapshots[name].is_broken = True
    stage.connect("A", name)


def test_a_follower_catches_up_under_steady_writes(stage):
    """The copy takes longer than the journal is kept, and the snapshot is forgotten soon after."""
    leader, follower = stage.nodes["A"], stage.nodes["C"]
    narrow(stage, "C")
    fall_behind(stage, "C")
    copied_at, installed_at = None, []
    for number in range(400):
        beat(stage, f"v{number:015}")
        # It takes entries three times as fast as clients write them.
        last_index = follower.log.last_index
        while stage.queues["A", "C"] and follower.log.last_index < last_index + 3:
            stage.deliver("A", "C", 1)
        stage.tick("C")
        stage.deliver("C", "A")
        if installed_at and number == installed_at[-1] + 5:
            stage.snapshots["A"].outgoing = None
        snapshots = stage.snapshots["C"]
        if snapshots.incoming is None:
            continue
        copied_at = copied_at or number + 100
        if number == copied_at:
            offer, snapshots.incoming, copied_at = snapshots.incoming, None, None
            follower.install(Path(offer.snapshot_id), Position(*offer.position))
            stage.queues["A", "C"].clear()
            installed_at.append(number)
    assert leader.log.last_index - follower.log.last_index < 10
    assert len(installed_at) == 1


def test_an_unsound_snapshot_changes_nothing_and_ends_no_node(stage):
    follower, refusals = stage.nodes["C"], []

    def refuse(directory: Path) -> None:
        raise SnapshotRejectedError("the database is damaged")

    stage.machines["C"].install = refuse
    stage.snapshots["C"].refuse = refusals.append
    before = follower.applied_index(), follower.log.last_index
    assert not follower.install(Path("copy"), Position(1000, 1))
    assert refusals == ["the database is damaged"]
    assert (follower.applied_index(), follower.log.last_index) == before


def test_what_is_kept_for_a_follower_has_a_bound(stage):
    leader = stage.nodes["A"]
    leader._bounds = replace(leader._bounds, journal_bytes_held_max=5 * RETAINED_BYTES)
    fall_behind(stage, "C")
    largest = 0
    for number in range(400):
        beat(stage, f"v{number:015}")
        assert stage.snapshots["A"].pinned_index() is not None
        largest = max(largest, leader.log.journal.bytes_retained)
    assert 4 * RETAINED_BYTES < largest < 6 * RETAINED_BYTES


def test_as_much_is_kept_as_the_state_that_a_follower_fetches(stage):
    """Writers as fast as the copy would else cut the log under it, for ever."""
    leader = stage.nodes["A"]
    leader._bounds = replace(leader._bounds, journal_bytes_held_max=5 * RETAINED_BYTES)
    stage.snapshots["A"].outgoing_bytes = 10 * RETAINED_BYTES
    fall_behind(stage, "C")
    largest = 0
    for number in range(800):
        beat(stage, f"v{number:015}")
        largest = max(largest, leader.log.journal.bytes_retained)
    assert 9 * RETAINED_BYTES < largest < 11 * RETAINED_BYTES


def test_what_was_kept_for_a_follower_goes_when_it_is_level_and_nobody_writes(stage):
    leader = stage.nodes["A"]
    fall_behind(stage, "C")
    for number in range(100):
        beat(stage, f"v{number}")
    assert leader.log.journal.bytes_retained > 3 * RETAINED_BYTES
    stage.snapshots["C"].is_broken = False
    stage.settle("ABC", rounds=20)
    stage.snapshots["A"].outgoing = None
    stage.beat("A")
    assert leader.log.journal.bytes_retained < RETAINED_BYTES


def test_what_is_forgotten_stays_in_no_snapshot(stage):
    leader = stage.nodes["A"]
    fall_behind(stage, "C")
    beat(stage, "v")
    outdated = stage.snapshots["A"].outgoing
    assert outdated is not None
    # It was made after the entry, and maybe before the files of the state were cleared.
    leader.erase_log(1)
    beat(stage, "w")
    assert stage.snapshots["A"].outgoing != outdated


@pytest.mark.parametrize("stalls", [False, True])
def test_forgetting_waits_for_a_snapshot_transfer_until_it_ends_or_stalls(stage, stalls):
    leader, snapshots = stage.nodes["A"], stage.snapshots["A"]
    fall_behind(stage, "C")
    beat(stage, "v")
    offer = snapshots.outgoing
    for number in range(100):
        snapshots.progress_at["C"] = stage.now
        forgotten = leader.applied_index()
        leader.erase_log(forgotten)
        beat(stage, f"v{number}")
        assert snapshots.outgoing == offer
        assert leader.log.first_index <= offer.position.index
    if stalls:
        for _ in range(61):
            beat(stage, "w")
    else:
        stage.snapshots["C"].is_broken = False
        stage.snapshots["C"].offered = lambda _, got: got == offer or pytest.fail("a second one")
        stage.snapshots["C"].incoming = offer
        stage.settle("ABC", rounds=20)
        assert stage.data("C") == stage.data("A")
    assert snapshots.outgoing != offer
    assert leader.log.first_index > forgotten


def test_forgetting_waits_for_a_lagging_follower_until_it_stalls(stage):
    leader, follower = stage.nodes["A"], stage.nodes["C"]
    for number in range(100):
        forgotten = leader.applied_index()
        leader.erase_log(forgotten)
        beat(stage, f"v{number}")
        stage.deliver("A", "C", 1)
        stage.tick("C")
        stage.deliver("C", "A")
        assert leader.log.first_index <= follower.log.last_index
    assert leader.log.first_index <= forgotten
    for _ in range(61):
        beat(stage, "w")
        # It responds, but acknowledges nothing.
        follower._confirm_round("A", 0)
        stage.deliver("C", "A")
    assert leader.log.first_index > forgotten


def test_nothing_is_kept_for_a_follower_that_never_answers(stage):
    leader = stage.nodes["A"]
    for number in range(200):
        beat(stage, f"v{number}")
        stage.forget("A", "C")
        assert leader.is_connected("C")
        assert leader.log.journal.bytes_retained < 2 * RETAINED_BYTES


def test_what_is_kept_for_a_follower_leaves_room_on_the_disk(stage):
    leader = stage.nodes["A"]
    fall_behind(stage, "C")
    stage.disks["A"].room_bytes = 12 * RETAINED_BYTES
    for number in range(200):
        beat(stage, f"v{number:015}")
        assert leader.log.journal.bytes_retained < 4 * RETAINED_BYTES


def test_a_leader_knows_how_wrong_the_clocks_of_its_followers_are(stage):
    leader = stage.nodes["A"]
    stage.nodes["B"].machine.now_us = lambda: 7_000_000
    beat(stage, "v")
    assert leader.clocks_ahead_s()["B"] == pytest.approx(7.0, abs=0.1)
    # Its own clock jumps, and nobody has answered since.
    leader.machine.now_us = lambda: 60_000_000
    assert leader.clocks_ahead_s()["B"] == pytest.approx(-53.0, abs=0.1)
    stage.wait(11.0)
    assert leader.clocks_ahead_s() == {}
