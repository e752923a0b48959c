"""A read is served once a quorum has responded to a message sent after the read arrived."""

from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.raft.read_index import ReadIndex

FOLLOWERS = ["b", "c", "d", "e"]


def pending_reads(commit_index=5, waiters=("r1",)):
    reads = ReadIndex()
    reads.add(list(waiters))
    assert reads.start_round(commit_index)
    return reads


def test_single_voter_needs_no_confirmation():
    assert pending_reads().take_ready([], 5) == ["r1"]


def test_read_needs_a_quorum_including_the_leader():
    reads = pending_reads()
    assert reads.take_ready(FOLLOWERS, 5) == []
    reads.acknowledge("b", 1)
    assert reads.take_ready(FOLLOWERS, 5) == []
    reads.acknowledge("b", 1)
    assert reads.take_ready(FOLLOWERS, 5) == []
    reads.acknowledge("c", 1)
    assert reads.take_ready(FOLLOWERS, 5) == ["r1"]
    assert len(reads) == 0


def test_responses_to_earlier_rounds_are_ignored():
    reads = pending_reads()
    reads.acknowledge("b", 0)
    reads.acknowledge("c", 0)
    assert reads.take_ready(FOLLOWERS, 5) == []


def test_highest_confirmed_round_covers_earlier_ones():
    reads = pending_reads()
    reads.acknowledge("b", 4)
    reads.acknowledge("b", 0)
    reads.acknowledge("c", 2)
    assert reads.take_ready(FOLLOWERS, 5) == ["r1"]


def test_only_voters_count():
    reads = pending_reads()
    for name in ("x", "y", "z"):
        reads.acknowledge(name, 1)
    assert reads.take_ready(FOLLOWERS, 5) == []


def test_read_waits_until_its_commit_index_is_applied():
    reads = pending_reads(commit_index=9)
    assert reads.take_ready([], 8) == []
    assert reads.take_ready([], 9) == ["r1"]


def test_a_read_that_arrives_later_waits_for_a_later_round():
    reads = pending_reads()
    for name in FOLLOWERS:
        reads.acknowledge(name, 1)
    reads.add(["r2"])
    assert reads.take_ready(FOLLOWERS, 9) == ["r1"]
    assert reads.start_round(9)
    assert reads.take_ready(FOLLOWERS, 9) == []
    reads.acknowledge("d", 2)
    reads.acknowledge("e", 2)
    assert reads.take_ready(FOLLOWERS, 9) == ["r2"]


def test_no_round_starts_without_reads():
    reads = ReadIndex()
    assert not reads.start_round(5)
    assert reads.round == 0


def test_drain_returns_all_pending_reads():
    reads = pending_reads(waiters=("r1", "r2"))
    reads.add(["r3"])
    assert len(reads) == 3
    assert reads.drain() == ["r1", "r2", "r3"]
    assert len(reads) == 0


@given(
    st.lists(
        st.one_of(
            st.just("arrive"),
            st.just("round"),
            st.tuples(st.sampled_from(FOLLOWERS), st.integers(0, 6)),
        ),
        max_size=40,
    )
)
def test_no_read_is_served_before_a_quorum_confirms_a_later_round(steps):
    reads = ReadIndex()
    arrival_round, served_reads, acknowledged = {}, [], dict.fromkeys(FOLLOWERS, 0)
    for number, step in enumerate(steps):
        if step == "arrive":
            reads.add([number])
            arrival_round[number] = reads.round
        elif step == "round":
            reads.start_round(0)
        elif step[1] <= reads.round:
            # A follower cannot confirm a round that has not started.
            reads.acknowledge(*step)
            acknowledged[step[0]] = max(acknowledged[step[0]], step[1])
        for waiter in reads.take_ready(FOLLOWERS, 0):
            assert (
                sum(acked_round > arrival_round[waiter] for acked_round in acknowledged.values())
                >= 2
            )
            served_reads.append(waiter)
    assert sorted(served_reads + reads.drain()) == sorted(arrival_round)
