"""Startup failures, exit codes and the connection limit."""

import asyncio
import errno
import os
import socket

import pytest
from click.testing import CliRunner
from statehouse_cluster import addresses
from statehouse_cluster.startup import StartupError
from statehouse_server import daemon
from statehouse_server.rpc.server import BindError, RpcServer
from statehouse_server.storage.table_rows import StoreOpenError

from tests.helpers.waiting import TIMEOUT_S


def caused_by(error, number):
    error.__cause__ = OSError(number, os.strerror(number))
    return error


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (OSError(errno.ENOSPC, "full"), daemon.EXIT_TRY_LATER),
        (caused_by(StartupError("port"), errno.EADDRINUSE), daemon.EXIT_TRY_LATER),
        (caused_by(StartupError("address"), errno.EADDRNOTAVAIL), daemon.EXIT_TRY_LATER),
        (caused_by(StartupError("address"), errno.EACCES), daemon.EXIT_STARTUP_FAILED),
        (
            StoreOpenError(f"IO error: {os.strerror(errno.ENOSPC)}: 000012.log"),
            daemon.EXIT_TRY_LATER,
        ),
        (StoreOpenError("corrupt"), daemon.EXIT_STARTUP_FAILED),
    ],
)
def test_exit_code_shows_whether_a_retry_may_succeed(error, code):
    assert daemon.exit_code_of(error) == code


def test_port_that_stays_in_use_is_a_retryable_error(monkeypatch):
    monkeypatch.setattr(daemon, "_BIND_S", 0.2)
    monkeypatch.setattr(daemon, "_BIND_PAUSE_S", 0.05)

    async def bind(port):
        stop = asyncio.get_running_loop().create_future()
        await daemon._bind(RpcServer().bind, addresses.Address("127.0.0.1", port), stop)

    with (
        socket.create_server(("127.0.0.1", 0)) as occupied,
        pytest.raises(BindError, match="in use") as error,
    ):
        asyncio.run(bind(occupied.getsockname()[1]))
    assert daemon.exit_code_of(error.value) == daemon.EXIT_TRY_LATER


def test_unresolvable_host_is_a_retryable_error(monkeypatch):
    def fail_to_resolve(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    async def bind():
        monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
        RpcServer().bind("n1.corp", 50051)

    with pytest.raises(BindError, match=r"address of n1\.corp: Temporary") as error:
        asyncio.run(bind())
    assert daemon.exit_code_of(error.value) == daemon.EXIT_TRY_LATER


def test_waiting_for_a_port_can_be_interrupted():
    async def bind(port):
        stop = asyncio.get_running_loop().create_future()
        stop.set_result("SIGINT")
        return await daemon._bind(RpcServer().bind, addresses.Address("127.0.0.1", port), stop)

    with socket.create_server(("127.0.0.1", 0)) as occupied:
        assert asyncio.run(bind(occupied.getsockname()[1])) is None


@pytest.mark.parametrize("option", ["--config=node.toml", "--name=n2", "--print-config"])
def test_options_before_a_subcommand_are_rejected(option):
    result = CliRunner().invoke(daemon.main, [option, "recover", "--from", "."])
    assert (result.exit_code, "options must come after the command recover" in result.output) == (
        2,
        True,
    )


def test_clients_beyond_the_connection_limit_are_disconnected():
    async def scenario():
        server = RpcServer(connections_max=3)
        port = server.bind("127.0.0.1", 0)
        await server._server.start()
        streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(6)]
        async with asyncio.timeout(TIMEOUT_S):
            # The server either sends its HTTP/2 settings or closes the connection.
            first_bytes = [await reader.read(1) for reader, _ in streams]
        for _, writer in streams:
            writer.close()
        await server._server.stop(0)
        assert first_bytes.count(b"") == 3

    asyncio.run(scenario())


def test_metrics_port_in_use_is_a_retryable_error():
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        address = f"127.0.0.1:{occupied.getsockname()[1]}"
        with pytest.raises(BindError, match=r"http_listen: .*in use") as error:
            asyncio.run(daemon._bind_http(address))
    assert daemon.exit_code_of(error.value) == daemon.EXIT_TRY_LATER
