"""Membership changes under write load; a removed node stops serving and reports why."""

import pytest
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.conftest import StartCluster
from tests.helpers import members
from tests.helpers.agents import error_message
from tests.helpers.waiting import eventually
from tests.helpers.workload import Writers, check_history


def status_of(cluster: LocalCluster, number: int) -> object:
    def read_status() -> object:
        return next(r.status for r in cluster.reports() if r.node.number == number)

    return eventually(read_status, description=f"the status of n{number}")


def members_of(cluster: LocalCluster) -> set[str]:
    """Return the member names that the leader reports."""
    leader = eventually(cluster.leader, description="a leader")
    return {member.name for member in status_of(cluster, leader).members}


def test_node_joins_and_another_leaves_under_load(fresh_cluster: StartCluster) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        writers = Writers(client, 4)
        writers.start()
        try:
            cluster.join(4)
            members.add(client, cluster.node(4).peer_address)
            members.remove(client, "n1")
            eventually(lambda: status_of(cluster, 1).role == "removed", description="n1 removed")
        finally:
            writers.stop()
        assert members_of(cluster) == {"n2", "n3", "n4"}
        check_history(client, writers.outcomes)
        assert writers.acknowledged_count > 50
    with Statehouse(cluster.node(1).client_address, timeout=3) as removed:
        eventually(lambda: "removed" in error_message(removed.get_state, "workload", "writer-0"))


@pytest.mark.slow
def test_a_lost_node_is_replaced_under_a_new_name(fresh_cluster: StartCluster) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        with client.begin_transaction() as tx:
            tx.write("agent", "key", {"kept": True})
        cluster.kill(3)
        members.remove(client, "n3")
        cluster.join(4)
        members.add(client, cluster.node(4).peer_address)
        assert members_of(cluster) == {"n1", "n2", "n4"}
        eventually(
            lambda: status_of(cluster, 4).commit_ts == status_of(cluster, 1).commit_ts,
            description="the new node's history",
        )


@pytest.mark.slow
def test_leadership_is_transferred_under_load(fresh_cluster: StartCluster) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        writers = Writers(client, 4)
        writers.start()
        try:
            for _ in range(3):
                before = client.cluster.status().leader_name
                members.transfer_leadership(
                    client, next(name for name in ("n1", "n2", "n3") if name != before)
                )
        finally:
            writers.stop()
        check_history(client, writers.outcomes)
        assert [outcomes.rejected for outcomes in writers.outcomes.values()] == [set()] * 4
