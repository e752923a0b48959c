"""The server takes what comes to it, however much comes at once."""

from __future__ import annotations

import asyncio
import errno
import sys
from collections import Counter
from contextlib import AsyncExitStack

import grpc
import pytest
from statehouse_server import process
from statehouse_server.core import limits

from tests.helpers.served_node import run, serving


def test_calls_that_come_faster_than_they_are_taken_are_answered(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            # gRPC itself would cancel some of more than a thousand.
            calls = [node.call("cluster", "Status", timeout=50) for _ in range(2000)]
            answers = await asyncio.gather(*calls, return_exceptions=True)
            assert [one for one in answers if isinstance(one, Exception)] == []

    run(scenario)


@pytest.mark.parametrize(
    "path", ["/statehouse.v2.StateService/Get", "/grpc.health.v1.Health/Check"]
)
def test_clients_that_leave_many_calls_open_keep_no_place_from_others(tmp_path, monkeypatch, path):
    monkeypatch.setattr(limits, "CALLS_MAX", 20)

    async def scenario():
        async with serving(tmp_path) as node, AsyncExitStack() as channels:
            idle = []
            for count in (15, 4, 4):
                own = [("grpc.use_local_subchannel_pool", 1)]
                channel = grpc.aio.insecure_channel(node.address, options=own)
                await channels.enter_async_context(channel)
                idle.append([channel.stream_stream(path)() for _ in range(count)])
            while not any(call.done() for calls in idle for call in calls):
                await node.call("cluster", "Status")
            await node.call("cluster", "Status")
            assert await idle[0][0].code() is grpc.StatusCode.UNAVAILABLE
            assert not any(call.done() for calls in idle[1:] for call in calls)

    run(scenario)


def test_a_call_without_a_request_is_refused(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            call = node.channel.stream_stream("/statehouse.v2.StateService/Get")()
            await call.done_writing()
            assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario)


def test_memory_that_is_free_again_goes_back_to_the_system(tmp_path):
    async def scenario():
        async with serving(tmp_path):
            blocks = [bytes(100_000) for _ in range(1000)]
            full_bytes = process.memory_bytes()
            # Malloc gives back only what lies behind the last block in use.
            del blocks[:-1]
            while process.memory_bytes() > full_bytes - 60_000_000:
                await asyncio.sleep(0.05)

    run(scenario)


def test_who_watches_over_memory_outlives_a_moment_without_free_files(tmp_path, monkeypatch):
    looks = Counter()

    def no_file_is_free():
        looks[sys._getframe(1).f_code.co_filename] += 1
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario():
        async with serving(tmp_path):
            await asyncio.sleep(0)
            monkeypatch.setattr(process, "memory_bytes", no_file_is_free)
            while len(looks) < 2 or min(looks.values()) < 2:
                await asyncio.sleep(0.05)

    run(scenario)
