"""A rolling upgrade under load to a release that supports one more feature level."""

import os
import sys
from pathlib import Path

import grpc
import pytest
from statehouse.testing import LocalCluster
from statehouse.testing.processes import Process
from statehouse_proto.services import STATE_SERVICE, methods

from statehouse import Statehouse
from tests.conftest import StartCluster
from tests.helpers import future_release, markdown, members
from tests.helpers.future_release import LEVEL, WRITE_TWICE
from tests.helpers.machines import section
from tests.helpers.waiting import TIMEOUT_S, eventually
from tests.helpers.workload import AGENT, Writers, check_history

start_process = Process.start


def start_future_release(command: list[str], log: Path) -> Process:
    """Start a node with the simulated future release."""
    options = command[command.index("-m") + 2 :]
    return start_process([command[0], "-m", future_release.__name__, *options], log)


@pytest.fixture
def upgrade(monkeypatch: pytest.MonkeyPatch):
    """Return a function that restarts a node with the future release."""

    def restart(cluster: LocalCluster, number: int) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(Process, "start", start_future_release)
            cluster.restart(number)

    return restart


def write_twice(cluster: LocalCluster, sequence: int) -> str:
    """Commit with the new action; return the error message, or "" on success."""
    method = methods(STATE_SERVICE)["Commit"]
    leader = cluster.leader()
    assert leader is not None
    operation = {"namespace": "new", "agent_id": "a", "key": "k", "value": {"raw": b"ab"}}
    request = method.request(
        op_id={"client_id": b"client-of-a-test", "sequence": sequence},
        operations=[{**operation, "action": WRITE_TWICE}],
    )
    with grpc.insecure_channel(cluster.node(leader).client_address) as channel:
        try:
            channel.unary_unary(method.path)(request.SerializeToString(), timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            return str(error.details())
    return ""


@pytest.mark.slow
def test_clients_keep_writing_during_a_rolling_upgrade(
    fresh_cluster: StartCluster, upgrade
) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        writers = Writers(client, 4)
        writers.start()
        upgrade(cluster, 1)
        members.transfer_leadership(client, "n1")
        cluster.restart(1)  # a downgrade works until the feature level is raised
        for number in (1, 2):
            upgrade(cluster, number)
        members.transfer_leadership(client, "n2")
        expected = f"the cluster has {LEVEL - 1}; nothing was written: run a newer release on n3"
        eventually(
            lambda: write_twice(cluster, 1).endswith(expected), description="an error naming n3"
        )
        last_old_level_ts = client.cluster.status().commit_ts
        upgrade(cluster, 3)
        eventually(lambda: client.cluster.status().level == LEVEL, description="the level raised")
        first_new_level_ts = client.put("upgrade", "raised", True)
        # The leader may have changed; retrying is safe with the same idempotency key.
        eventually(
            lambda: write_twice(cluster, 2) == "", description="the new action to be accepted"
        )
        assert client.with_options(namespace="new").get("a", "k") == b"abab"

        writers.stop()
        assert all(len(outcomes.acknowledged) > 20 for outcomes in writers.outcomes.values())
        check_history(client, writers.outcomes)
        events = list(client.replay(AGENT))
        rounded_commits = {e.commit_ts for e in events if e.committed_at.microsecond % 1000 == 0}
        later_commits = {e.commit_ts for e in events if e.commit_ts > first_new_level_ts}
        assert later_commits <= rounded_commits
        assert len(rounded_commits & set(range(last_old_level_ts))) < last_old_level_ts / 4

        def replicas_agree() -> bool:
            results = [
                list(client.integrity.verify(address=node.client_address))[-1]
                for node in cluster.nodes
            ]
            assert all(result.ok for result in results)
            return len({(result.through, result.chain_hash) for result in results}) == 1

        eventually(replicas_agree, description="the same history on all nodes")

        cluster.stop_node(1)
        cluster.spawn(1)
        node = cluster.node(1)
        assert node.wait_for_exit(TIMEOUT_S), "the old release must refuse to run at the new level"
        assert f"the cluster has feature level {LEVEL}, but" in node.last_log_lines()


FAKE_SYSTEMCTL = f"""#!{sys.executable}
import sys
from pathlib import Path
from statehouse.testing import LocalCluster, processes

if Path("upgraded").exists():
    processes.DAEMON = (sys.executable, "-m", "{future_release.__name__}")
cluster = LocalCluster("cluster-0")
(cluster.spawn if sys.argv[1] == "start" else cluster.stop_node)(1)
"""
FAKE_PIP = """#!/bin/sh
[ "$2" = --require-hashes ] || touch upgraded
"""


def test_upgrade_guide(fresh_cluster: StartCluster, tmp_path: Path) -> None:
    cluster = fresh_cluster(nodes=1)
    for name, script in (("systemctl", FAKE_SYSTEMCTL), ("pip", FAKE_PIP)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    environment = {
        **os.environ,
        "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).resolve().parents[3]),
        "STATEHOUSE_URL": cluster.endpoints,
    }
    replacements = {"/opt/statehouse/bin/pip": "pip"}
    markdown.run(
        section("Upgrades")[:2],
        directory=tmp_path,
        environment=environment,
        replacements=replacements,
    )
    with cluster.client() as client:
        eventually(lambda: client.cluster.status().level == LEVEL, description="the level raised")
