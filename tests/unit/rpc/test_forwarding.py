"""A follower relays v2 calls to the leader, once, and reports uncertain outcomes as unknown."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import grpc
import pytest
from statehouse_cluster.interfaces import Member, MemberStatus
from statehouse_proto import routing
from statehouse_proto.services import CLUSTER_SERVICE, STATE_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2, common_pb2, state_pb2
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.channels import addresses_of
from statehouse_server.rpc.forwarding import Forwarder
from statehouse_server.rpc.handlers import abort_call

from tests.helpers.fake_consensus import OTHER_ADDRESS
from tests.helpers.served_node import CLIENT, CallError, drain, operation, run, serving

AGENT = {"namespace": "ns", "agent_id": "a"}
KEY = {**AGENT, "key": "k"}
COMMIT = {"op_id": {"client_id": CLIENT, "sequence": 1}, "operations": [operation("a", "k", "1")]}
EXCHANGE = methods(STATE_SERVICE)["Exchange"]
Code = grpc.StatusCode


def follow(node, address, uuid="uuid-1"):
    node.consensus.other = Member("n9", uuid, "", address)
    node.consensus.follow(node.consensus.other)


def route(node, value):
    node.metadata = ((routing.HEADER, value),)


@asynccontextmanager
async def pair(tmp_path):
    """A leader, and a follower whose client sends no routing header."""
    async with serving(tmp_path / "leader") as leader, serving(tmp_path / "follower") as follower:
        follow(follower, leader.address)
        follower.metadata = ()
        yield leader, follower


@asynccontextmanager
async def scripted_leader(tmp_path, name, handle):
    """Yield a follower whose leader runs `handle` for the named method."""

    async def status(_request, _context):
        return cluster_pb2.StatusResponse(node_uuid="uuid-1").SerializeToString()

    server = grpc.aio.server(options=[("grpc.http2.bdp_probe", 0)])
    services = {
        CLUSTER_SERVICE: {"Status": grpc.unary_unary_rpc_method_handler(status)},
        STATE_SERVICE: {name: grpc.stream_stream_rpc_method_handler(handle)},
    }
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(*service) for service in services.items()]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with serving(tmp_path) as follower:
            follow(follower, f"127.0.0.1:{port}")
            route(follower, routing.LEADER)
            yield follower
    finally:
        await server.stop(0)


def open_exchange(node):
    start = node.channel.stream_stream(
        EXCHANGE.path, EXCHANGE.request.SerializeToString, EXCHANGE.response.FromString
    )
    return start(metadata=node.metadata)


async def held_commit(leader, follower):
    """Start a commit that the leader has proposed, but not responded to."""
    leader.consensus.hold = True
    commit = asyncio.create_task(follower.expect_error("state", "Commit", **COMMIT))
    while not leader.consensus.held:
        await asyncio.sleep(0.01)
    return commit


def test_commits_reads_and_watches_are_forwarded_but_stale_reads_are_not(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            watch = follower.stream("state", "Replay", **AGENT, follow=True, start={"commit_ts": 1})
            for _ in range(2):
                assert (await follower.call("state", "Commit", **COMMIT)).commit_ts == 1
            assert (await follower.call("state", "Get", **KEY)).record.version == 1
            stale = {**KEY, "consistency": common_pb2.CONSISTENCY_STALE}
            assert (await follower.call("state", "Get", **stale)).record.version == 0
            while not (events := (await watch.read()).events):
                pass
            assert [event.commit_ts for event in events] == [1]
            assert (leader.consensus.proposed, follower.consensus.proposed) == (2, 0)
            error = await follower.expect_error("state", "Get", **KEY, at={"commit_ts": 9})
            assert (error.code, error.reason) == (Code.OUT_OF_RANGE, "REASON_FUTURE_POINT")

    run(scenario)


def test_a_forwarded_call_counts_only_at_the_node_that_the_client_called(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            await follower.call("state", "Commit", **COMMIT)
            await follower.call("state", "Get", **KEY)
            route(follower, routing.LEADER)
            stream = open_exchange(follower)
            calls = [{"id": 1, "commit": COMMIT}, *({"id": id, "get": KEY} for id in range(2, 7))]
            await stream.write(EXCHANGE.request(calls=calls))
            await stream.done_writing()
            assert sum([len(message.replies) async for message in stream]) == 6
            route(follower, routing.LOCAL)
            (load,) = (await follower.call("cluster", "GetLoad")).clients
            assert load.client == "127.0.0.1"
            assert load.reads_per_s / load.commits_per_s == pytest.approx(6 / 2)
            assert not (await leader.call("cluster", "GetLoad")).clients

    run(scenario)


def test_a_follower_suggests_the_connection_limit_if_the_leader_refuses_it(tmp_path):
    async def scenario():
        async with (
            serving(tmp_path / "leader", connections_max=1) as leader,
            serving(tmp_path / "follower") as follower,
        ):
            await leader.call("cluster", "Status")
            follow(follower, leader.address)
            follower.metadata = ()
            error = await follower.expect_error("state", "Commit", **COMMIT)
            assert "is it at its connection limit?); nothing was sent" in error.text

    run(scenario)


def test_client_can_ask_for_a_redirect_or_a_member_but_not_for_another_host(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            route(follower, routing.LOCAL)
            error = await follower.expect_error("state", "Commit", **COMMIT)
            assert error.reason == "REASON_NOT_LEADER"
            assert error.details.leader.address == leader.address
            for node, role in (leader, "ROLE_LEADER"), (follower, "ROLE_FOLLOWER"):
                route(follower, routing.MEMBER + node.address)
                status = await follower.call("cluster", "Status")
                assert cluster_pb2.Role.Name(status.role) == role
            for value, reason in [
                (routing.MEMBER + OTHER_ADDRESS, "REASON_NOT_READY"),
                (routing.FORWARDED + "another-uuid", "REASON_NOT_READY"),
                ("nearest", "REASON_INVALID_ARGUMENT"),
            ]:
                route(follower, value)
                assert (await follower.expect_error("cluster", "Status")).reason == reason

    run(scenario)


def test_nodes_that_consider_each_other_the_leader_do_not_loop(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (former_leader, follower):
            follow(former_leader, follower.address)
            error = await follower.expect_error("state", "Commit", **COMMIT)
            assert (error.code, error.reason) == (Code.UNAVAILABLE, "REASON_NO_LEADER")

    run(scenario)


def test_commit_is_not_sent_to_another_node_at_the_address_of_the_leader(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (other_node, follower):
            follow(follower, other_node.address, uuid="the-real-leader")
            error = await follower.expect_error("state", "Commit", **COMMIT)
            assert error.reason == "REASON_NOT_READY"
            assert "another node responds there" in error.text
            assert other_node.consensus.proposed == 0

    run(scenario)


@pytest.mark.parametrize("fault", ["stops", "is deposed while suspended"])
def test_commit_that_was_sent_is_never_reported_as_not_applied(tmp_path, fault):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            commit = await held_commit(leader, follower)
            if fault == "stops":
                await leader.server.stop(0)
            else:
                follower.consensus.follow(None)
            error = await commit
            assert (error.code, error.reason) == (Code.UNAVAILABLE, None)
            assert "may or may not have taken effect" in error.text
            assert leader.consensus.proposed == 1

    run(scenario)


def test_deadline_and_cancellation_reach_the_leader(tmp_path):
    async def scenario():
        time_left, is_cancelled = asyncio.Future(), asyncio.Event()

        async def handle(_requests, context):
            time_left.set_result(context.time_remaining())
            try:
                await asyncio.Future()
            finally:
                is_cancelled.set()

        async with scripted_leader(tmp_path, "Scan", handle) as follower:
            scan = asyncio.create_task(follower.call("state", "Scan", timeout=1000))
            assert 700 < await time_left < 1100
            scan.cancel()
            await is_cancelled.wait()

    run(scenario)


def test_replies_that_precede_an_error_are_relayed_to_a_slow_client(tmp_path):
    # The client applies the error to each call without a reply, so a lost reply would turn a
    # successful commit into "not applied".
    reply = state_pb2.ExchangeResponse(replies=[{"get": {"record": {"key": "k" * 20_000}}}])

    async def scenario():
        is_done = asyncio.Event()

        async def handle(_requests, context):
            for _ in range(3):
                await context.write(reply.SerializeToString())
            is_done.set()
            await abort_call(context, RequestError(Reason.NOT_AUTHENTICATED, "revoked"))

        async with scripted_leader(tmp_path, "Exchange", handle) as follower:
            follower.server._response_budget.wait_for_capacity = lambda: asyncio.sleep(0.05)
            exchange = open_exchange(follower)
            await is_done.wait()
            assert [await exchange.read() for _ in range(3)] == [reply] * 3
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await exchange.read()
            assert CallError(error.value).reason == "REASON_NOT_AUTHENTICATED"

    run(scenario)


def test_replies_are_relayed_although_a_later_call_could_not_be_sent(tmp_path, monkeypatch):
    reply = state_pb2.ExchangeResponse(replies=[{"get": {"record": {"key": "k" * 10_000}}}])

    async def scenario():
        has_send_failed = asyncio.Event()
        send_calls = Forwarder._send_calls

        async def send_until_failure(*arguments):
            await send_calls(*arguments)
            has_send_failed.set()

        monkeypatch.setattr(Forwarder, "_send_calls", send_until_failure)

        async def handle(_requests, context):
            for _ in range(3):
                await context.write(reply.SerializeToString())
            await abort_call(context, RequestError(Reason.SHUTTING_DOWN, "stopping"))

        async with scripted_leader(tmp_path, "Exchange", handle) as follower:
            follower.server._response_budget.wait_for_capacity = has_send_failed.wait
            exchange = open_exchange(follower)
            request = state_pb2.ExchangeRequest(calls=[{"get": KEY}])
            while not has_send_failed.is_set():
                await exchange.write(request)
                await asyncio.sleep(0.01)
            assert [await exchange.read() for _ in range(3)] == [reply] * 3
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await exchange.read()
            assert error.value.code() == Code.UNAVAILABLE

    run(scenario)


def test_backpressure_reaches_the_leader_without_blocking_other_clients(tmp_path):
    async def scenario():
        sent_counts = {}

        async def handle(_requests, context):
            while True:
                await context.write(bytes(256 * 1024))
                sent_counts[context.peer()] = sent_counts.get(context.peer(), 0) + 1

        async with scripted_leader(tmp_path, "Scan", handle) as follower:
            options = [("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1)]
            channels = [grpc.aio.insecure_channel(follower.address, options) for _ in range(2)]
            path = methods(STATE_SERVICE)["Scan"].path
            stalled_stream, active_stream = (
                channel.unary_stream(path)(b"", metadata=follower.metadata) for channel in channels
            )
            await stalled_stream.read()
            for _ in range(100):
                await active_stream.read()
            stalled_count, active_count = sorted(sent_counts.values())
            assert stalled_count < 20 < active_count
            for channel in channels:
                await channel.close()

    run(scenario)


def test_large_requests_that_wait_for_the_leader_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_server.core.limits.QUEUE_BYTES_MAX", 50_000)

    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            with pytest.raises(CallError, match="forwarding too many") as error:
                await follower.commit(("a", "k", bytes(60_000)))
            assert error.value.reason == "REASON_OVERLOADED"
            for _ in range(2):
                await follower.commit(("a", "k", bytes(30_000)))
            assert leader.consensus.proposed == 2

    run(scenario)


def test_forwarded_exchange_ends_when_its_leader_steps_down(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (leader, follower):
            route(follower, routing.LEADER)
            exchange = open_exchange(follower)
            request = state_pb2.ExchangeRequest(calls=[{"id": 1, "commit": COMMIT}])
            await exchange.write(request)
            assert (await exchange.read()).replies[0].commit.commit_ts == 1
            leader.consensus.follow(replace(leader.consensus.me, name="n8"))
            await exchange.write(request)
            assert (await exchange.read()).replies[0].error.reason == common_pb2.REASON_NO_LEADER
            assert await exchange.read() is grpc.aio.EOF

    run(scenario)


def test_forwarded_watch_ends_when_the_leader_changes(tmp_path):
    async def scenario():
        async with pair(tmp_path) as (_, follower):
            watch = follower.stream("state", "Replay", **AGENT, follow=True)
            await watch.read()
            follower.consensus.follow(None)
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await drain(watch)
            assert error.value.code() is Code.UNAVAILABLE

    run(scenario)


@pytest.mark.parametrize(
    ("listen", "expected"),
    [
        ("", ["localhost:6001"]),
        ("0.0.0.0:50051", ["localhost:6001", "n1.internal:50051"]),
        ("[::]:50051", ["localhost:6001", "n1.internal:50051"]),
        ("10.0.0.1:50051", ["localhost:6001", "10.0.0.1:50051"]),
    ],
)
def test_member_is_dialed_at_its_advertised_address_or_where_it_listens(listen, expected):
    member = Member("n1", "uuid", "n1.internal:51051", "localhost:6001")
    assert addresses_of(MemberStatus(member, True, True, 0, client_listen=listen)) == expected
