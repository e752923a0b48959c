"""Recovery from permanent quorum loss using one node's data directory, which is not modified."""

import hashlib
from functools import partial

import msgspec
import pytest
from statehouse.errors import HistoryReplacedError
from statehouse.testing import LocalCluster
from statehouse_cluster.disk.identity import DataDirectory

from statehouse import Statehouse
from tests.helpers import forking, members
from tests.helpers.daemon import DAEMON, running
from tests.helpers.waiting import eventually

COMMITS = 40


def fingerprint(directory):
    """Return the modification time and hash of every file under a directory."""
    return {
        path.relative_to(directory): (
            path.stat().st_mtime_ns,
            hashlib.sha256(path.read_bytes()).digest(),
        )
        for path in directory.rglob("*")
        if path.is_file()
    }


def recover(*arguments):
    command = [*DAEMON, "recover", *map(str, arguments)]
    return forking.run(command, capture_output=True, text=True)


@pytest.fixture(scope="module")
def lost_cluster(tmp_path_factory):
    """Yield a killed cluster (n3 lags), a rejected recovery attempt and an old client.

    Tests share it, so none may start its nodes or change their directories.
    """
    cluster = LocalCluster(tmp_path_factory.mktemp("lost"))
    cluster.start()
    with cluster.client() as client:
        for number in range(COMMITS):
            if number == COMMITS // 2:
                cluster.kill(3)
            with client.begin_transaction(reason=f"step {number}") as tx:
                tx.write("scout", "step", number)
    rejected = recover("--from", cluster.node(1).data)
    addresses = f"{cluster.endpoints},{cluster.node(5).client_address}"
    with Statehouse(addresses, timeout=2) as old_client:
        assert eventually(partial(old_client.get_state, "scout", "step")).commit_ts == COMMITS
        for number in (1, 2):
            cluster.kill(number)
        yield cluster, rejected, old_client
    cluster.wipe()


def test_recovery_rejects_a_running_node(lost_cluster):
    _, rejected, _ = lost_cluster
    assert (rejected.returncode, rejected.stdout) == (1, "")
    assert "is in use by process" in rejected.stderr


@pytest.mark.slow
def test_survivor_becomes_a_new_cluster_that_can_grow(lost_cluster, tmp_path):
    cluster, _, old_client = lost_cluster
    source, new_directory = cluster.node(1).data, tmp_path / "new"
    before = fingerprint(source)
    inspection = recover("--from", source)
    assert inspection.returncode == 0, inspection.stderr
    assert "which had the members n1, n2, n3" in inspection.stdout
    assert f"last commit:  {COMMITS} of " in inspection.stdout
    peer, joiner_peer = cluster.node(5).peer_address, cluster.node(6).peer_address
    node = ["--data", new_directory, "--name", "n1", "--peer-listen", peer]
    rejected = recover("--from", source, "--new-cluster", *node)
    assert (rejected.returncode, "pass --erased" in rejected.stderr) == (2, True)
    node.append("--no-erasures")
    rejected = recover("--from", source, "--new-cluster", *node, "--listen", "127.0.0.1:0")
    assert "cannot advertise 127.0.0.1:0" in rejected.stderr
    assert not new_directory.exists()
    node += ["--listen", cluster.node(5).client_address]
    output = recover("--from", source, "--new-cluster", *node)
    assert output.returncode == 0, output.stderr
    assert f"up to commit {COMMITS} of " in output.stdout
    assert fingerprint(source) == before

    repeated_result = recover("--from", source, "--new-cluster", *node)
    assert (repeated_result.returncode, "is not empty" in repeated_result.stderr) == (1, True)

    node.remove("--no-erasures")
    join_command = [*DAEMON, "--name", "n2", "--join", "--peer-listen", joiner_peer]
    join_command += ["--listen", "127.0.0.1:0", "--data", str(tmp_path / "n2")]
    with (
        running([*DAEMON, *map(str, node)], tmp_path / "n1.log") as (_, address),
        running(join_command, tmp_path / "n2.log", "joining"),
        Statehouse(address) as client,
    ):
        assert client.get_state("scout", "step").value == COMMITS - 1
        assert len(list(client.history("scout", "step"))) == COMMITS
        assert all(step.ok for step in client.integrity.verify())
        members.add(client, joiner_peer)
        with client.begin_transaction() as tx:
            tx.write("scout", "step", "on two nodes")
        status = client.cluster.status()
        assert [member.name for member in status.members] == ["n1", "n2"]
        assert status.cluster_id not in inspection.stdout

        def read_error() -> str:
            with pytest.raises(HistoryReplacedError) as replaced:
                old_client.get_state("scout", "step", at=COMMITS)
            return str(replaced.value)

        assert f"cluster {status.cluster_id} now" in eventually(read_error)


def test_inspection_shows_which_node_has_the_latest_commit(lost_cluster):
    cluster, *_ = lost_cluster
    outputs = [recover("--from", cluster.node(number).data).stdout for number in (2, 3)]
    assert f"last commit:  {COMMITS}" in outputs[0]
    assert f"last commit:  {COMMITS}" not in outputs[1]


def test_recovery_rejects_a_cluster_that_still_has_quorum(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    cluster.kill(3)
    cluster.wait(lambda reports: sum(report.serving for report in reports) == 2)
    options = ["--new-cluster", "--data", tmp_path / "x"]
    # Retry, because a slow node is reported only as possibly alive.
    eventually(
        lambda: (
            "is not lost: n1, n2 respond"
            in recover("--from", cluster.node(3).data, *options).stderr
        )
    )
    assert not (tmp_path / "x").exists()


def test_removed_node_neither_starts_nor_becomes_a_new_cluster(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    cluster.stop()
    for node in cluster.nodes:
        directory = DataDirectory.open(node.data)
        directory.store(msgspec.structs.replace(directory.load(), removed=True))
        directory.close()
    pid = cluster.spawn(1)
    eventually(lambda: cluster.node(1).pid() is None, description=f"process {pid} to exit")
    assert "n1 was removed from cluster" in cluster.node(1).log.read_text()
    rejected = recover("--from", cluster.node(1).data, "--new-cluster", "--data", tmp_path / "x")
    assert "n1 is recorded as removed" in rejected.stderr
