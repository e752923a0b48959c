"""An invalid message raises WireError, which closes the connection but does not stop the node."""

import pytest
from statehouse_cluster.network.wire import WireError
from statehouse_cluster.raft.rules import TERM_JUMP_MAX

from tests.simulation.scripted_cluster import RaftCluster

HUGE = 10**12


@pytest.fixture
def cluster():
    """A is the leader of B and C, and three writes are committed."""
    cluster = RaftCluster("ABC")
    cluster.campaign("A")
    cluster.settle("ABC")
    for number in range(3):
        cluster.write("A", f"w{number}")
        cluster.settle("ABC")
    yield cluster
    cluster.close()


def response(cluster, **fields):
    valid = {
        "next_node_idx": 1,
        "reset": False,
        "success": True,
        "x_round": 0,
        "x_has_disk_space": True,
    }
    valid["x_clock_us"] = 0
    return {"type": "next_node_idx", "x_term": cluster.nodes["A"].term(), **valid, **fields}


def append(cluster, *, previous=None, **fields):
    """Return an append for B that follows entry `previous`, by default B's last one."""
    raft = cluster.nodes["B"]
    previous = raft.log.last_index if previous is None else previous
    position = {"prevLogIdx": previous, "prevLogTerm": raft.log.term_at(previous)}
    term = {"term": raft.term(), "x_term": raft.term()}
    valid = {"commit_index": 0, "x_round": 0, "entries": []}
    return {"type": "append_entries", **term, **valid, **position, **fields}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"next_node_idx": HUGE}, "acknowledged entry 999999999999, but the log ends at"),
        ({"x_round": HUGE}, "confirmed read round 1000000000000, which was not sent"),
    ],
)
def test_invalid_acknowledgement_does_not_stop_the_leader(cluster, fields, error):
    with pytest.raises(WireError, match=error):
        cluster.nodes["A"].received("B", response(cluster, **fields))
    cluster.write("A", "after")
    cluster.settle("ABC")
    assert cluster.data("B")[-1] == "after"


def test_follower_rejects_entries_that_contradict_committed_ones(cluster):
    raft = cluster.nodes["B"]
    committed, term = raft.commit_index(), raft.term()
    other = (b"\x00other", committed, term + 1)
    with pytest.raises(WireError, match=f"contradicts committed entry {committed}"):
        raft.received("A", append(cluster, previous=committed - 1, entries=[other], term=term + 1))
    with pytest.raises(WireError, match=f"contradicts committed entry {committed}"):
        raft.received("A", append(cluster, previous=committed, prevLogTerm=term + 1))


def test_follower_rejects_a_decreasing_term_after_its_first_entry(cluster):
    raft = cluster.nodes["B"]
    raft.erase_log(raft.applied_index() - 1)
    cluster.tick("B")
    first = raft.log.first_index
    assert first == raft.log.last_index
    # Entries up to the first index of the log are not compared.
    position = {"prevLogIdx": first - 1, "prevLogTerm": 0}
    entries = [(b"\x01", first, 0), (b"\x01", first + 1, 0)]
    with pytest.raises(WireError, match=f"the term decreases at entry {first + 1} from A"):
        raft.received("A", {**append(cluster), **position, "entries": entries})
    cluster.write("A", "after")
    cluster.settle("ABC")
    assert cluster.data("B")[-1] == "after"


@pytest.mark.parametrize("payload", [b"", b"\x07", b"\x02", b"\x02garbage", b"\x02\x92\xa3odd\x94"])
def test_malformed_entry_is_not_stored(cluster, payload):
    raft = cluster.nodes["B"]
    last = raft.log.last_index
    entry = (payload, last + 1, raft.term())
    with pytest.raises(WireError, match=f"entry {last + 1} from A"):
        raft.received("A", append(cluster, entries=[entry]))
    assert raft.log.last_index == last


def test_term_jumps_are_bounded_and_members_still_converge(cluster):
    huge_term = {"type": "x_reject", "x_term": 2**64 - 1}
    with pytest.raises(WireError, match="sent term 18446744073709551615"):
        cluster.nodes["A"].received("unknown", huge_term)
    assert cluster.nodes["A"].term() == 1
    for _ in range(2):
        with pytest.raises(WireError, match="too far ahead of this node's"):
            cluster.nodes["A"].received("B", huge_term)
    assert cluster.nodes["A"].term() == 1 + 2 * TERM_JUMP_MAX
    for _ in range(2):
        cluster.campaign("A")
        for name in "BC":
            with pytest.raises(WireError, match="too far ahead of this node's"):
                cluster.deliver("A", name)
    cluster.campaign("A")
    cluster.settle("ABC")
    assert cluster.is_leader("A")
