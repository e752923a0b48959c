"""Clients leave a node whose disk hangs (G13), unless it is the only one."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from statehouse._client.session.endpoints import Endpoints
from statehouse._client.session.streams import STREAM_S_MAX

from statehouse import Statehouse, StatehouseError
from tests.helpers import members, slow_disks
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.slow_disks import set_disk
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow


def follow(events):
    """Return a list to which a thread adds each event's commit_ts, until the client closes."""
    received = []

    def receive():
        with suppress(StatehouseError):
            for event in events:
                received.append(event.commit_ts)

    threading.Thread(target=receive, daemon=True).start()
    return received


@pytest.mark.serial
@pytest.mark.parametrize("fault", ["hang", "hang-write", "hang-write-with-gil"])
@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["leader", "follower"])
def test_clients_leave_a_node_whose_disk_hangs(tmp_path, monkeypatch, leader, fault):
    slow_disks.install(monkeypatch)
    # Every watch starts on n1, the node that will hang, instead of on a random one.
    next_reader = Endpoints.next_reader
    monkeypatch.setattr(
        Endpoints, "next_reader", lambda self, now_s, _: next_reader(self, now_s, lambda: 0.0)
    )
    with SecureCluster(tmp_path) as cluster, ExitStack() as stack:

        def connect():
            client = stack.enter_context(cluster.client())
            client.list_agents()
            return client

        writer = connect()
        members.transfer_leadership(writer, leader)
        writer.auth.set_user("late", ["admin"])
        commits = [writer.put("inbox", "message", 1)]
        streams = [
            follow(connect().watch("inbox", after=0)),
            follow(connect().watch("inbox", after=0, stale=True)),
            follow(connect().subscribe("worker", "inbox", start=0)),
        ]
        lister, replayer = connect(), connect()
        eventually(lambda: all(streams))

        set_disk(cluster.nodes[0], fault)
        started_s = time.monotonic()
        commits += [writer.put("inbox", "message", number) for number in (2, 3)]
        credentials = writer.auth.export_credentials(writer.auth.create_token("late"))
        (tmp_path / "certs/late.toml").write_text(credentials)
        with ThreadPoolExecutor() as pool, cluster.client("late") as newcomer:
            listings = [pool.submit(client.list_agents) for client in (lister, newcomer)]
            assert [event.commit_ts for event in replayer.replay("inbox")] == commits
            assert [len(listing.result()) for listing in listings] == [1, 1]
        eventually(lambda: streams == [commits] * 3)
        elapsed_s = time.monotonic() - started_s
        print(f"all clients had moved after {elapsed_s:.1f} s")
        assert elapsed_s < STREAM_S_MAX, "a client has waited for its last resort"

        set_disk(cluster.nodes[0], "healthy")
        commits.append(writer.put("inbox", "message", 4))
        eventually(lambda: streams == [commits] * 3)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_leader_that_cannot_be_replaced_keeps_its_clients(fresh_cluster, monkeypatch, nodes):
    slow_disks.install(monkeypatch)
    cluster = fresh_cluster(nodes=nodes)
    node = cluster.node(1)
    with Statehouse(cluster.endpoints) as client, ThreadPoolExecutor() as pool:
        members.transfer_leadership(client, "n1")
        first = client.put("inbox", "message", 1)
        set_disk(node, "hang")
        commit = pool.submit(client.put, "inbox", "message", 2)
        eventually(lambda: "The Raft thread is blocked" in node.log.read_text())
        assert len(client.list_agents()) == 1
        assert not commit.done()
        set_disk(node, "healthy")
        assert commit.result() == first + 1
