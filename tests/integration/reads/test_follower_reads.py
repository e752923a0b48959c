"""Followers serve reads and watches, but nothing that the leader would reject."""

import asyncio
import contextlib
import signal
from datetime import UTC, datetime

import grpc
import pytest
from statehouse._client.session import endpoints
from statehouse.errors import NotAuthenticatedError
from statehouse.gateway.database import Database
from statehouse_proto.services import STATE_SERVICE
from statehouse_proto.v2 import common_pb2

from statehouse import AsyncStatehouse, ConflictError, Get, Statehouse
from tests.helpers import members
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.read_attempts import record_read_attempts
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
        client._session.nodes.endpoints._read_count = 0
        with contextlib.closing(client.watch(agent_id, after=start - 1, stale=stale)) as watch:
            commits = [start, admin.put(agent_id, "k", 1)]
            received = [next(watch).commit_ts for _ in commits]
            assert client._session.nodes.endpoints.leader == "", "the follower did not serve it"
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
        with paused(nodes.follower):
            assert [read() for _ in range(5)] == [commit_ts] * 5


# -- The setting `follower_reads`


@pytest.fixture
def attempts(monkeypatch):
    return record_read_attempts(monkeypatch)


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def reader(request, nodes, admin, agent_id):
    """A client with the setting and a user of its own, which is given only one follower."""
    nodes.create_user(agent_id, roles=["admin"])
    with nodes.client_of(
        nodes.nodes[0], nodes.follower, user=agent_id, connect=request.param, follower_reads=True
    ) as client:
        client.put(agent_id, "k", "first")
        yield client


def test_every_method_sees_each_write_on_the_follower(nodes, admin, reader, agent_id, attempts):
    reads = [
        lambda: reader.get(agent_id, "k"),
        lambda: reader.get_many(agent_id, ["k"])["k"].value,
        lambda: reader.scan_prefix(agent_id, "k")[0].value,
        lambda: reader.read(Get(agent_id, "k"))[0].value,
    ]
    for number, read in enumerate(reads * 4):
        writer = admin if number < 8 else reader
        writer.put(agent_id, "k", number)
        assert read() == number
    admin.put(agent_id, "new", 1)
    assert reader.list_keys(agent_id) == ["k", "new"]
    assert attempts.served.count(nodes.follower.client_address) >= 17


def test_transaction_that_read_from_a_follower_conflicts(nodes, admin, reader, agent_id, attempts):
    tx = reader.begin_transaction()
    assert tx.get_state(agent_id, "k").value == "first"
    admin.put(agent_id, "other", 1)
    assert not tx.get_state(agent_id, "other").exists
    assert attempts.served.count(nodes.follower.client_address) == 2
    tx.write(agent_id, "k", "second")
    with pytest.raises(ConflictError):
        tx.commit()


def test_erased_value_is_not_read_from_an_isolated_follower(
    nodes, admin, reader, agent_id, attempts
):
    assert reader.get(agent_id, "k") == "first"
    with nodes.relay.cut():
        admin.erase(agent_id, key="k", timeout=0)
        attempts.sent.clear()
        assert [reader.get_state(agent_id, "k").value for _ in range(5)] == [None] * 5
    assert attempts.sent.count(nodes.follower.client_address) == 1


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_removed_user_is_rejected(nodes, admin, reader, agent_id, attempts, is_cut_off):
    assert reader.get(agent_id, "k") == "first"
    with nodes.relay.cut() if is_cut_off else contextlib.nullcontext():
        admin.auth.remove_user(agent_id)
        with pytest.raises(NotAuthenticatedError):
            reader.get(agent_id, "k")
    assert attempts.sent.count(nodes.follower.client_address) == 2


def test_token_that_an_isolated_follower_lacks_is_accepted(nodes, admin, agent_id, attempts):
    with nodes.relay.cut():
        admin.auth.set_user(agent_id, ["admin"])
        credentials = admin.auth.export_credentials(admin.auth.create_token(agent_id))
        (nodes.directory / f"certs/{agent_id}.toml").write_text(credentials)
        with nodes.client_of(
            nodes.nodes[0], nodes.follower, user=agent_id, follower_reads=True
        ) as client:
            client.put(agent_id, "k", 1)
            assert client.get(agent_id, "k") == 1
    assert nodes.follower.client_address in attempts.sent


@contextlib.contextmanager
def paused(node):
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


def test_paused_follower_delays_one_read(nodes, reader, agent_id, attempts):
    assert reader.get(agent_id, "k") == "first"
    attempts.sent.clear()
    with paused(nodes.follower):
        for _ in range(10):
            assert reader.scan_prefix(agent_id, "k")[0].value == "first"
            assert reader.get(agent_id, "k") == "first"
    assert attempts.sent.count(nodes.follower.client_address) == 1


def test_paused_follower_fails_no_long_scan(nodes, reader, agent_id):
    for number in range(4):
        reader.put(agent_id, f"long-{number}", "x" * 500_000)
    assert len(reader.scan_prefix(agent_id, "long")) == 4
    assert reader._session._long_read_hashes, "the scan needs no stream"
    with paused(nodes.follower):
        assert len(reader.scan_prefix(agent_id, "long")) == 4


def test_paused_follower_fails_none_of_a_burst_of_reads(nodes, admin, agent_id):
    async def read_all():
        async with nodes.client_of(
            nodes.nodes[0], nodes.follower, connect=AsyncStatehouse, timeout=4, follower_reads=True
        ) as client:
            await client.put(agent_id, "k", 1)
            with paused(nodes.follower):
                return await asyncio.gather(*(client.get(agent_id, "k") for _ in range(150)))

    assert asyncio.run(read_all()) == [1] * 150


def test_gateway_and_console_take_the_setting_from_the_environment(
    nodes, admin, agent_id, attempts, monkeypatch
):
    monkeypatch.setenv("STATEHOUSE_FOLLOWER_READS", "1")
    url = f"{nodes.nodes[0].client_address},{nodes.follower.client_address}"
    database = Database(url, str(nodes.directory / "certs/admin.toml"), 30, {})

    async def write_and_read(client):
        async with client:
            await client.put(agent_id, "k", 1)
            return await client.get(agent_id, "k")

    token = nodes.credentials()["token"]
    for client in (database._connect(token), database.console_client("default")):
        assert asyncio.run(write_and_read(client)) == 1
        assert attempts.served[-1] == nodes.follower.client_address


def test_setting_is_harmless_without_followers(tmp_path, statehouse_server, agent_id):
    for url in (tmp_path, statehouse_server.url):
        with Statehouse(url, follower_reads=True) as client:
            client.put(agent_id, "k", 1)
            assert client.get(agent_id, "k") == 1
