"""When a leader may start a membership change (G11 of docs/guarantees.md)."""

from contextlib import closing

import pytest
from statehouse_cluster.interfaces import MembershipBusyError
from statehouse_cluster.raft.configuration import Change

from tests.simulation.scripted_cluster import RaftCluster


@pytest.fixture
def cluster():
    """A has just won an election, and has not committed an entry in its term yet."""
    with closing(RaftCluster("ABCDE")) as cluster:
        cluster.campaign("A")
        for voter in "BC":
            cluster.deliver("A", voter)
            cluster.deliver(voter, "A")
        assert cluster.is_leader("A")
        yield cluster


def errors_of_removing(cluster, name):
    leader = cluster.nodes["A"]
    leader.change(Change.REMOVE, cluster.member(name), name)
    leader.step(0.0)
    return [type(outcome.error) for outcome in leader.take_outcomes()]


def test_a_new_leader_first_commits_an_entry_in_its_term(cluster):
    assert errors_of_removing(cluster, "E") == [MembershipBusyError]
    cluster.settle("ABCDE")
    assert errors_of_removing(cluster, "E") == []


def test_a_change_is_refused_until_the_previous_one_is_committed(cluster):
    cluster.settle("ABCDE")
    assert errors_of_removing(cluster, "E") == []
    assert errors_of_removing(cluster, "D") == [MembershipBusyError]
    cluster.settle("ABCD")
    assert errors_of_removing(cluster, "D") == []
    cluster.settle("ABC")
    assert cluster.acked == {"D", "E"}
