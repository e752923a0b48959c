"""Requests that are still arriving take a bounded amount of memory."""

import asyncio
import gc
from types import SimpleNamespace

import pytest
from statehouse_server.core import limits
from statehouse_server.rpc.backpressure import request_budget
from statehouse_server.rpc.backpressure.request_budget import RequestBudget

from tests.helpers.heap import allocated_bytes
from tests.helpers.partial_call import PartialCall
from tests.helpers.served_node import operation, run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
EXCHANGE = "/statehouse.v2.StateService/Exchange"


class SlowCall:
    """A call whose only message arrives when `end` is called."""

    def __init__(self):
        self.is_read = False
        self._arrived = asyncio.Event()

    def end(self):
        self._arrived.set()

    async def __aiter__(self):
        self.is_read = True
        await self._arrived.wait()
        yield b"whole"


def test_large_requests_are_read_a_few_at_a_time():
    async def scenario():
        budget, calls = RequestBudget(dict, pytest.fail), [SlowCall() for _ in range(20)]
        tasks = [
            asyncio.create_task(budget.large_request(f"client {number}", call))
            for number, call in enumerate(calls)
        ]
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert sum(call.is_read for call in calls) == 4
        for call in calls:
            call.end()
        assert await asyncio.gather(*tasks) == [b"whole"] * 20

    run(scenario)


def test_client_that_disconnects_mid_request_logs_no_error():
    """Each such client used to write a traceback to the log."""

    async def scenario():
        call = SlowCall()
        task = asyncio.create_task(RequestBudget(dict, pytest.fail).large_request("client", call))
        while not call.is_read:
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run(scenario)


def test_requests_that_arrive_slowly_do_not_keep_others_waiting(monkeypatch):
    monkeypatch.setattr(request_budget, "_SLOW_S", 0.01)

    async def scenario():
        budget = RequestBudget(dict, pytest.fail)
        slow_tasks = [
            asyncio.create_task(budget.large_request(name, SlowCall())) for name in "abcd"
        ]
        complete_call = SlowCall()
        complete_call.end()
        assert await budget.large_request("e", complete_call) == b"whole"
        assert not any(task.done() for task in slow_tasks)
        for task in slow_tasks:
            task.cancel()

    run(scenario)


def test_client_with_many_idle_calls_blocks_no_other_client(monkeypatch):
    monkeypatch.setattr(request_budget, "_SLOW_S", 3600)

    async def scenario():
        budget = RequestBudget(dict, pytest.fail)
        idle_tasks = [
            asyncio.create_task(budget.large_request("idle", SlowCall())) for _ in range(100)
        ]
        await asyncio.sleep(0)
        complete_call = SlowCall()
        complete_call.end()
        async with asyncio.timeout(30):
            assert await budget.large_request("other", complete_call) == b"whole"
        for task in idle_tasks:
            task.cancel()

    run(scenario)


def test_client_with_the_most_undelivered_bytes_is_disconnected(monkeypatch):
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 10_000)
    received_bytes = {"busy": 50_000, "greedy": 9_000, "modest": 3_000}
    disconnected = []
    budget = RequestBudget(lambda: received_bytes, disconnected.append)
    budget.record_delivery("busy", bytes(49_000))
    budget.sweep()
    assert disconnected == ["greedy"]


def test_pings_of_long_lived_connections_do_not_exhaust_the_budget(monkeypatch):
    now_s, received_bytes, disconnected = 0.0, {"idle": 0}, []
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 10_000)
    monkeypatch.setattr(request_budget, "time", SimpleNamespace(monotonic=lambda: now_s))
    budget = RequestBudget(lambda: received_bytes, disconnected.append)
    for _ in range(1000):
        now_s += 5
        received_bytes["idle"] += 39  # the size of a ping over TLS
        budget.sweep()
    assert not disconnected
    received_bytes["idle"] += 11_000
    now_s += 5
    budget.sweep()
    assert disconnected == ["idle"]


def test_partial_exchange_message_is_not_buffered_indefinitely(monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 1024 * 1024)
    monkeypatch.setattr(request_budget, "_INTERVAL_S", 0.0)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            for announced_bytes in (3 * 1024 * 1024, 2**32 - 1):
                call = await asyncio.to_thread(PartialCall, node.address, EXCHANGE)
                sent = await asyncio.to_thread(call.send, 2 * 1024 * 1024, announced_bytes)
                assert not sent or await asyncio.to_thread(call.is_closed)
                call.close()
            await node.commit(("a", "k", "2"))

    run(scenario)


def test_large_commit_is_freed_whether_accepted_or_rejected(tmp_path):
    def count_large_buffers():
        objects = gc.get_objects()
        referent_lists = (gc.get_referents(obj) for obj in objects if obj is not objects)
        return sum(
            type(item) is bytes and len(item) > 900_000
            for referents in referent_lists
            for item in referents
        )

    async def scenario():
        async with serving(tmp_path) as node:
            value = bytes(1_000_000)
            await node.commit(("a", "k", value))
            await node.expect_error("state", "Commit", operations=[operation("a", "k", value)])
            await asyncio.sleep(0.1)
            gc.disable()
            before = count_large_buffers()
            for _ in range(3):
                await node.expect_error("state", "Commit", operations=[operation("a", "k", value)])
            while count_large_buffers() > before:  # `run` has a timeout
                await asyncio.sleep(0.1)

    try:
        run(scenario)
    finally:
        gc.enable()


@pytest.mark.linux
def test_pending_large_commit_is_held_only_by_the_queue(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            node.consensus.hold = True
            write = operation("a", "k", bytes(1_000_000))
            before_bytes = allocated_bytes()
            commits = [
                asyncio.create_task(node.commit(write, preconditions=[{**KEY, "version": 7}]))
                for _ in range(8)
            ]
            while len(node.consensus.held) < 8:
                await asyncio.sleep(0.01)
            # The client runs in this process too, and holds two copies of each request.
            assert allocated_bytes() - before_bytes < 28_000_000
            node.consensus.release()
            await asyncio.gather(*commits, return_exceptions=True)

    run(scenario)
