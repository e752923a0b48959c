"""A v1 client at a follower: two nodes in this process, each over its own store.

Anything in the second node's store must have been forwarded by the first.
"""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import grpc
import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.v1 import leader_route
from statehouse_server.rpc.v1.leader_route import LeaderRoute

from tests.helpers.served_node import run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
AGENT = {"namespace": "ns", "agent_id": "a"}
Code = grpc.StatusCode


@asynccontextmanager
async def pair(tmp_path):
    """A leader, and a follower that knows the leader's address."""
    async with serving(tmp_path / "leader") as leader, serving(tmp_path / "follower") as follower:
        follower.consensus.follow(replace(leader.consensus.me, name="n9"))
        await asyncio.sleep(0)
        assert not follower.node.is_leader()
        yield leader, follower


async def stage_write(node, value):
    txn_id = (await node.call("v1", "BeginTransaction")).txn_id
    await node.call("v1", "Write", txn_id=txn_id, **KEY, value=value)
    return txn_id


def test_follower_forwards_commits_and_reads_to_the_leader(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            txn_id = await stage_write(follower, {"n": 1})
            assert (await follower.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1
            assert (await leader.call("v1", "GetState", **KEY)).value["n"] == 1
            assert (await follower.call("v1", "GetState", **KEY)).value["n"] == 1
            assert list((await follower.call("v1", "ListKeys", **AGENT)).keys) == ["k"]
            scan = await follower.call("v1", "ScanPrefix", **AGENT)
            assert [entry.key for entry in scan.entries] == ["k"]
            (event,) = await follower.call("v1", "Replay", **AGENT)
            assert (event.txn_id, event.commit_ts) == (txn_id, 1)
            assert follower.consensus.proposed == 0

    run(scenario)


def test_a_long_replay_through_a_follower_has_every_event_once(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_server.core.limits.CHUNK_ROWS_MAX", 7)

    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            for number in range(50):
                await leader.commit(("a", "k", f'{{"n":{number}}}'))
            events = await follower.call("v1", "Replay", **AGENT)
            assert [event.commit_ts for event in events] == list(range(1, 51))

    run(scenario)


def test_lost_response_is_retried_under_the_same_op_id(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            leader.consensus.drop_responses = 2
            txn_id = await stage_write(follower, {"n": 1})
            assert (await follower.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1
            assert leader.consensus.proposed == 3
            assert (await follower.call("v1", "GetState", **KEY)).version == 1

    run(scenario)


def test_stalled_leader_is_abandoned_for_the_next_one(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_route, "_ATTEMPT_S", 0.3)

    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            await stage_write(follower, {"n": 0})
            txn_id = await stage_write(follower, {"n": 1})
            first_txn_id = await stage_write(follower, {"n": 0})
            await follower.call("v1", "Commit", txn_id=first_txn_id)
            leader.consensus.hold = True
            commit = asyncio.create_task(follower.call("v1", "Commit", txn_id=txn_id))
            while not leader.consensus.held:
                await asyncio.sleep(0.01)
            leader.consensus.release()
            assert (await commit).commit_ts == 2

    run(scenario)


def test_dead_leader_is_an_unknown_outcome_after_the_retry_timeout(tmp_path, monkeypatch):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            first_txn_id = await stage_write(follower, {"n": 0})
            await follower.call("v1", "Commit", txn_id=first_txn_id)
            txn_id = await stage_write(follower, {"n": 1})
            monkeypatch.setattr(leader_route, "_GIVE_UP_S", 0.3)
            leader.consensus.hold = True
            commit = asyncio.create_task(follower.expect_error("v1", "Commit", txn_id=txn_id))
            while not leader.consensus.held:
                await asyncio.sleep(0.01)
            await leader.server.stop(0)
            error = await commit
            assert (error.code, error.reason) == (Code.UNAVAILABLE, "REASON_OUTCOME_UNKNOWN")
            error = await follower.expect_error("v1", "GetState", **KEY)
            assert (error.code, error.reason) == (Code.UNAVAILABLE, "REASON_NO_LEADER")

    run(scenario)


def test_definite_error_of_the_leader_is_passed_through(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            leader.consensus.set_full_disks("n1")
            txn_id = await stage_write(follower, {"n": 1})
            error = await follower.expect_error("v1", "Commit", txn_id=txn_id)
            assert (error.code, error.reason) == (
                Code.RESOURCE_EXHAUSTED,
                "REASON_STORAGE_FULL",
            )
            leader.consensus.set_full_disks()
            assert (await follower.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1

    run(scenario)


@pytest.mark.parametrize("start", [{}, {"start": {"commit_ts": 1}}])
def test_resumed_replay_requests_the_same_range(monkeypatch, start):
    requests = []

    async def stream(_name, request, _caller):
        requests.append((request.start.commit_ts, request.skip_trimmed))
        yield state_pb2.ReplayResponse(served_at=3)
        if len(requests) == 1:
            raise RequestError(Reason.NO_LEADER, "it died")

    async def scenario():
        route = LeaderRoute(None, (), None)
        monkeypatch.setattr(route, "_stream", stream)
        request = state_pb2.ReplayRequest(end={"commit_ts": 9}, **start)
        assert [event async for event in route.events(request, None)] == []
        # Without a start, trimmed history is skipped; with one, it is an error.
        assert requests == [(bool(start), not start), (4, not start)]

    run(scenario)
