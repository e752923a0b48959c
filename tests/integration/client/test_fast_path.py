"""Clients move to the fast path by themselves, and use gRPC whenever it does not work."""

import asyncio
import contextlib
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from statehouse._client.transport import channel as channel_module
from statehouse._client.transport import framing
from statehouse._client.transport.fast_path import dialer
from statehouse._client.transport.fast_path.dialer import CALLS_BEFORE_DIAL, Dialer
from statehouse.testing import LocalCluster
from statehouse_proto import fast_path, frames

from statehouse import AsyncStatehouse, InvalidRequestError, Statehouse
from tests.helpers.relay import Relay
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually


class OnLoop:
    """Calls an AsyncStatehouse like a blocking client."""

    def __init__(self, url, **options):
        self._runner = asyncio.Runner()
        self._client = AsyncStatehouse(url, **options)
        self._session = self._client._session

    def __getattr__(self, name):
        async def call(*arguments):
            return await getattr(self._client, name)(*arguments)

        return lambda *arguments: self._runner.run(call(*arguments))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
        self._runner.close()


@pytest.fixture(params=[Statehouse, OnLoop], ids=["blocking", "asyncio"])
def connect(request):
    return request.param


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("fast-path") / "nodes", nodes=1) as cluster:
        yield cluster.node(1)


def dialer_of(client):
    (channel,) = client._session.nodes.transport._channels.values()
    return channel.fast_path


def use_until(client, condition):
    eventually(lambda: client.get("none", "none") or condition(dialer_of(client)))


def divert(monkeypatch, port_for):
    """Make clients dial the port that `port_for` returns for the offered one."""
    consider = Dialer.consider

    def consider_other_port(self, status, credentials):
        status.fast_path.port = port_for(status.fast_path.port)
        consider(self, status, credentials)

    monkeypatch.setattr(Dialer, "consider", consider_other_port)


@pytest.fixture
def relays(monkeypatch):
    """Leads the fast path through a relay, which is the only value once a client has connected."""
    relays = {}
    with contextlib.ExitStack() as stack:

        def relayed(port):
            if port not in relays:
                relays[port] = stack.enter_context(Relay(f"127.0.0.1:{port}"))
            return int(relays[port].address.rpartition(":")[2])

        divert(monkeypatch, relayed)
        yield relays.values()


def test_a_busy_client_moves_to_the_fast_path(node, connect, agent_id):
    with connect(node.client_address) as client:
        client.put(agent_id, "k", 0)
        assert dialer_of(client)._dialed_offer is None
        use_until(client, Dialer.usable)
        exchange = dialer_of(client).usable()
        first_id = next(exchange._ids)
        client.put(agent_id, "k", "v" * 100_000)
        assert client.get(agent_id, "k") == "v" * 100_000
        assert next(exchange._ids) > first_id + 1
    assert exchange.ended


def test_a_client_on_the_fast_path_gives_up_its_grpc_stream(node, connect, monkeypatch):
    monkeypatch.setattr(framing, "IDLE_S", 1000.0)
    with connect(node.client_address) as client:
        use_until(client, Dialer.usable)
        (channel,) = client._session.nodes.transport._channels.values()
        use_until(client, lambda _: channel._exchange.ended and channel._exchange._call.done())


def test_a_client_on_the_fast_path_keeps_its_grpc_connection_in_use(node, connect, monkeypatch):
    with connect(node.client_address) as client:
        use_until(client, Dialer.usable)
        checks = []
        monkeypatch.setattr(Dialer, "consider", lambda *_: checks.append(True))
        monkeypatch.setattr(channel_module, "KEEP_CONNECTED_S", 0.0)
        use_until(client, lambda _: checks)


def test_an_idle_connection_is_closed_and_opened_again(node, connect, monkeypatch):
    monkeypatch.setattr(framing, "IDLE_S", 0.3)
    with connect(node.client_address) as client:
        use_until(client, Dialer.usable)
        first = dialer_of(client)._exchange
        eventually(lambda: client.health() and first.ended)
        monkeypatch.setattr(framing, "IDLE_S", 50.0)
        use_until(client, Dialer.usable)
        assert dialer_of(client).usable() is not first


