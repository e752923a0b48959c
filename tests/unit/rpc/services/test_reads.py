"""Reads of many keys yield to the event loop."""

import asyncio

from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.core.model import Kind, Record
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services import reads
from statehouse_server.rpc.services.reads import Reads


class FakeView:
    """A view in which each key holds a thousand bytes."""

    commit_ts = 7

    def __init__(self):
        self.read_count = 0

    def get(self, _namespace, _agent_id, key, _at):
        self.read_count += 1
        return Record(key, Kind.BYTES, bytes(1000), 1, 1, 1)


def test_few_concurrent_large_reads_hold_memory(monkeypatch):
    monkeypatch.setattr(reads, "TURN_S", 0.0)
    monkeypatch.setattr(limits, "UNSENT_BYTES_MAX", 5_000)
    request = state_pb2.GetManyRequest(namespace="ns", agent_id="a", keys=["k"] * 9)
    view, responses, peak_bytes = FakeView(), [], 0

    async def read(reader):
        nonlocal peak_bytes
        response = state_pb2.GetManyResponse()
        responses.append(response)
        await reader.fill_get_many(response, view, request)
        peak_bytes = max(peak_bytes, sum(response.ByteSize() for response in responses))
        responses.remove(response)

    async def scenario():
        reader = Reads(None, Pacer(lambda: False, ResponseBudget(print)), lambda: 0)
        await asyncio.gather(*[read(reader) for _ in range(20)])

    asyncio.run(scenario())
    assert view.read_count == 20 * 9
    assert peak_bytes < 20_000, "the values total 180,000 bytes"


def test_many_previews_of_large_values_do_not_block_the_loop(monkeypatch):
    monkeypatch.setattr(reads, "TURN_S", 0.0)
    order = []

    class View:
        commit_ts = 7

        def get(self, *names):
            order.append("key")

    async def other_task():
        order.append("other")

    async def scenario():
        request = state_pb2.GetManyRequest(namespace="ns", agent_id="a", keys=["k"] * 1000)
        response = state_pb2.GetManyResponse()
        pacer = Pacer(lambda: False, ResponseBudget(print))
        coroutine = Reads(None, pacer, lambda: 0).fill_get_many(response, View(), request)
        await asyncio.gather(coroutine, other_task())
        assert len(response.records) == 1000

    asyncio.run(scenario())
    assert order[:3] == ["key", "other", "key"]


def test_concurrent_verified_reads_share_one_verification():
    """Otherwise a hundred clients that read a large agent after a restart would all starve."""
    steps = 0

    class View:
        is_confirmed = False

        def verify_agent(self, *_):
            nonlocal steps
            for _ in () if self.is_confirmed else range(100):
                steps += 1
                yield
            View.is_confirmed = True

    async def scenario():
        request = state_pb2.GetRequest(namespace="ns", agent_id="a", key="k", verified={})
        reader = Reads(None, Pacer(lambda: False, ResponseBudget(print)), lambda: 0)
        first_task = asyncio.create_task(reader.verify_read(View(), request))
        await asyncio.sleep(0)
        other_tasks = [asyncio.create_task(reader.verify_read(View(), request)) for _ in range(20)]
        await asyncio.sleep(0)
        first_task.cancel()  # Its client disconnected; another caller takes over.
        await asyncio.gather(*other_tasks)
        assert not reader._verifying

    asyncio.run(scenario())
    assert View.is_confirmed
    # Each verification (proof) takes 100 steps.
    assert steps < 400, "twenty proofs take 2000"
