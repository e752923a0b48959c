"""The fast path admits only authenticated clients, and bounds what each can make a node hold."""

import asyncio
import contextlib
import errno
import gc
import socket
import warnings

import grpc
import pytest
from statehouse.config import Credentials
from statehouse_proto import fast_path, frames
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.rpc.auth.identity import TOKENS
from statehouse_server.rpc.backpressure import request_budget, response_budget
from statehouse_server.rpc.fast_path import server as server_module
from statehouse_server.rpc.server import BindError, RpcServer

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.fast_path import FastCall
from tests.helpers.served_node import run, serving

GET = {"id": 1, "get": {"namespace": "ns", "agent_id": "a", "key": "k"}}


def request(*calls):
    return state_pb2.ExchangeRequest(calls=calls).SerializeToString()


def credentials_of(authority, owner, trusted=None):
    pair = authority.make(owner)
    pems = (trusted or authority).pair.certificate, pair.certificate, pair.key
    return Credentials(*(pem.decode() for pem in pems))


async def until(condition):
    while not condition():
        await asyncio.sleep(0.005)


async def is_served(call):
    await call.write(request(GET))
    return state_pb2.ExchangeResponse.FromString(await call.read()).replies[0].HasField("get")


async def read_until_closed(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        await reader.read()


def test_it_listens_only_on_the_given_host_and_reports_a_taken_port():
    async def scenario():
        server = RpcServer()
        server.bind("127.0.0.1", 0)
        with socket.create_server(("127.0.0.1", 0)) as taken:
            with pytest.raises(BindError, match="fast_path_port") as raised:
                server.bind_fast_path(*taken.getsockname())
            assert raised.value.errno == errno.EADDRINUSE
        port = server.bind_fast_path("127.0.0.1", 0)
        assert server.fast_path._listener.getsockname() == ("127.0.0.1", port)
        await server.fast_path.stop(0)

    run(scenario)


def test_both_sides_verify_certificates_and_new_ones_take_effect(tmp_path):
    first, second = (CertificateAuthority(tmp_path / name) for name in ("first", "second"))
    pems = [first.node("n1").pem()]

    async def scenario():
        async with serving(tmp_path, certificates=lambda: pems[-1]) as node:
            offer = node.server.fast_path.offer
            for credentials in (
                Credentials(first.pair.certificate.decode()),
                credentials_of(second, "user/admin", trusted=first),
                credentials_of(first, "user/admin", trusted=second),
            ):
                with pytest.raises(OSError):  # noqa: PT011  # a TLS alert or a reset
                    await FastCall(offer, credentials).open()
            assert node.node.counts.fast_path_connections == 0
            assert await is_served(FastCall(offer, credentials_of(first, "user/admin")))
            pems.append(second.node("n1").pem())
            assert await is_served(FastCall(offer, credentials_of(second, "user/admin")))
            with pytest.raises(OSError):  # noqa: PT011
                await FastCall(offer, credentials_of(first, "user/admin", second)).open()
            assert node.node.counts.fast_path_connections == 2

    run(scenario)


def test_connections_that_do_not_authenticate_are_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(server_module, "_OPENING_MAX", 2)
    monkeypatch.setattr(fast_path, "OPEN_TIMEOUT_S", 1000)

    async def scenario():
        async with serving(tmp_path) as node:
            server = node.server.fast_path
            address = "127.0.0.1", server.offer.port
            for data in (
                frames.encode(0, frames.MESSAGE, request(GET)),
                frames.encode(0, frames.CALL, bytes(limits.CALL_METADATA_BYTES_MAX + 1)),
                frames.encode(0, frames.CALL, bytes(1024 * 1024))[:-1],
            ):
                reader, writer = await asyncio.open_connection(*address)
                writer.write(data)
                await read_until_closed(reader, writer)
            established = FastCall(server.offer)
            await established.open()
            silent = [await asyncio.open_connection(*address) for _ in range(3)]
            await read_until_closed(*silent.pop(0))
            monkeypatch.setattr(fast_path, "OPEN_TIMEOUT_S", 0.01)
            await read_until_closed(*await asyncio.open_connection(*address))
            assert await is_served(established)
            for _, writer in silent:
                writer.close()

    run(scenario)


def test_it_leaves_scarce_file_descriptors_to_grpc(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            node.server._connections_max = 2
            with pytest.raises(ConnectionError):
                await FastCall(node.server.fast_path.offer).open()
            assert (await node.commit(("a", "k", "1"))).commit_ts == 1

    run(scenario)


def test_partial_message_is_not_buffered_indefinitely(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 1024 * 1024)
    monkeypatch.setattr(request_budget, "_INTERVAL_S", 0.0)

    async def scenario():
        async with serving(tmp_path) as node:
            for size_bytes in (3 * 1024 * 1024, 2 * limits.MESSAGE_BYTES_MAX):
                call = FastCall(node.server.fast_path.offer)
                with contextlib.suppress(ConnectionError):
                    await call.send_bytes(frames.encode(0, frames.MESSAGE, bytes(size_bytes))[:-1])
                with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                    await call.read()

    run(scenario)


def test_client_that_reads_nothing_is_not_read_and_is_disconnected_for_others(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(response_budget, "_STALLED_S", 0.0)

    async def scenario():
        async with serving(tmp_path) as node:
            server, budget = node.server.fast_path, node.server._response_budget
            await node.commit(("a", "k", bytes(500_000)))
            call = FastCall(server.offer)
            await call.write(request(*[GET] * 200))
            (connection,) = server.connections.values()
            await until(lambda: budget.unsent_bytes > limits.MESSAGE_BYTES_MAX)
            flood = frames.encode(0, frames.MESSAGE, request(GET)) * 100_000
            flooding = asyncio.ensure_future(call.send_bytes(flood))
            await until(lambda: not connection._transport.is_reading())
            assert connection.received_bytes < len(flood) // 4
            monkeypatch.setattr(limits, "UNSENT_BYTES_MAX", 1024)
            assert await is_served(FastCall(server.offer))
            await until(lambda: connection.name not in server.connections)
            await until(lambda: budget.unsent_bytes == 0)
            await asyncio.gather(flooding, return_exceptions=True)

    run(scenario)


@pytest.mark.parametrize("iterations", range(8))
def test_a_stop_closes_a_connection_that_is_just_being_accepted(iterations):
    async def stop_while_accepting():
        server = server_module.FastPathServer(
            "127.0.0.1", 0, 1, None, lambda: 1 << 20, clients=TOKENS
        )
        accepting = asyncio.create_task(server.serve(exchange=None, counts=None))
        await asyncio.sleep(0)
        with socket.create_connection(("127.0.0.1", server.offer.port)):
            for _ in range(iterations):
                await asyncio.sleep(0)
            accepting.cancel()
            await asyncio.wait([accepting])
            await server.stop(0)

    with warnings.catch_warnings(record=True) as unclosed:
        warnings.simplefilter("always", ResourceWarning)
        asyncio.run(stop_while_accepting())
        gc.collect()
    assert [str(warning.message) for warning in unclosed] == []