def test_no_call_waits_for_a_port_that_never_responds(node, connect, agent_id, monkeypatch):
    monkeypatch.setattr(fast_path, "OPEN_TIMEOUT_S", 1000)
    with socket.create_server(("127.0.0.1", 0)) as silent, connect(node.client_address) as client:
        divert(monkeypatch, lambda _: silent.getsockname()[1])
        for _ in range(2 * CALLS_BEFORE_DIAL):
            client.increment(agent_id, "count", 1)
        assert client.get(agent_id, "count") == 2 * CALLS_BEFORE_DIAL
        assert dialer_of(client)._is_dialing


def test_a_refused_port_is_tried_less_and_less_often(node, connect, monkeypatch):
    monkeypatch.setattr(dialer, "BACKOFF_MIN_S", 0.01)
    with socket.socket() as closed, connect(node.client_address) as client:
        closed.bind(("127.0.0.1", 0))
        divert(monkeypatch, lambda _: closed.getsockname()[1])
        use_until(client, lambda fast: fast._backoff_s >= 0.04)
        assert dialer_of(client).usable() is None


def test_nothing_is_sent_to_another_process(node, connect, monkeypatch):
    def impersonate():
        connection, _ = other.accept()
        with connection:
            connection.sendall(frames.encode(0, frames.HELLO, bytes(16)))
            return connection.recv(4096)

    with (
        ThreadPoolExecutor(1) as pool,
        socket.create_server(("127.0.0.1", 0)) as other,
        connect(node.client_address) as client,
    ):
        divert(monkeypatch, lambda _: other.getsockname()[1])
        other.settimeout(TIMEOUT_S)
        received = pool.submit(impersonate)
        use_until(client, lambda _: received.done())
        assert received.result() == b""
        assert dialer_of(client).usable() is None


def test_a_commit_that_is_retried_over_grpc_is_applied_once(node, connect, agent_id, relays):
    with connect(node.client_address) as client, Statehouse(node.client_address) as observer:
        use_until(client, Dialer.usable)
        exchange, (relay,) = dialer_of(client).usable(), relays
        with relay.cut():
            client.increment(agent_id, "count", 1)
            assert exchange.is_stalled
            client.increment(agent_id, "count", 1)
        # The first attempt now reaches the node, and its reply makes the client return.
        use_until(client, lambda fast: fast.usable() is exchange)
        assert observer.get(agent_id, "count") == 2


def test_a_commit_whose_reply_is_lost_is_applied_once(node, connect, agent_id):
    with connect(node.client_address) as client:
        use_until(client, Dialer.usable)
        exchange = dialer_of(client).usable()
        lost = []

        def lose(data):
            lost.append(data)
            raise ConnectionResetError

        exchange._call._connection.codec.decode = lose
        client.increment(agent_id, "count", 1)
        assert (len(lost), exchange.ended, client.get(agent_id, "count")) == (1, True, 1)


def test_a_proxy_is_not_bypassed(node):
    with Relay(node.client_address) as proxy, Statehouse(proxy.address) as client:
        client.get("none", "none")
        assert dialer_of(client)._offer is None


def test_a_client_can_switch_it_off(node, connect, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_FAST_PATH", "0")
    with connect(node.client_address) as client:
        client.get("none", "none")
        assert dialer_of(client)._offer is None
    monkeypatch.setenv("STATEHOUSE_FAST_PATH", "maybe")
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_FAST_PATH"):
        Statehouse(node.client_address)


def test_closing_a_client_ends_its_threads(node):
    before = set(threading.enumerate())
    with Statehouse(node.client_address) as client:
        use_until(client, Dialer.usable)
        connection = dialer_of(client).usable()._call._connection
    eventually(lambda: set(threading.enumerate()) <= before)
    assert connection.socket.fileno() == -1


@pytest.mark.slow
def test_a_client_with_a_token_follows_restarts_and_a_node_can_switch_it_off(tmp_path):
    with (
        SecureCluster(tmp_path, nodes=1) as cluster,
        OnLoop(
            cluster.nodes[0].client_address, credentials=tmp_path / "certs/admin.toml"
        ) as client,
    ):
        (node,) = cluster.nodes

        def restart(*flags):
            node.signal(signal.SIGTERM)
            assert node.wait_for_exit(TIMEOUT_S)
            cluster.start(node, "--peers", f"n1={node.peer_address}", *flags)

        use_until(client, Dialer.usable)
        restart()
        client.put("a", "k", 1)
        use_until(client, Dialer.usable)
        restart("--no-fast-path")
        assert client.get("a", "k") == 1
        assert dialer_of(client)._offer is None
