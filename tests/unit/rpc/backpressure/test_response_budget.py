"""Responses that clients do not read take a bounded amount of memory."""

import asyncio

import grpc
import pytest
from statehouse_server.core import limits
from statehouse_server.rpc.backpressure import response_budget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget


class Client:
    """A connection that accepts messages only when its client reads."""

    def __init__(self, name, *, reads):
        self.name = name
        self.reads = reads
        self.read = []

    def peer(self):
        return self.name

    async def write(self, message):
        if not self.reads:
            await asyncio.Event().wait()
        self.read.append(message)


class Clock:
    """Replaces the budget's `time` module, so that a pause of the test's process has no effect."""

    def __init__(self):
        self.now_s = 0.0

    def monotonic(self):
        return self.now_s


async def send(budget, client, message):
    """Sends one message as a handler does; returns whether it arrived."""
    deadline = asyncio.timeout(None)
    try:
        async with deadline:
            await budget.write(client, message, deadline)
    except TimeoutError:
        return False
    return True


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_BYTES_MAX", 100)
    monkeypatch.setattr(response_budget, "_STALLED_S", 0.05)


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(response_budget, "time", clock)
    return clock


def test_client_with_the_most_unread_bytes_is_disconnected_under_memory_pressure(clock):
    async def scenario():
        calls, disconnected = {}, []

        def disconnect(name):
            disconnected.append(name)
            for call in calls[name]:
                call.cancel()

        budget = ResponseBudget(disconnect)
        for name, messages in (("slow", 1), ("greedy", 3), ("another", 1)):
            client = Client(name, reads=False)
            calls[name] = [
                asyncio.create_task(send(budget, client, b"x" * 30)) for _ in range(messages)
            ]
        await asyncio.sleep(0)
        assert budget.unsent_bytes == 150
        clock.now_s += 1
        async with asyncio.timeout(60):
            await budget.wait_for_capacity()
        assert disconnected == ["greedy"]
        assert budget.unsent_bytes == 60
        for call in calls["slow"] + calls["another"]:
            call.cancel()

    asyncio.run(scenario())


def test_waiters_share_one_search_for_the_client_to_disconnect(clock):
    """Disconnecting a client scans all file descriptors."""

    async def scenario():
        disconnected, calls = [], []
        budget = ResponseBudget(disconnected.append)
        for name in ("greedy", "another"):
            client = Client(name, reads=False)
            calls.append(asyncio.create_task(send(budget, client, b"x" * 150)))
        await asyncio.sleep(0)
        clock.now_s += 1
        tasks = [asyncio.create_task(budget.wait_for_capacity()) for _ in range(100)]
        await asyncio.sleep(0)
        assert len(disconnected) == 1
        for task in calls + tasks:
            task.cancel()

    asyncio.run(scenario())


def test_reading_client_keeps_its_connection():
    async def scenario():
        budget, client = ResponseBudget(pytest.fail), Client("quick", reads=True)
        for _ in range(100):
            await budget.wait_for_capacity()
            assert await send(budget, client, b"x" * 90)
        assert len(client.read) == 100
        assert budget.unsent_bytes == 0

    asyncio.run(scenario())


def test_call_of_a_client_that_never_reads_is_ended(clock):
    async def scenario():
        budget = ResponseBudget(pytest.fail)
        stalled = asyncio.create_task(send(budget, Client("stalled", reads=False), b"x"))
        await asyncio.sleep(0)
        budget.sweep()
        for _ in range(5):  # A cancellation would arrive within two turns of the loop.
            await asyncio.sleep(0)
        assert not stalled.done()
        clock.now_s += limits.CALL_TIME_MS_MAX / 1000
        budget.sweep()
        async with asyncio.timeout(60):
            assert not await stalled

    asyncio.run(scenario())


def test_write_to_a_closed_connection_is_a_cancellation_and_not_an_internal_error():
    class Disconnected(Client):
        async def write(self, message):
            raise grpc.aio.InternalError('Failed "execute_batch"')

    budget = ResponseBudget(pytest.fail)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(send(budget, Disconnected("gone", reads=False), b"x"))
    assert budget.unsent_bytes == 0
