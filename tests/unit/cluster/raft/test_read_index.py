"""A read is served once a quorum has responded to a message sent after the read arrived."""

from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.raft.read_index import ReadIndex

FOLLOWERS = ["b", "c", "d", "e"]
TERM = 3


def new_index(voters=FOLLOWERS):
    reads = ReadIndex(TERM)
    reads.other_voters = frozenset(voters)
    return reads


def pending_reads(commit_index=5, waiters=("r1",), voters=FOLLOWERS):
    reads = new_index(voters)
    reads.add(list(waiters))
    assert reads.start_round(commit_index)
    return reads


def test_single_voter_needs_no_confirmation():
    assert pending_reads(voters=()).take_ready(5) == ["r1"]


def test_read_needs_a_quorum_including_the_leader():
    reads = pending_reads()
    assert reads.take_ready(5) == []
    reads.acknowledge("b", TERM, 1)
    assert reads.take_ready(5) == []
    reads.acknowledge("b", TERM, 1)
    assert reads.take_ready(5) == []
    reads.acknowledge("c", TERM, 1)
    assert reads.take_ready(5) == ["r1"]
    assert not reads


def test_responses_to_earlier_rounds_are_ignored():
    reads = pending_reads()
    reads.acknowledge("b", TERM, 0)
    reads.acknowledge("c", TERM, 0)
    assert reads.take_ready(5) == []


def test_highest_confirmed_round_covers_earlier_ones():
    reads = pending_reads()
    reads.round = 4
    reads.acknowledge("b", TERM, 4)
    reads.acknowledge("b", TERM, 0)
    reads.acknowledge("c", TERM, 2)
    assert reads.take_ready(5) == ["r1"]


def test_other_terms_and_rounds_that_were_not_sent_are_ignored():
    reads = pending_reads()
    for name in FOLLOWERS:
        reads.acknowledge(name, TERM - 1, 1)
        reads.acknowledge(name, TERM + 1, 1)
        reads.acknowledge(name, TERM, 2)
    assert reads.take_ready(5) == []


def test_answer_no_longer_counts_once_its_voter_is_removed():
    reads = pending_reads()
    reads.acknowledge("b", TERM, 1)
    reads.other_voters -= {"b"}
    reads.acknowledge("c", TERM, 1)
    assert reads.take_ready(5) == []


def test_only_voters_count():
    reads = pending_reads()
    for name in ("x", "y", "z"):
        reads.acknowledge(name, TERM, 1)
    assert reads.take_ready(5) == []


def test_read_waits_until_its_commit_index_is_applied():
    reads = pending_reads(commit_index=9, voters=())
    assert reads.take_ready(8) == []
    assert reads.take_ready(9) == ["r1"]


def test_a_read_that_arrives_later_waits_for_a_later_round():
    reads = pending_reads()
    for name in FOLLOWERS:
        reads.acknowledge(name, TERM, 1)
    reads.add(["r2"])
    assert reads.take_ready(9) == ["r1"]
    assert reads.start_round(9)
    assert reads.take_ready(9) == []
    reads.acknowledge("d", TERM, 2)
    reads.acknowledge("e", TERM, 2)
    assert reads.take_ready(9) == ["r2"]


def test_no_round_starts_without_reads():
    reads = new_index()
    assert not reads.start_round(5)
    assert reads.round == 0


def test_drain_returns_all_pending_reads():
    reads = pending_reads(waiters=("r1", "r2"))
    reads.add(["r3"])
    assert reads
    assert reads.drain() == ["r1", "r2", "r3"]
    assert not reads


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
    reads = new_index()
    arrival_round, served_reads, acknowledged = {}, [], dict.fromkeys(FOLLOWERS, 0)
    for number, step in enumerate(steps):
        if step == "arrive":
            reads.add([number])
            arrival_round[number] = reads.round
        elif step == "round":
            reads.start_round(0)
        elif step[1] <= reads.round:
            # A follower cannot confirm a round that has not started.
            reads.acknowledge(step[0], TERM, step[1])
            acknowledged[step[0]] = max(acknowledged[step[0]], step[1])
        for waiter in reads.take_ready(0):
            assert (
                sum(acked_round > arrival_round[waiter] for acked_round in acknowledged.values())
                >= 2
            )
            served_reads.append(waiter)
    assert sorted(served_reads + reads.drain()) == sorted(arrival_round)
