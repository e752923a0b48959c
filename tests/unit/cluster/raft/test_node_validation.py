"""What a peer says wrongly ends its link: WireError, and the node goes on as it was."""

from __future__ import annotations

import pytest
from statehouse_cluster.network.wire import WireError
from statehouse_cluster.raft.rules import TERM_JUMP_MAX

from tests.simulation.stage import EngineStage

FAR = 10**12


@pytest.fixture
def stage():
    """A leads B and C; three writes are committed."""
    stage = EngineStage("ABC")
    stage.campaign("A")
    stage.settle("ABC")
    for number in range(3):
        stage.write("A", f"w{number}")
        stage.settle("ABC")
    yield stage
    stage.close()


def answer(stage, **fields):
    honest = {"next_node_idx": 1, "reset": False, "success": True, "x_round": 0, "x_has_room": True}
    honest["x_clock_us"] = 0
    return {"type": "next_node_idx", "x_term": stage.nodes["A"].term(), **honest, **fields}


def append(stage, *, previous=None, **fields):
    """An append to B that goes on after entry `previous`, or after B's last one."""
    engine = stage.nodes["B"]
    previous = engine.log.last_index if previous is None else previous
    place = {"prevLogIdx": previous, "prevLogTerm": engine.log.term_at(previous)}
    term = {"term": engine.term(), "x_term": engine.term()}
    honest = {"commit_index": 0, "x_round": 0, "entries": []}
    return {"type": "append_entries", **term, **honest, **place, **fields}


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"next_node_idx": FAR}, "acknowledged entry 999999999999, but the log ends at"),
        ({"x_round": FAR}, "confirmed read round 1000000000000, which was not sent"),
    ],
)
def test_an_impossible_acknowledgement_does_not_end_the_leader(stage, fields, why):
    with pytest.raises(WireError, match=why):
        stage.nodes["A"].received("B", answer(stage, **fields))
    stage.write("A", "after")
    stage.settle("ABC")
    assert stage.data("B")[-1] == "after"


def test_a_follower_takes_no_other_entries_for_committed_ones(stage):
    engine = stage.nodes["B"]
    committed, term = engine.commit_index(), engine.term()
    other = (b"\x00other", committed, term + 1)
    with pytest.raises(WireError, match=f"contradicts committed entry {committed}"):
        engine.received("A", append(stage, previous=committed - 1, entries=[other], term=term + 1))
    with pytest.raises(WireError, match=f"contradicts committed entry {committed}"):
        engine.received("A", append(stage, previous=committed, prevLogTerm=term + 1))


def test_no_entry_of_an_earlier_term_is_stored_behind_the_first_one(stage):
    engine = stage.nodes["B"]
    engine.erase_log(engine.applied_index() - 1)
    stage.tick("B")
    first = engine.log.first_index
    assert first == engine.log.last_index
    # What lies at or before the first entry of a log is compared with nothing.
    place = {"prevLogIdx": first - 1, "prevLogTerm": 0}
    entries = [(b"\x01", first, 0), (b"\x01", first + 1, 0)]
    with pytest.raises(WireError, match=f"the term decreases at entry {first + 1} from A"):
        engine.received("A", {**append(stage), **place, "entries": entries})
    stage.write("A", "after")
    stage.settle("ABC")
    assert stage.data("B")[-1] == "after"


@pytest.mark.parametrize("payload", [b"", b"\x07", b"\x02", b"\x02garbage", b"\x02\x92\xa3odd\x94"])
def test_an_entry_that_nobody_can_read_is_not_stored(stage, payload):
    engine = stage.nodes["B"]
    last = engine.log.last_index
    entry = (payload, last + 1, engine.term())
    with pytest.raises(WireError, match=f"entry {last + 1} from A"):
        engine.received("A", append(stage, entries=[entry]))
    assert engine.log.last_index == last


def test_one_message_cannot_use_up_all_terms_and_members_far_apart_meet_again(stage):
    far = {"type": "x_reject", "x_term": 2**64 - 1}
    with pytest.raises(WireError, match="sent term 18446744073709551615"):
        stage.nodes["A"].received("stranger", far)
    assert stage.nodes["A"].term() == 1
    for _ in range(2):
        with pytest.raises(WireError, match="too far ahead of this node's"):
            stage.nodes["A"].received("B", far)
    assert stage.nodes["A"].term() == 1 + 2 * TERM_JUMP_MAX
    for _ in range(2):
        stage.campaign("A")
        for name in "BC":
            with pytest.raises(WireError, match="too far ahead of this node's"):
                stage.deliver("A", name)
    stage.campaign("A")
    stage.settle("ABC")
    assert stage.leads("A")
