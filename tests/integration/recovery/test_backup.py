"""The procedures for scaling out, node replacement, backup and recovery work as documented."""

from functools import partial

import pytest
from statehouse.errors import HistoryReplacedError, MixedClustersError

from statehouse import Statehouse, TransactionAbortedError
from tests.helpers.machines import Machines
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(tmp_path_factory):
    hosts = Machines(tmp_path_factory.mktemp("machines"))
    hosts.replacements |= {"s3://backups/prod/erasures": "erasures.jsonl", "s3://backups/prod/": ""}
    yield hosts
    hosts.kill(*hosts.pids())


@pytest.mark.timeout(600)
def test_a_walk_through_the_guides(machines, monkeypatch):
    scale_out_replace_a_node_back_up_and_restore(machines, monkeypatch)
    make_the_old_clusters_survivor_a_new_cluster(machines)


def scale_out_replace_a_node_back_up_and_restore(machines, monkeypatch):
    machines.run_section("Growing from one node to three")
    with machines.client() as client:
        assert client.get_state("scout", "goal").value == "water"
        status = client.cluster.status()
        assert [member.name for member in status.members if member.voter] == ["n1", "n2", "n3"]
        for member in status.members:
            member_status = eventually(partial(client.cluster.status, member.client_address))
            assert member_status.cluster_id == status.cluster_id
            # Every member has the whole history, including commits from before it joined.
            address = member.client_address
            eventually(lambda address=address: client.cluster.status(address).commit_ts == 1)

    machines.kill(machines.pids()[2])
    machines.write_config(3, "n3-again", joins=True)
    machines.run_section("Replace a failed node")

    with machines.client() as client:
        for number in range(20):
            client.put("scout", "step", number)
        machines.run_section("Backups")
        after_backup_ts = client.put("scout", "step", "after the backup")
    # This client keeps trying the lost nodes until it times out.
    with machines.client(timeout=5) as old_client:
        old_status = eventually(old_client.cluster.status)
        machines.kill(*machines.pids())
        machines.write_config(1, "restored")
        # Up to the start of the first node; test_disaster_recovery.py runs the whole guide.
        machines.run_section("Disaster recovery", slice(3))

        def read_error():
            with pytest.raises(HistoryReplacedError) as raised:
                old_client.get_state("scout", "step", at=after_backup_ts)
            return raised.value

        error = eventually(read_error)
    assert error.restored_from == old_status.cluster_id
    assert error.at == after_backup_ts - 1
    with machines.client() as client:
        assert client.get_state("scout", "step").value == 19
        assert len(list(client.history("scout", "step"))) == 20
        status = client.cluster.status()
        assert [member.name for member in status.members] == ["n1"]
        assert status.cluster_id != old_status.cluster_id
        assert status.restored_from == old_status.cluster_id
        with client.lease("scout", "printer") as lease:
            assert lease.token.epoch == status.epoch > old_status.epoch
        assert status.restored_at == after_backup_ts - 1

        # Two old nodes return and form a quorum, so the old cluster runs alongside the new one.
        for number, data in ((2, "n2"), (3, "n3-again")):
            node = machines.nodes[number - 1]
            machines.run(
                f"statehoused --name n{number} --listen {node.client_address} --data {data} --join"
                f" --peer-listen {node.peer_address}"
            )
        with Statehouse(machines.nodes[1].client_address, timeout=TIMEOUT_S) as old_cluster_client:
            assert old_cluster_client.get_state("scout", "step").value == "after the backup"
            assert old_cluster_client.cluster.status().cluster_id == old_status.cluster_id
        # Wait for every node's reply, even on a busy machine, whichever cluster responds first.
        monkeypatch.setattr("statehouse._client.session.membership.MEMBERS_TIMEOUT_S", 60.0)
        addresses = [node.client_address for node in machines.nodes][::-1]
        with Statehouse(addresses, timeout=TIMEOUT_S) as any_cluster:
            with pytest.raises(TransactionAbortedError) as aborted:
                any_cluster.put("scout", "step", "in which?")
            assert isinstance(aborted.value.cause, MixedClustersError)
        client.put("scout", "step", "in the new cluster")
        assert [member.name for member in client.cluster.status().members] == ["n1"]


def make_the_old_clusters_survivor_a_new_cluster(machines):
    machines.run(f"statehousectl erasures log --url {machines.nodes[1].client_address}")
    machines.replacements["/var/backups/statehouse/erasures"] = "log"
    machines.kill(*machines.pids()[-2:])
    machines.write_config(2, "n2")
    machines.replacements["/var/lib/statehouse/new"] = "n2-new"
    machines.run_section("Recovering from quorum loss")
    machines.write_config(2, "n2-new")
    machines.run("statehoused --config statehouse.toml")
    with Statehouse(machines.nodes[1].client_address, timeout=TIMEOUT_S) as client:
        assert client.get_state("scout", "step").value == "after the backup"
        assert [member.name for member in client.cluster.status().members] == ["n2"]
