"""On real processes: a failover, a replay, a backup and restore, and a replaced member."""

import json
import math
import sys

import pytest
from statehouse._client.transport import channel
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers import forking, members
from tests.helpers.background import wait_for_background_work
from tests.helpers.daemon import DAEMON, running
from tests.helpers.waiting import eventually


@pytest.fixture(scope="module")
def nodes():
    """Three nodes. A test restarts those that it kills."""
    with LocalCluster() as cluster:
        yield cluster


def statehousectl(url, *arguments):
    command = [sys.executable, "-m", "statehouse.cli", "--url", url, *arguments]
    return forking.check_output(command, text=True)


def replayed(url, agent_id):
    lines = statehousectl(url, "replay", agent_id, "--json").splitlines()
    return [json.loads(line)["operations"][0]["value"] for line in lines]


@pytest.mark.parametrize(
    "idle_after_s",
    [pytest.param(0.0, id="idle", marks=pytest.mark.extended), pytest.param(math.inf, id="busy")],
)
def test_a_client_commits_once_after_its_leader_dies(nodes, agent_id, monkeypatch, idle_after_s):
    # The client checks an idle connection first, but sends at once on one that it has just used.
    monkeypatch.setattr(channel, "CONNECTED_S", idle_after_s)
    streams, start_stream = [], Exchange._start

    def record_stream(exchange, grpc_channel, metadata):
        streams.append(grpc_channel)
        return start_stream(exchange, grpc_channel, metadata)

    monkeypatch.setattr(Exchange, "_start", record_stream)
    with nodes.client(timeout=60) as client:
        client.put(agent_id, "step", "before")
        leader = eventually(nodes.leader, description="a leader")
        to_leader = client._session._channels.channel(
            nodes.node(leader).client_address
        ).grpc_channel
        streams.clear()
        nodes.kill(leader)
        try:
            client.put(agent_id, "step", "after")
        finally:
            nodes.restart(leader)
        # A client that keeps trying the dead node may still succeed in the end.
        assert streams.count(to_leader) <= 1
        assert [event.operations[0].value for event in client.replay(agent_id)] == [
            "before",
            "after",
        ]


def test_a_restored_backup_replays_the_history_and_takes_writes(nodes, agent_id, tmp_path):
    backup = tmp_path / "monday.backup"
    with nodes.client(timeout=60) as client:
        client.put(agent_id, "limit", 100)
        client.put(agent_id, "limit", 250)
        statehousectl(nodes.endpoints, "backup", backup)
        client.put(agent_id, "limit", 1000)
    assert replayed(nodes.endpoints, agent_id) == [100, 250, 1000]

    node = LocalCluster(tmp_path / "restored", nodes=1).node(1)
    options = ["--name", "n1", "--data", str(tmp_path / "data")]
    options += ["--listen", node.client_address, "--peer-listen", node.peer_address]
    forking.run([*DAEMON, "restore", backup, "--no-erasures", *options], check=True)
    with running([*DAEMON, *options], tmp_path / "log") as (_, url), Statehouse(url) as client:
        client.put(agent_id, "limit", 300)
        assert replayed(url, agent_id) == [100, 250, 300]


@pytest.mark.extended
def test_a_replaced_member_receives_the_history(fresh_cluster, agent_id):
    nodes = fresh_cluster()
    with nodes.client(timeout=60) as client:
        client.put(agent_id, "limit", 100)
        nodes.kill(3)
        members.remove(client, "n3")
        nodes.join(4)
        members.add(client, nodes.node(4).peer_address)
        voters = {member.name for member in client.cluster.status().members if member.voter}
        assert voters == {"n1", "n2", "n4"}
        address = nodes.node(4).client_address
        wait_for_background_work(client, addresses=[address])
