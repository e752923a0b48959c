import asyncio
import signal
import time

import pytest

from tests.helpers.steady_cluster import SteadyCluster


def test_loop_reports_its_own_errors_and_not_those_of_an_earlier_loop():
    own = {"message": "Exception in callback", "exception": RuntimeError("Event loop is closed")}
    earlier = own | {"message": "Exception in callback PollerCompletionQueue._handle_events()"}
    reported = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(context))
        loop.call_exception_handler(earlier)
        loop.call_exception_handler(own)

    asyncio.run(main())
    assert reported == [own]


@pytest.mark.slow
@pytest.mark.parametrize("stalled_nodes", [[2], [1, 3]], ids=["leader", "followers"])
def test_steady_cluster_keeps_its_leader_through_a_stall(stalled_nodes):
    with SteadyCluster() as cluster, cluster.client() as client:
        term = cluster.node(2).report().status.term
        for number in stalled_nodes:
            cluster.node(number).signal(signal.SIGSTOP)
        time.sleep(4)  # The stall: twice what a default cluster stands.
        for number in stalled_nodes:
            cluster.node(number).signal(signal.SIGCONT)
        client.put("a", "k", 1)
        assert (cluster.leader(), cluster.node(2).report().status.term) == (2, term)
