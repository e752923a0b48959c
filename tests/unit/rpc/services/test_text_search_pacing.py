"""How searches for a text share a node with its writers."""

import itertools

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.text_search import find_text

from tests.helpers.served_node import run, serving


@pytest.mark.parametrize(("scope", "is_throttled"), [({}, True), ({"agents": {}}, False)])
def test_only_the_search_for_agents_is_exempt_from_throttling(
    tmp_path, monkeypatch, scope, is_throttled
):
    monkeypatch.setattr(scheduler, "_SAVED_S_MAX", 0.0)
    # By these clocks, no time passes, and every turn uses a second of CPU time.
    pacer = Pacer(
        lambda: True, ResponseBudget(print), now_s=lambda: 0, cpu_time_s=itertools.count().__next__
    )

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", '"Oslo"'))
            request = state_pb2.FindTextRequest(namespace="ns", texts=["Oslo"], **scope)
            reads = Reads(node.node, pacer, lambda: 0)
            assert [message async for message in find_text(reads, request)]

    run(scenario)
    assert (pacer.throttle_until_s(0) > 0) == is_throttled
