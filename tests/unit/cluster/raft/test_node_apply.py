"""What a leader takes at once is bounded in bytes, not only in number."""

from __future__ import annotations

from dataclasses import replace

import pytest
from statehouse_cluster.interfaces import Position
from statehouse_cluster.raft.configuration import Change

from tests.simulation.files import Crash
from tests.simulation.stage import EngineStage

VALUE = "v" * 1000


@pytest.fixture
def stage():
    stage = EngineStage("ABC", batch_bytes=4000, segment_bytes=10**6)
    for node in stage.nodes.values():
        node._bounds = replace(node._bounds, bytes_in_flight_max=5000, apply_bytes_max=3000)
    stage.campaign("A")
    stage.settle("ABC")
    yield stage
    stage.close()


def test_large_commands_wait_while_others_are_not_committed(stage):
    leader = stage.nodes["A"]
    before = leader.log.last_index
    for number in range(20):
        stage.write("A", f"{VALUE}{number}")
    stage.tick("A")
    assert leader.log.last_index == before + 5
    stage.settle("ABC", rounds=20)
    assert len(stage.acked) == 20


def test_large_entries_are_applied_a_few_at_a_time(stage):
    machine, sizes = stage.machines["B"], []
    apply = machine.apply
    machine.apply = lambda entries, *rest: sizes.append(len(entries)) or apply(entries, *rest)
    for number in range(20):
        stage.write("A", f"{VALUE}{number}")
    stage.settle("ABC", rounds=20)
    assert sum(sizes) == 20
    assert max(sizes) == 3


def test_membership_change_survives_a_crash_in_the_middle_of_an_apply(stage):
    """The store writes an entry that trims or erases in a batch of its own."""
    stage.nodes["A"].change(Change.REMOVE, stage.member("B"), "remove B")
    stage.write("A", "trims")
    stage.write("A", "is lost in the crash")
    machine = stage.machines["C"]
    apply = machine.apply

    def crash_after_the_first_entry(entries, position, configuration):
        if not entries:
            return apply(entries, position, configuration)
        apply(entries[:1], Position(entries[0].index, entries[0].term), None)
        raise Crash

    machine.apply = crash_after_the_first_entry
    with pytest.raises(Crash):
        stage.settle("AC")
    stage.restart("C")
    assert stage.data("C") == ["trims"]
    assert stage.nodes["C"].configuration().names == {"A", "C"}
