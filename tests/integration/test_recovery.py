"""A cluster that lost its majority for good lives on from one disk, which is only read."""

from __future__ import annotations

import hashlib
import subprocess
from functools import partial

import msgspec
import pytest
from statehouse.testing import LocalCluster
from statehouse_cluster.disk.identity import DataDirectory

from statehouse import HistoryReplacedError, Statehouse
from tests.helpers import members
from tests.helpers.daemon import DAEMON, running
from tests.helpers.waiting import eventually

COMMITS = 40


def content(folder):
    """Every file below a folder, with what it holds and when it was changed."""
    return {
        path.relative_to(folder): (
            path.stat().st_mtime_ns,
            hashlib.sha256(path.read_bytes()).digest(),
        )
        for path in folder.rglob("*")
        if path.is_file()
    }


def recover(*arguments):
    command = [*DAEMON, "recover", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """Three nodes, killed under their data; n3 lags behind. And a client that knew them."""
    cluster = LocalCluster(tmp_path_factory.mktemp("lost"))
    cluster.start()
    with cluster.client() as client:
        for number in range(COMMITS):
            if number == COMMITS // 2:
                cluster.kill(3)
            with client.begin_transaction(reason=f"step {number}") as tx:
                tx.write("scout", "step", number)
    refused = recover("--from", cluster.node(1).data)
    places = f"{cluster.endpoints},{cluster.node(5).client_address}"
    with Statehouse(places, timeout=2) as witness:
        assert eventually(partial(witness.get_state, "scout", "step")).commit_ts == COMMITS
        for number in (1, 2):
            cluster.kill(number)
        yield cluster, refused, witness
    cluster.wipe()


def test_a_running_node_is_left_alone(lost):
    _, refused, _ = lost
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "is in use by process" in refused.stderr


def test_one_survivor_becomes_a_cluster_that_grows(lost, tmp_path):
    cluster, _, witness = lost
    source, new = cluster.node(1).data, tmp_path / "new"
    before = content(source)
    looked = recover("--from", source)
    assert looked.returncode == 0, looked.stderr
    assert "which had the members n1, n2, n3" in looked.stdout
    assert f"last commit:  {COMMITS} of " in looked.stdout
    peer, other = cluster.node(5).peer_address, cluster.node(6).peer_address
    node = ["--data", new, "--name", "n1", "--peer-listen", peer]
    refused = recover("--from", source, "--new-cluster", *node, "--listen", "127.0.0.1:0")
    assert "clients cannot be sent to 127.0.0.1:0" in refused.stderr
    assert not new.exists()
    node += ["--listen", cluster.node(5).client_address]
    made = recover("--from", source, "--new-cluster", *node)
    assert made.returncode == 0, made.stderr
    assert f"up to commit {COMMITS} of " in made.stdout
    assert content(source) == before

    again = recover("--from", source, "--new-cluster", *node)
    assert (again.returncode, "is not empty" in again.stderr) == (1, True)

    joins = [*DAEMON, "--name", "n2", "--join", "--peer-listen", other]
    joins += ["--listen", "127.0.0.1:0", "--data", str(tmp_path / "n2")]
    with (
        running([*DAEMON, *map(str, node)], tmp_path / "n1.log") as (_, address),
        running(joins, tmp_path / "n2.log", "joining"),
        Statehouse(address) as client,
    ):
        assert client.get_state("scout", "step").value == COMMITS - 1
        assert len(list(client.history("scout", "step"))) == COMMITS
        assert all(step.ok for step in client.verify())
        members.add(client, other)
        with client.begin_transaction() as tx:
            tx.write("scout", "step", "on two nodes")
        status = client.cluster_status()
        assert [member.name for member in status.members] == ["n1", "n2"]
        assert status.cluster_id not in looked.stdout

        def told() -> str:
            with pytest.raises(HistoryReplacedError) as replaced:
                witness.get_state("scout", "step", at=COMMITS)
            return str(replaced.value)

        assert f"cluster {status.cluster_id} now" in eventually(told)


def test_the_log_tells_which_disk_is_ahead(lost):
    cluster, *_ = lost
    ends = [recover("--from", cluster.node(number).data).stdout for number in (2, 3)]
    assert f"last commit:  {COMMITS}" in ends[0]
    assert f"last commit:  {COMMITS}" not in ends[1]


def test_a_cluster_that_lives_is_not_lost(lost, tmp_path):
    cluster, *_ = lost
    cluster.spawn(1)
    cluster.spawn(2)
    cluster.wait(lambda reports: sum(report.serving for report in reports) == 2)
    into = ["--new-cluster", "--data", tmp_path / "x"]
    # Of a node that takes its time it says that it may be alive.
    eventually(
        lambda: (
            "is not lost: n1, n2 answer" in recover("--from", cluster.node(3).data, *into).stderr
        )
    )
    assert not (tmp_path / "x").exists()


def test_removed_node_neither_starts_nor_becomes_a_new_cluster(lost, tmp_path):
    cluster, *_ = lost
    cluster.start()
    cluster.stop()
    for node in cluster.nodes:
        directory = DataDirectory.open(node.data)
        directory.store(msgspec.structs.replace(directory.load(), removed=True))
        directory.close()
    started = cluster.spawn(1)
    eventually(lambda: cluster.node(1).pid() is None, what=f"the end of {started}")
    assert "n1 was removed from cluster" in cluster.node(1).log.read_text()
    refused = recover("--from", cluster.node(1).data, "--new-cluster", "--data", tmp_path / "x")
    assert "n1 is recorded as removed" in refused.stderr
