"""Followers serve historical reads and watches, but nothing that the leader would reject."""

import contextlib
import signal
from datetime import UTC, datetime

import grpc
import pytest
from statehouse._session import endpoints
from statehouse_proto.services import STATE_SERVICE
from statehouse_proto.v2 import common_pb2

from statehouse import Statehouse
from tests.helpers import members
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.relay import Relay
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

LOCAL = ("statehouse-route", "local")


class RelayedCluster(SecureCluster):
    """A cluster whose last node is a follower that the others reach through a relay."""

    def __init__(self, directory):
        super().__init__(directory)
        self.follower = self.nodes[-1]
        self.relay = Relay(self.follower.peer_address)

    def start(self, node):
        addresses = {peer.name: peer.peer_address for peer in self.nodes}
        addresses[self.follower.name] = self.relay.address
        peers = ",".join(f"{name}={address}" for name, address in addresses.items())
        super().start(node, "--peers", peers, "--peer-advertise", addresses[node.name])

    def client_of(self, *nodes, user="admin", connect=Statehouse, **options):
        credentials = self.directory / f"certs/{user}.toml"
        return connect([node.client_address for node in nodes], credentials=credentials, **options)

    def call_follower(self, name, *, user="admin", **fields):
        """Make one call that the follower cannot forward. Returns the response or the error."""
        token = ("authorization", f"Bearer {self.credentials(user)['token']}")
        fields = {"namespace": "default", "allow_follower": True, **fields}
        return self.call(self.follower, STATE_SERVICE, name, LOCAL, token, user=user, **fields)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    cluster = RelayedCluster(tmp_path_factory.mktemp("followers"))
    with cluster.relay, cluster:
        yield cluster


@pytest.fixture
def admin(nodes):
    with nodes.client_of(*nodes.nodes[:2]) as client:
        members.transfer_leadership(client, "n1")
        eventually(lambda: not is_error(nodes.call_follower("Get", agent_id="a", key="k")))
        yield client


def is_error(response):
    return isinstance(response, grpc.RpcError)


def test_follower_sees_every_acknowledged_write(nodes, admin, agent_id):
    for number in range(10):
        commit_ts = admin.put(agent_id, "k", number)
        assert nodes.call_follower("Get", agent_id=agent_id, key="k").record.commit_ts == commit_ts
    assert is_error(nodes.call_follower("Get", agent_id=agent_id, key="k", allow_follower=False))


def test_follower_verifies_every_acknowledged_write_and_also_without_a_leader(
    nodes, admin, agent_id
):
    def verified_through(after):
        *_, last = admin.integrity.verify(address=nodes.follower.client_address, after=after)
        assert last.ok
        return last.through

    for number in range(10):
        commit_ts = admin.put(agent_id, "k", number)
        assert verified_through(commit_ts) >= commit_ts
    with nodes.relay.cut():
        assert verified_through(0) >= commit_ts


def test_only_the_leader_serves_a_time_after_the_last_commit(nodes, admin, agent_id):
    admin.put(agent_id, "k", 1)
    now = datetime.now(UTC)
    read = {"agent_id": agent_id, "key": "k", "at": {"time_us": int(now.timestamp() * 1e6)}}
    assert nodes.call_follower("Get", **read).code() is grpc.StatusCode.FAILED_PRECONDITION
    with nodes.client_of(nodes.follower) as client:
        assert client.get_state(agent_id, "k", at=now).value == 1
    admin.put(agent_id, "k", 2)
    assert nodes.call_follower("Get", **read).record.version == 1


def test_isolated_follower_serves_neither_erased_values_nor_removed_users(nodes, admin, agent_id):
    nodes.create_user("former", roles=["admin"])
    commit_ts = admin.put(agent_id, "k", "secret")
    read = {"agent_id": agent_id, "key": "k", "at": {"commit_ts": commit_ts}}
    with nodes.client_of(nodes.follower, *nodes.nodes[:2]) as client:
        assert b"secret" in nodes.call_follower("Get", user="former", **read).SerializeToString()
        with nodes.relay.cut():
            admin.auth.remove_user("former")
            admin.erase(agent_id, key="k", timeout=0)
            assert is_error(nodes.call_follower("Get", **read))
            assert is_error(nodes.call_follower("Get", user="former", **read))
            assert is_error(nodes.call_follower("Replay", agent_id=agent_id))
            for _ in range(3 * endpoints.READS_PER_NODE):
                assert client.get_state(agent_id, "k", at=commit_ts).value is None
            # The follower does still have the value.
            stale = nodes.call_follower("Get", **read, consistency=common_pb2.CONSISTENCY_STALE)
            assert b"secret" in stale.SerializeToString()
    eventually(lambda: not is_error(nodes.call_follower("Get", **read)))
    assert nodes.call_follower("Get", **read).record.erased


@pytest.mark.parametrize("stale", [False, True])
def test_watch_leaves_an_isolated_follower(nodes, admin, agent_id, stale):
    start = admin.put(agent_id, "k", 0)
    with nodes.client_of(nodes.follower, *nodes.nodes[:2]) as client:
        client._session._endpoints._read_count = 0
        with contextlib.closing(client.watch(agent_id, after=start - 1, stale=stale)) as watch:
            commits = [start, admin.put(agent_id, "k", 1)]
            received = [next(watch).commit_ts for _ in commits]
            assert client._session._endpoints.leader == "", "the follower did not serve it"
            with nodes.relay.cut():
                commits += [admin.put(agent_id, "k", number) for number in range(3)]
                received += [next(watch).commit_ts for _ in range(3)]
            commits.append(admin.put(agent_id, "k", 4))
            received.append(next(watch).commit_ts)
    assert received == commits


@pytest.mark.parametrize("connect", [Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
@pytest.mark.parametrize("kind", ["get", "replay"])
def test_paused_follower_fails_no_read(nodes, admin, agent_id, connect, kind):
    commit_ts = admin.put(agent_id, "k", 1)
    with nodes.client_of(nodes.follower, connect=connect, timeout=4) as client:
        read = {
            "get": lambda: client.get_state(agent_id, "k", at=commit_ts).commit_ts,
            "replay": lambda: max(event.commit_ts for event in client.replay(agent_id)),
        }[kind]
        client.put(agent_id + "-other", "k", 1)
        assert read() == commit_ts
        nodes.follower.signal(signal.SIGSTOP)
        try:
            assert [read() for _ in range(5)] == [commit_ts] * 5
        finally:
            nodes.follower.signal(signal.SIGCONT)
