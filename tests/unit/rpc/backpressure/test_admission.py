"""A user's calls beyond the limit wait, and a call that ends in any way frees its place."""

import asyncio

from statehouse_server.rpc.backpressure import admission


async def messages():
    yield b"first"
    yield b"second"


def test_a_call_waits_only_for_those_of_its_own_user(monkeypatch):
    monkeypatch.setattr(admission, "KEEPALIVE_INTERVAL_S", 0.001)

    async def next_message(stream):
        return await anext(message async for message in stream if message != b"wait")

    async def scenario():
        limit = admission.Admission(calls_max=1)
        running, abandoned, waiting = (limit.stream("ada", messages(), b"wait") for _ in range(3))
        assert await next_message(running) == b"first"
        for _ in range(3):
            assert [await anext(abandoned), await anext(waiting)] == [b"wait", b"wait"]
        assert await next_message(limit.stream("bob", messages(), b"wait")) == b"first"
        await abandoned.aclose()
        assert await anext(waiting) == b"wait"
        await running.aclose()
        assert [message async for message in waiting][-2:] == [b"first", b"second"]
        assert await next_message(limit.stream("ada", messages(), b"wait")) == b"first"

    asyncio.run(scenario())
