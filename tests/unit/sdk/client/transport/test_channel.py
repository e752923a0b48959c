"""Channels detect unresponsive nodes, and reload credentials without failing calls."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from threading import Thread

import grpc
import pytest
from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.blocking.client import Statehouse
from statehouse._client.transport.aio import AsyncTransport
from statehouse._client.transport.blocking import Transport
from statehouse._client.transport.channel import CONNECT_TIMEOUT_S, ChannelPool, NodeChannel
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse.config import Credentials, resolve
from statehouse.errors import DeadlineExceededError, UnavailableError

from tests.fakes.fake_cluster import CHUNK_ROWS_MAX, Break, FakeCluster, Stall
from tests.helpers.relay import Relay
from tests.helpers.waiting import TIMEOUT_S

NODE_SCRIPT = """
import sys
from tests.fakes.fake_cluster import CHUNK_ROWS_MAX, FakeCluster
print(FakeCluster(1).url, flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="this system cannot stop a process")
def test_watcher_detects_a_suspended_node(monkeypatch):
    node = subprocess.Popen(
        [sys.executable, "-c", NODE_SCRIPT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        with Statehouse(node.stdout.readline().strip(), timeout=60) as client:
            with client.begin_transaction() as tx:
                tx.write("a", "k", 1)
            events = client.replay("a", follow=True)
            assert next(events).commit_ts == 1
            os.kill(node.pid, signal.SIGSTOP)
            # From here on, the first failure is final.
            monkeypatch.setattr(client._session, "timeout_s", 0.1)
            stopped_s = time.monotonic()
            with pytest.raises(UnavailableError):
                next(events)
            assert time.monotonic() - stopped_s < 18
    finally:
        os.kill(node.pid, signal.SIGCONT)
        node.communicate(timeout=TIMEOUT_S)


@pytest.mark.parametrize("has_tls", [False, True])
def test_slow_handshake_is_not_treated_as_a_wrong_address(has_tls):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        transport = Transport(None)
        transport._grpc_credentials = grpc.ssl_channel_credentials() if has_tls else None
        with pytest.raises(FailedAttempt, match="is the node suspended") as caught:
            asyncio.run(transport.connect(f"127.0.0.1:{listener.getsockname()[1]}", 60))
        transport.close()
    # A client that has never reached a node gives up early.
    assert caught.value.reached
    assert isinstance(caught.value.error, DeadlineExceededError)


class SlowRelay(Relay):
    """Delays each handshake beyond the first connect timeout."""

    def _serve(self, client):
        time.sleep(CONNECT_TIMEOUT_S)
        super()._serve(client)


def test_connect_timeout_grows_until_the_handshake_completes(connect, fake):
    with SlowRelay(fake.nodes[0].address) as relay, connect(relay.address) as client:
        assert client.put("a", "k", 1) == 1


def test_check_before_a_stream_gets_more_time_after_a_timeout(fake, monkeypatch):
    timeouts_s = []
    status = ChannelPool._status

    def record_timeout(pool, channel, timeout_s):
        timeouts_s.append(timeout_s)
        return status(pool, channel, timeout_s)

    monkeypatch.setattr(ChannelPool, "_status", record_timeout)
    fake.nodes[0].script("Status", Stall())
    with Statehouse(fake.nodes[0].address) as client:
        assert list(client.replay("a")) == []
    assert timeouts_s[:2] == [CONNECT_TIMEOUT_S, 2 * CONNECT_TIMEOUT_S]


def test_busy_node_is_not_reported_as_unreachable(fake):
    """Two calls share the initial status check of a node that is slow to respond."""
    fake.nodes[1].script("Status", Stall())

    async def scenario():
        transport = AsyncTransport(None)
        await transport.connect(fake.nodes[0].address, 20)
        checks = [transport.reconnect(fake.nodes[1].address, 0.2, limit_s) for limit_s in (20, 0.1)]
        failures = await asyncio.gather(*checks, return_exceptions=True)
        await transport.close()
        return failures

    for failure in asyncio.run(scenario()):
        assert isinstance(failure.error, DeadlineExceededError)
        assert failure.certainty is Certainty.NOT_APPLIED


class Pool(ChannelPool):
    """A pool of unconnected fake channels."""

    client = "Statehouse"

    def __init__(self, credentials):
        super().__init__(credentials)
        self.ended = []

    def open(self, address, credentials):
        return NodeChannel(address, None)

    async def end(self, channel):
        self.ended.append(channel)


def test_calls_succeed_when_two_threads_reload_credentials_concurrently(tmp_path, monkeypatch):
    file = tmp_path / "ada.toml"
    file.write_text('url = "n1"\nca = ""\ntoken = "old"\n')
    pool = Pool(resolve(None, None, None, {}, file).credentials)
    old_channel = pool.channel("n1:1")
    file.write_text('url = "n1"\nca = ""\ntoken = "newer"\n')
    original_renewed = Credentials.renewed

    def read_while_another_thread_is_faster(credentials):
        renewed = original_renewed(credentials)
        monkeypatch.setattr(Credentials, "renewed", original_renewed)
        other_thread = Thread(target=asyncio.run, args=(pool._reload_credentials(),))
        other_thread.start()
        other_thread.join()
        return renewed

    monkeypatch.setattr(Credentials, "renewed", read_while_another_thread_is_faster)
    asyncio.run(pool._reload_credentials())
    assert pool.ended == []
    assert pool.channel("n1:1") is not old_channel
    assert dict(pool.channel("n1:1").metadata)["authorization"] == "Bearer newer"


def test_open_exchange_needs_no_check_after_a_pause(connect, monkeypatch):
    monkeypatch.setattr("statehouse._client.transport.channel.CONNECTED_S", 0.0)
    monkeypatch.setattr("statehouse._client.session.nodes.MEMBERS_AGE_S_MAX", 1000.0)
    fake = FakeCluster(1)
    with connect(fake.url) as client:
        client.put("a", "k", 0)
        status_calls = fake.nodes[0].count("Status")
        client.put("a", "k", 1)
        assert client.get("a", "k") == 1
        assert fake.nodes[0].count("Status") == status_calls
    fake.stop()


def test_burst_of_tasks_shares_one_check(monkeypatch):
    monkeypatch.setattr("statehouse._client.transport.channel.CONNECTED_S", 1000.0)
    monkeypatch.setattr("statehouse._client.session.nodes.MEMBERS_AGE_S_MAX", 1000.0)
    fake = FakeCluster(1)

    async def burst():
        async with AsyncStatehouse(fake.url) as client:
            return await asyncio.gather(*[client.list_keys("a") for _ in range(20)])

    assert asyncio.run(burst()) == [[]] * 20
    assert fake.nodes[0].count("Status") == 1
    fake.stop()


def test_burst_of_tasks_shares_a_failed_check():
    fake = FakeCluster(1)
    fake.nodes[0].script("Status", Break())

    async def burst():
        transport, address = AsyncTransport(None), fake.nodes[0].address
        checks = [transport.reconnect(address, 20, 20) for _ in range(20)]
        failures = await asyncio.gather(*checks, return_exceptions=True)
        await transport.close()
        return failures

    failures = asyncio.run(burst())
    assert all(failure.retry for failure in failures)
    assert len({id(failure.error) for failure in failures}) == 20
    assert fake.nodes[0].count("Status") == 1
    fake.stop()


def test_channel_is_replaced_after_a_dns_failure(monkeypatch):
    """gRPC would otherwise wait up to two minutes before it resolves the name again."""
    monkeypatch.setattr("statehouse._client.transport.channel.REDIAL_S", 0.0)
    address = "a..invalid:1"  # Malformed, so that no name server is asked.
    with Statehouse(address, timeout=1) as client:
        transport = client._session.nodes.transport
        first = transport.channel(address)
        first.may_be_balanced = False
        with pytest.raises(UnavailableError):
            client.cluster.status()
        assert transport.channel(address) is not first


def test_short_scans_use_the_exchange_and_long_ones_a_stream(connect):
    fake = FakeCluster(1)
    with connect(fake.url) as client:
        for number in range(CHUNK_ROWS_MAX + 1):
            client.put("a", f"k{number}", number)
        assert [result.value for result in client.scan_prefix("a", "k1")] == [1]
        assert fake.nodes[0].streams == []
        assert len(client.scan_prefix("a", "k")) == CHUNK_ROWS_MAX + 1
        assert fake.nodes[0].streams == ["Scan"]
    fake.stop()
