"""A node's log names the operation that held it up, with its agent and its user."""

import pytest
from statehouse.testing import processes

from tests.helpers import forking
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

DAEMON_WITH_SLOW_OPERATIONS = """
import time
from statehouse_server.core.apply.engine import Engine
from statehouse_server.daemon import main
from statehouse_server.rpc.services import point_reads

delays_s = [8]  # Only the first attempt is slow: the client repeats it meanwhile.

def slow_submit(self, encoded, *rest, submit=Engine._submit):
    if b"slow-commit" in encoded and delays_s:
        time.sleep(delays_s.pop())
    return submit(self, encoded, *rest)

def slow_get(reply, view, request, *rest, get=point_reads.fill_get):
    if request.agent_id == "slow-read":
        time.sleep(1.5)
    return get(reply, view, request, *rest)

Engine._submit, point_reads.fill_get = slow_submit, slow_get
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    python, *_, reserve_flag, reserve_mib = processes.DAEMON
    script = forking.script("statehouse_server", DAEMON_WITH_SLOW_OPERATIONS)
    daemon = python, "-P", "-c", script, reserve_flag, reserve_mib
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes, "DAEMON", daemon)
        with SecureCluster(tmp_path_factory.mktemp("slow"), nodes=1) as cluster:
            patch.undo()
            yield cluster


def wait_for_line(cluster, *parts):
    def is_logged():
        lines = cluster.nodes[0].log.read_text().splitlines()
        return any(all(part in line for part in parts) for line in lines)

    eventually(is_logged, description=f"a line with {parts}")


def test_a_slow_commit_is_named_during_and_after_its_entry(cluster):
    with cluster.client(timeout=60) as client:
        client.put("slow-commit", "key", 1)
    names = "operation=commit", "agent=slow-commit", "user=admin"
    wait_for_line(cluster, "blocked, applying a log entry", *names)
    wait_for_line(cluster, "Applying the log took too long", *names)
    assert "blocked; check the disk" not in cluster.nodes[0].log.read_text()


def test_a_slow_read_is_named(cluster):
    with cluster.client(timeout=60) as client:
        assert client.get("slow-read", "key") is None
    names = "operation=Get", "agent=slow-read", "user=admin"
    wait_for_line(cluster, "The event loop was blocked", *names)
