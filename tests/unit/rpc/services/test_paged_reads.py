"""What one user's selections leave to another user's."""

import asyncio

import pytest
from statehouse_proto.v2.state_pb2 import ScanRequest, Selected
from statehouse_server.core import limits
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services import one_message
from statehouse_server.rpc.services.paged_reads import PagedReads
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.selections import service

from tests.helpers.served_node import run, serving

REQUEST = ScanRequest(namespace="ns", agent_id="a", selection={"count": True})


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_users_selections_use_up_only_that_users_allowances(tmp_path, monkeypatch, is_stream):
    pacer, allowances_s = Pacer(lambda: False, ResponseBudget(print)), []
    start, may_end = pacer.start, asyncio.Event()

    def record_start(*, throttle_after_s=None):
        allowances_s.append(throttle_after_s)
        return start()

    def held(_source):
        while not may_end.is_set():
            yield None
        yield Selected(count=1)

    async def scenario():
        async with serving(tmp_path) as served:
            reads = Reads(served.node, pacer, lambda: 0)
            paged_reads, selections = PagedReads(reads), service.Selections(reads)

            async def count_as(user):
                caller = Caller()
                caller.user = user
                if is_stream:
                    return [message async for message in selections.scan(REQUEST, caller)]
                async with reads.view(REQUEST) as view:
                    return await paged_reads.single_message(view, REQUEST, caller)

            tasks = []
            for user in ["eve"] * limits.RUNNING_SEARCHES_MAX + ["ada"]:
                tasks.append(asyncio.create_task(count_as(user)))
                while len(allowances_s) < len(tasks) and not tasks[-1].done():
                    await asyncio.sleep(0)
            may_end.set()
            assert all(await asyncio.gather(*tasks))

    monkeypatch.setattr(pacer, "start", record_start)
    monkeypatch.setattr(one_message, "_SHORT_S", 60)
    monkeypatch.setattr("statehouse_server.rpc.backpressure.scheduler.KEEPALIVE_INTERVAL_S", 60)
    monkeypatch.setitem(service._ORDERS, "count", held)
    run(scenario)
    whole_s = service.THROTTLE_AFTER_S
    assert allowances_s[-2:] == [whole_s / limits.RUNNING_SEARCHES_MAX, whole_s]
