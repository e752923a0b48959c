"""The gRPC server under overload."""

import asyncio
import errno
import sys
from collections import Counter
from contextlib import AsyncExitStack

import grpc
import pytest
from statehouse.errors import OverloadedError
from statehouse_server import process
from statehouse_server.core import limits
from statehouse_server.rpc import server

from statehouse import AsyncStatehouse, Statehouse, StatehouseError, UnavailableError
from tests.helpers.served_node import run, serving
from tests.helpers.waiting import eventually


@pytest.mark.slow
def test_burst_of_pending_calls_is_served(tmp_path, monkeypatch):
    # Only the queue length is under test, so raise the queue's time limit for slow machines.
    queue_time_limit = ("grpc.server_max_unrequested_time_in_server", 150)
    monkeypatch.setattr(server, "_OPTIONS", (*server._OPTIONS, queue_time_limit))

    async def scenario():
        async with serving(tmp_path) as node:
            # By default, gRPC starts cancelling calls once more than 1,000 are pending.
            calls = [node.call("cluster", "Status", timeout=150) for _ in range(2000)]
            responses = await asyncio.gather(*calls, return_exceptions=True)
            assert [response for response in responses if isinstance(response, Exception)] == []

    run(scenario)


def test_call_dropped_from_a_full_pending_queue_is_reported_as_overload(tmp_path, monkeypatch):
    options = [(name, 1 if "max_pending" in name else value) for name, value in server._OPTIONS]
    monkeypatch.setattr(server, "_OPTIONS", options)

    def is_overloaded(address):
        with Statehouse(address, timeout=0.3) as client, pytest.raises(UnavailableError) as raised:
            client.get("a", "k")
        return isinstance(raised.value, OverloadedError)

    async def scenario():
        async with serving(tmp_path) as node:
            # Nothing here awaits, so the node accepts no calls.
            with grpc.insecure_channel(node.address) as channel:
                check = channel.unary_unary("/grpc.health.v1.Health/Check")
                calls = [check.future(b"") for _ in range(4)]
                eventually(lambda: any(call.done() for call in calls))
                eventually(lambda: is_overloaded(node.address))

    run(scenario)


@pytest.mark.parametrize(
    "path", ["/statehouse.v2.StateService/Get", "/grpc.health.v1.Health/Check"]
)
def test_clients_with_many_open_calls_do_not_lock_out_others(tmp_path, monkeypatch, path):
    monkeypatch.setattr(limits, "CALLS_MAX", 20)

    async def scenario():
        async with serving(tmp_path) as node, AsyncExitStack() as channels:
            idle_calls = []
            for count in (15, 4, 4):
                channel_options = [("grpc.use_local_subchannel_pool", 1)]
                channel = grpc.aio.insecure_channel(node.address, options=channel_options)
                await channels.enter_async_context(channel)
                idle_calls.append([channel.stream_stream(path)() for _ in range(count)])
            while not any(call.done() for calls in idle_calls for call in calls):
                await node.call("cluster", "Status")
            await node.call("cluster", "Status")
            assert await idle_calls[0][0].code() is grpc.StatusCode.UNAVAILABLE
            assert not any(call.done() for calls in idle_calls[1:] for call in calls)

    run(scenario)


def test_call_without_a_request_is_rejected(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            call = node.channel.stream_stream("/statehouse.v2.StateService/Get")()
            await call.done_writing()
            assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario)


def test_freed_memory_is_returned_to_the_os(tmp_path):
    async def scenario():
        async with serving(tmp_path):
            blocks = [bytes(100_000) for _ in range(1000)]
            peak_bytes = process.memory_bytes()
            # Keep the last block: by itself, malloc only releases memory at the top of the heap.
            del blocks[:-1]
            while process.memory_bytes() > peak_bytes - 60_000_000:
                await asyncio.sleep(0.05)

    run(scenario)


def test_memory_job_survives_running_out_of_file_descriptors(tmp_path, monkeypatch):
    call_counts = Counter()

    def fail_with_emfile():
        call_counts[sys._getframe(1).f_code.co_filename] += 1
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario():
        async with serving(tmp_path):
            await asyncio.sleep(0)
            monkeypatch.setattr(process, "memory_bytes", fail_with_emfile)
            while len(call_counts) < 2 or min(call_counts.values()) < 2:
                await asyncio.sleep(0.05)

    run(scenario)


def test_a_node_at_its_connection_limit_says_so_until_clients_leave(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("statehouse_server.rpc.server._CONNECTION_CHECK_INTERVAL_S", 0.02)

    async def until_status_says(node, expected):
        while (await node.call("cluster", "Status")).near_connection_limit is not expected:
            await asyncio.sleep(0.02)

    async def scenario():
        async with serving(tmp_path, connections_max=4) as node:
            await until_status_says(node, False)
            options = [("grpc.use_local_subchannel_pool", 1)]
            channels = [grpc.aio.insecure_channel(node.address, options) for _ in range(3)]
            for channel in channels:
                await channel.channel_ready()
            await until_status_says(node, True)
            async with AsyncStatehouse(node.address, timeout=1) as refused:
                with pytest.raises(StatehouseError, match="connection limit"):
                    await refused.cluster.status()
            for channel in channels:
                await channel.close()
            await until_status_says(node, False)

    run(scenario)
    lines = [record.fields for record in caplog.records if "connection limit" in record.message]
    expected = {"connections": 4, "limit": 4, "top_host": "127.0.0.1", "top_host_connections": 4}
    assert expected in lines
