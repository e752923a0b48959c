"""Exchange streams: calls fail independently, are batched, and use bounded memory."""

import asyncio
import contextlib
import itertools
from contextlib import asynccontextmanager

import grpc
import pytest
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.authorization import UNRESTRICTED
from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.backpressure.request_budget import RequestBudget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services import exchange as exchange_module
from statehouse_server.rpc.services import range_reads
from statehouse_server.rpc.services.exchange import Exchange
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.storage.views import StateView

from tests.helpers.fake_consensus import OTHER_ADDRESS
from tests.helpers.fast_path import FastCall
from tests.helpers.heap import allocated_bytes
from tests.helpers.served_node import CLIENT, SERVICES, methods, operation, run, serving
from tests.helpers.suspension import until_suspended_in

EXCHANGE = methods(SERVICES["state"])["Exchange"]
KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}


def get(call_id, **fields):
    return {"id": call_id, "get": {**KEY, **fields}}


def commit(call_id, text="1", sequence=None, key="k", **fields):
    """A commit call whose idempotency key (`op_id`) has the same number as the call."""
    op_id = {"client_id": CLIENT, "sequence": sequence or call_id}
    return {
        "id": call_id,
        "commit": {"op_id": op_id, "operations": [operation("a", key, text)], **fields},
    }


class Stream:
    """One exchange stream to a node."""

    uses_fast_path = False

    def __init__(self, node):
        if self.uses_fast_path:
            self.call = FastCall(node.server.fast_path.offer)
        else:
            self.call = node.channel.stream_stream(EXCHANGE.path)()

    async def send(self, *calls):
        await self.call.write(EXCHANGE.request(calls=calls).SerializeToString())

    async def replies(self, count):
        """Read this many replies, keyed by call ID."""
        replies = {}
        while len(replies) < count:
            message = await self.call.read()
            assert message is not grpc.aio.EOF, f"the stream ended after {replies}"
            replies |= {reply.id: reply for reply in EXCHANGE.response.FromString(message).replies}
        assert len(replies) == count
        return replies

    async def round_trip(self, *calls):
        await self.send(*calls)
        return await self.replies(len(calls))

    async def end(self):
        """The stream's final code and details, after any remaining replies."""
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await self.call.read() is not grpc.aio.EOF:
                pass
        code = await self.call.code()
        trailing = dict(await self.call.trailing_metadata() or ())
        encoded = trailing.get("statehouse-error-bin")
        return code, encoded and common.ErrorDetails.FromString(encoded)


@pytest.fixture(params=["grpc", "fast_path"])
def _both_transports(request, monkeypatch):
    monkeypatch.setattr(Stream, "uses_fast_path", request.param == "fast_path")


@pytest.fixture(autouse=True)
def _whole_messages(monkeypatch):
    """A busy machine would otherwise split a message's calls into several batches."""
    monkeypatch.setattr(exchange_module, "_DECODE_S_MAX", 60.0)


over_both_transports = pytest.mark.usefixtures("_both_transports")


@asynccontextmanager
async def open_exchange(directory):
    """A leader and an exchange stream to it."""
    async with serving(directory) as node:
        yield node, Stream(node)


def reason(reply):
    return common.Reason.Name(reply.error.reason)


@over_both_transports
def test_each_call_gets_a_reply_with_its_id(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            replies = await stream.round_trip(commit(1, "1", key="k"), commit(2, "2", key="j"))
            assert {replies[1].commit.commit_ts, replies[2].commit.commit_ts} == {1, 2}
            replies = await stream.round_trip(
                get(7),
                get(8, key="j"),
                get(9, version=1),
                get(10, consistency="CONSISTENCY_STALE"),
                {"id": 11, "get_many": {"namespace": "ns", "agent_id": "a", "keys": ["j", "k"]}},
            )
            assert [replies[n].get.record.value.json for n in (7, 8, 9, 10)] == [
                b"1",
                b"2",
                b"1",
                b"1",
            ]
            assert [record.value.json for record in replies[11].get_many.records] == [b"2", b"1"]
            assert {replies[7].get.served_at, replies[11].get_many.served_at} == {2}

    run(scenario)


@over_both_transports
@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize("fields", [{}, {"at": {"label": "absent"}}], ids=["result", "error"])
def test_range_read_runs_during_its_barrier_but_replies_after_it(
    tmp_path, monkeypatch, fields, is_confirmed
):
    async def scenario():
        runs, single_message = asyncio.Queue(), range_reads.single_message

        def record_run(*arguments):
            runs.put_nowait(None)
            return single_message(*arguments)

        monkeypatch.setattr(range_reads, "single_message", record_run)
        async with open_exchange(tmp_path) as (node, stream):
            await stream.round_trip(commit(7))
            node.consensus.hold, node.consensus.confirms_reads = True, is_confirmed
            await stream.send(range_calls(**fields)[0])
            await runs.get()
            assert set(await stream.round_trip(get(8, consistency="CONSISTENCY_STALE"))) == {8}
            node.consensus.release()
            reply = (await stream.replies(1))[1]
            assert runs.empty()
            if not is_confirmed:
                assert reason(reply) == "REASON_NO_LEADER"
            elif fields:
                assert "absent" in reply.error.message
            else:
                assert reply.list_keys.keys == ["k"]

    run(scenario)


@pytest.mark.parametrize("was_permitted", [True, False], ids=["revoked", "never granted"])
def test_early_read_without_permission_is_denied_once(tmp_path, monkeypatch, was_permitted):
    async def scenario():
        checked, denials = asyncio.Event(), []

        def authorize(_stream, read):
            is_permitted = was_permitted and not checked.is_set()
            checked.set()
            if not is_permitted:
                denials.append(read.call_id)
                raise RequestError(Reason.NOT_PERMITTED, "denied")

        monkeypatch.setattr(exchange_module._Stream, "_authorize", authorize)
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(range_calls()[0])
            await checked.wait()
            node.consensus.release()
            assert reason((await stream.replies(1))[1]) == "REASON_NOT_PERMITTED"
            assert denials == [1]

    run(scenario)


@over_both_transports
def test_a_reply_above_the_limit_of_its_call_needs_its_own_rpc(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            await stream.round_trip(commit(1, "1" * 2000), commit(2, key="small"))
            get_many = {"namespace": "ns", "agent_id": "a", "keys": ["small", "k"]}
            limit = {"reply_bytes_max": 1000}
            replies = await stream.round_trip(
                get(3) | limit,
                {"id": 4, "get_many": get_many} | limit,
                get(5, key="small") | limit,
                get(6),  # As a client of 0.13.0 sends it.
            )
            kinds = [replies[call_id].WhichOneof("reply") for call_id in (3, 4, 5, 6)]
            assert kinds == ["needs_stream", "needs_stream", "get", "get"]

    run(scenario)


def test_replies_of_100_kb_do_not_share_a_message(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            await stream.round_trip(commit(1, bytes(100_000)))
            call_ids = range(2, 10)
            await stream.send(*map(get, call_ids))
            for _ in call_ids:
                (reply,) = EXCHANGE.response.FromString(await stream.call.read()).replies
                assert reply.get.ByteSize() > 100_000

    run(scenario)


def range_calls(**fields):
    agent = {"namespace": "ns", "agent_id": "a"}
    return [
        {"id": 1, "list_keys": {**agent, **fields}},
        {"id": 2, "scan": {**agent, **fields}},
        {"id": 3, "read_many": {"queries": [{**agent, "prefix": ""}], **fields}},
    ]


@pytest.mark.parametrize("fields", [{}, {"at": {"commit_ts": 1}}, {"verified": {}}])
@pytest.mark.usefixtures("counted_clock")
def test_short_range_reads_equal_their_streams(tmp_path, fields):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            await stream.round_trip(commit(1, key="k"), commit(2, key="j"))
            calls = range_calls(**fields)
            replies = await stream.round_trip(*calls)
            for call, name in zip(calls, ("ListKeys", "Scan", "ReadMany"), strict=True):
                kind = replies[call["id"]].WhichOneof("reply")
                streamed = await node.call("state", name, **call[kind])
                assert [getattr(replies[call["id"]], kind)] == streamed

    run(scenario)


@pytest.mark.parametrize(
    "limit",
    [
        "core.limits.CHUNK_ROWS_MAX",
        "core.limits.CHUNK_BYTES_MAX",
        "rpc.services.range_reads._SHORT_CPU_S",
    ],
)
def test_long_range_reads_need_a_stream(tmp_path, monkeypatch, limit):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            await stream.round_trip(commit(1))
            monkeypatch.setattr(f"statehouse_server.{limit}", -1)
            replies = await stream.round_trip(*range_calls())
            assert all(reply.needs_stream for reply in replies.values())

    run(scenario)


def test_range_reads_with_a_long_verification_need_a_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(StateView, "verify_agent", lambda *_: itertools.repeat(None))

    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            replies = await stream.round_trip(*range_calls(verified={}))
            assert all(reply.needs_stream for reply in replies.values())

    run(scenario)


def test_concurrent_range_reads_let_other_calls_run(tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "_UNSCHEDULED_S_MAX", 1e-9)
    running, running_counts = [], []
    single_message = range_reads.single_message

    def count_reads_per_iteration(*arguments):
        running.append(None)
        running_counts.append(len(running))
        asyncio.get_running_loop().call_soon(running.pop)
        return single_message(*arguments)

    monkeypatch.setattr(range_reads, "single_message", count_reads_per_iteration)

    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            committed = (await stream.round_trip(commit(1)))[1].commit
            # Each read at a timestamp gets its own task.
            at = {"time_us": committed.committed_at_us}
            scan = {"namespace": "ns", "agent_id": "a", "at": at}
            replies = await stream.round_trip(*({"id": n, "scan": scan} for n in range(1, 21)))
            assert all(reply.scan.records or reply.needs_stream for reply in replies.values())
            # One read bypasses the scheduler, and one is scheduled.
            assert max(running_counts) <= 2

    run(scenario)


def test_range_reads_are_validated(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            replies = await stream.round_trip(
                {"id": 1, "list_keys": {"namespace": "ns"}},
                {"id": 2, "scan": {"namespace": "ns"}},
                {"id": 3, "read_many": {"queries": [{"namespace": "ns", "prefix": ""}]}},
            )
            assert set(map(reason, replies.values())) == {"REASON_INVALID_ARGUMENT"}

    run(scenario)


def test_reads_of_a_message_share_a_barrier_and_commits_one_wakeup(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            batch_sizes = []
            propose_all = node.consensus.propose_all
            node.consensus.propose_all = lambda batch: (
                batch_sizes.append(len(batch)),
                propose_all(batch),
            )
            await stream.round_trip(*[commit(n) for n in range(1, 21)])
            assert batch_sizes == [20]
            barriers_before = node.consensus.barriers
            await stream.round_trip(*[get(n) for n in range(1, 21)])
            assert node.consensus.barriers == barriers_before + 1
            await stream.round_trip(get(1, consistency="CONSISTENCY_STALE"))
            assert node.consensus.barriers == barriers_before + 1

    run(scenario)


@over_both_transports
def test_failing_call_does_not_affect_others(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            replies = await stream.round_trip(
                commit(1),
                commit(2, preconditions=[{**KEY, "version": 9}]),
                commit(3, text='"' + "x" * limits.PART_BYTES_MAX + '"'),
                commit(4, key=""),
                get(5, version=1, at={"commit_ts": 1}),
                get(6, at={"commit_ts": 99}),
                get(7, consistency=7),
                {"id": 8},
                {"id": 9, "get_many": {"namespace": "ns", "agent_id": "a", "keys": ["k"] * 1025}},
                commit(10, key="j"),
                get(11),
            )
            assert replies[1].commit.commit_ts == 1
            assert replies[10].commit.commit_ts == 2
            assert replies[11].HasField("get")
            reasons = {n: reason(replies[n]).removeprefix("REASON_") for n in range(2, 10)}
            assert reasons == {
                2: "CONFLICT",
                3: "TOO_LARGE",
                4: "INVALID_ARGUMENT",
                5: "INVALID_ARGUMENT",
                6: "FUTURE_POINT",
                7: "INVALID_ARGUMENT",
                8: "INVALID_ARGUMENT",
                9: "TOO_LARGE",
            }
            assert replies[2].error.conflicts[0].actual_version == 1
            assert replies[3].error.limit.name == "part_bytes_max"
            assert replies[2].code == grpc.StatusCode.ABORTED.value[0]

    run(scenario)


def test_repeated_op_id_returns_the_first_result(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.drop_responses = 1
            replies = await stream.round_trip(commit(1, sequence=5))
            assert reason(replies[1]) == "REASON_OUTCOME_UNKNOWN"
            replies = await stream.round_trip(commit(2, sequence=5), commit(3, "2", sequence=5))
            assert replies[2].commit.commit_ts == 1
            assert reason(replies[3]) == "REASON_OP_ID_REUSED"

    run(scenario)


@over_both_transports
def test_follower_redirects_each_call(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            await stream.round_trip(commit(1))
            node.consensus.follow(node.consensus.other)
            replies = await stream.round_trip(
                commit(2), get(3), get(4, consistency="CONSISTENCY_STALE")
            )
            for number in (2, 3):
                assert reason(replies[number]) == "REASON_NOT_LEADER"
                assert replies[number].error.leader.address == OTHER_ADDRESS
            assert replies[4].get.record.version == 1

    run(scenario)


def test_bug_is_reported_as_internal_without_details(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):

            async def broken(**_):
                raise LookupError("secret inside")

            node.node.view = broken
            replies = await stream.round_trip(get(1))
            assert reason(replies[1]) == "REASON_INTERNAL"
            assert "secret" not in replies[1].error.message

    run(scenario)


def test_full_queue_rejects_only_the_excess(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "QUEUE_TRANSACTIONS_MAX", 2)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(*[commit(n) for n in range(1, 5)])
            replies = await stream.replies(2)
            assert {reason(reply) for reply in replies.values()} == {"REASON_OVERLOADED"}
            assert set(replies) == {3, 4}
            node.consensus.release()
            assert set(await stream.replies(2)) == {1, 2}

    run(scenario)


async def until_reading_pauses():
    await until_suspended_in(exchange_module._Stream._next_request, awaiting=asyncio.Event.wait)


@over_both_transports
def test_reading_pauses_at_the_limit_of_calls_in_flight(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "EXCHANGE_CALLS_MAX", 4)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            payloads = []
            node.server._request_budget.record_delivery = lambda client, payload, **_: (
                payloads.append(payload)
            )
            node.consensus.hold = True
            for number in range(1, 8):
                await stream.send(commit(number))
            while len(node.consensus.held) < 4:
                await asyncio.sleep(0.001)
            await until_reading_pauses()
            assert node.consensus.proposed == 4
            # Waiting calls must not be buffered: thousands of streams may each hold megabytes.
            assert sum(map(bool, payloads)) == 4
            node.consensus.release()
            assert set(await stream.replies(7)) == set(range(1, 8))

    run(scenario)


def test_reading_pauses_while_replies_are_unread(tmp_path, monkeypatch):
    """A commit reply may be a megabyte, and a client may have a thousand pending."""
    monkeypatch.setattr(exchange_module, "_UNSENT_BYTES_MAX", 100)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            may_write, response_budget = asyncio.Event(), node.server._response_budget
            real_write = response_budget.write

            async def write(*arguments):
                await may_write.wait()
                await real_write(*arguments)

            monkeypatch.setattr(response_budget, "write", write)
            sent_count = 0
            while response_budget.unsent_bytes <= 100:
                sent_count += 1
                await stream.send(commit(sent_count))
                await asyncio.sleep(0.001)
            for number in range(sent_count + 1, sent_count + 21):
                await stream.send(commit(number))
            await until_reading_pauses()
            assert node.consensus.proposed <= sent_count + 1
            may_write.set()
            assert set(await stream.replies(sent_count + 20)) == set(range(1, sent_count + 21))
            while response_budget.unsent_bytes:
                await asyncio.sleep(0.001)

    run(scenario)


@over_both_transports
def test_malformed_call_does_not_affect_others(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            valid_call = state_pb2.Call(**get(2)).SerializeToString()
            # Call 3 holds a malformed commit.
            calls = [b"\xff\xff", b"\x08\x03\x12\x01\xff", valid_call]
            request = state_pb2.EncodedExchangeRequest(calls=calls)
            await stream.call.write(request.SerializeToString())
            replies = await stream.replies(3)
            assert {reason(replies[0]), reason(replies[3])} == {"REASON_INVALID_ARGUMENT"}
            assert replies[2].HasField("get")

    run(scenario)


@over_both_transports
def test_too_many_calls_in_a_message_end_the_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "EXCHANGE_CALLS_MAX", 4)

    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            await stream.send(*[get(n) for n in range(1, 6)])
            code, details = await stream.end()
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert (details.limit.name, details.limit.actual) == ("exchange_calls_max", 5)

    run(scenario)


@over_both_transports
def test_garbage_ends_the_stream_after_earlier_replies(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(commit(1))
            await stream.call.write(b"\xff\xff\xff")
            while not node.consensus.held:
                await asyncio.sleep(0.001)
            node.consensus.release()
            assert (await stream.replies(1))[1].commit.commit_ts == 1
            code, details = await stream.end()
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert "Exchange" in details.message

    run(scenario)


@over_both_transports
def test_half_closed_stream_still_gets_its_replies(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(commit(1))
            await stream.call.done_writing()
            while not node.consensus.held:
                await asyncio.sleep(0.001)
            node.consensus.release()
            assert (await stream.replies(1))[1].commit.commit_ts == 1
            assert await stream.end() == (grpc.StatusCode.OK, None)

    run(scenario)


@over_both_transports
def test_stopping_node_completes_accepted_calls_and_ends_streams(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            idle_stream = Stream(node)
            await idle_stream.round_trip(get(1))
            node.consensus.hold = True
            await stream.send(commit(1))
            while not node.consensus.held:
                await asyncio.sleep(0.001)
            stop_task = asyncio.create_task(node.server.stop(100))
            assert await idle_stream.end() == (grpc.StatusCode.OK, None)
            node.consensus.release()
            assert (await stream.replies(1))[1].commit.commit_ts == 1
            assert await stream.end() == (grpc.StatusCode.OK, None)
            await asyncio.wait_for(stop_task, 50)

    run(scenario)


def test_draining_node_rejects_new_calls(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            await stream.round_trip(commit(1))
            await node.node.drain()
            replies = await stream.round_trip(commit(2), get(3))
            assert {reason(reply) for reply in replies.values()} == {"REASON_SHUTTING_DOWN"}

    run(scenario)


@over_both_transports
def test_disconnected_client_leaks_nothing(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(commit(1), get(2))
            while len(node.consensus.held) < 2:
                await asyncio.sleep(0.001)
            stream.call.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await stream.call.wait_for_connection()
            node.consensus.release()
            other_stream = Stream(node)
            replies = await other_stream.round_trip(commit(1), commit(2, key="j"))
            assert (replies[1].commit.commit_ts, replies[2].commit.commit_ts) == (1, 2)

    run(scenario)


@over_both_transports
def test_commits_that_fail_after_a_disconnect_release_their_memory_budget(tmp_path):
    """Otherwise reads block indefinitely once enough clients have disconnected."""

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            await stream.send(*[commit(n, preconditions=[{**KEY, "version": 9}]) for n in (1, 2)])
            while len(node.consensus.held) < 2:
                await asyncio.sleep(0.001)
            stream.call.cancel()
            while node.server._exchange._streams:
                await asyncio.sleep(0.001)
            node.consensus.release()
            assert (await node.commit(("a", "k", "1"), sequence=3)).commit_ts == 1
            assert node.server._response_budget.unsent_bytes == 0

    run(scenario)


def test_stale_read_does_not_wait_for_another_reads_minimum_commit(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            await stream.round_trip(commit(1))
            stale = {"consistency": "CONSISTENCY_STALE"}
            replies = await stream.round_trip(
                get(1, **stale, at_least=1), get(2, **stale, at_least=99)
            )
            assert replies[1].get.record.version == 1
            assert reason(replies[2]) == "REASON_NOT_READY"

    run(scenario)


def test_verified_reads_share_a_view_and_a_slow_one_blocks_no_other(tmp_path, monkeypatch):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            await stream.round_trip(commit(1))
            may_end = asyncio.Event()

            def verify_agent(_view, _namespace, agent_id, *_):
                while agent_id == "long" and not may_end.is_set():
                    yield None

            monkeypatch.setattr(StateView, "verify_agent", verify_agent)
            barriers_before = node.consensus.barriers
            slow_call = get(2, agent_id="long", verified={})
            await stream.send(slow_call, get(3, verified={}), get(4, verified={}))
            replies = await stream.replies(2)
            assert [replies[n].get.record.version for n in (3, 4)] == [1, 1]
            assert node.consensus.barriers <= barriers_before + 2
            may_end.set()
            assert not (await stream.replies(1))[2].get.record.version

    run(scenario)


def test_stream_ending_mid_message_completes_accepted_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange_module, "_DECODE_S_MAX", 0.0)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            submit = node.node.submit
            node.node.submit = lambda batch: (submit(batch), node.server._exchange.end())
            await stream.send(*[commit(n) for n in range(1, 21)])
            assert (await stream.replies(1))[1].commit.commit_ts == 1
            assert await stream.end() == (grpc.StatusCode.OK, None)

    run(scenario)


@over_both_transports
def test_large_replies_are_split_across_messages(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (_, stream):
            text = '"' + "x" * 1_000_000 + '"'
            for number in (1, 2, 3):
                await stream.round_trip(commit(number, text, key=f"k{number}"))
            fields = {"namespace": "ns", "agent_id": "a", "keys": ["k1", "k2", "k3"]}
            replies = await stream.round_trip(*[{"id": n, "get_many": fields} for n in range(1, 6)])
            for reply in replies.values():
                assert [len(record.value.json) for record in reply.get_many.records] == [
                    len(text)
                ] * 3

    run(scenario)


def test_commit_replies_with_many_versions_are_split(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_server.rpc.backpressure.replies._COMMITTED_BYTES_MAX", 40)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            operations = [operation("a", key, "1") for key in "xyz"]
            calls = [commit(n) for n in range(1, 8)]
            for call in calls:
                call["commit"]["operations"] = operations
            await stream.send(*calls, get(8))
            while len(node.consensus.held) < 8:
                await asyncio.sleep(0)
            node.consensus.release()
            replies = await stream.replies(8)
            assert [replies[n].commit.versions for n in range(1, 8)] == [
                [n] * 3 for n in range(1, 8)
            ]

    run(scenario)


def test_commit_replies_with_long_keys_are_split(tmp_path):
    """Together they are larger than any message may be."""

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            node.consensus.hold = True
            entry = {**operation("a", "k" * 1000, "1"), "action": "ACTION_APPEND"}
            for number in range(1, 46):
                call = commit(number)
                call["commit"]["operations"] = [entry] * 100
                await stream.send(call)
            while len(node.consensus.held) < 45:
                await asyncio.sleep(0)
            node.consensus.release()
            replies = await stream.replies(45)
            assert {len(reply.commit.results) for reply in replies.values()} == {100}

    run(scenario)


def test_large_message_yields_to_the_event_loop(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange_module, "_DECODE_S_MAX", 0.0)

    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            batch_sizes, submit = [], node.node.submit

            def spy(commits):
                batch_sizes.append(len(commits))
                submit(commits)

            node.node.submit = spy
            replies = await stream.round_trip(*[commit(number) for number in range(1, 21)])
            assert [replies[number].commit.commit_ts for number in replies] == list(range(1, 21))
            assert batch_sizes == [1] * 20

    run(scenario)


def test_client_that_reads_no_replies_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_server.rpc.backpressure.response_budget._GIVE_UP_S", 0.0)

    async def one_message():
        yield EXCHANGE.request(calls=[get(1)]).SerializeToString()
        await asyncio.sleep(60)

    class BlockedContext:
        """A context whose writes block forever."""

        error = None
        requests = one_message()

        def peer(self):
            return "blocked"

        def invocation_metadata(self):
            return ()

        async def read(self):
            return await anext(self.requests)

        def peer_identities(self):
            return None

        async def write(self, _):
            await asyncio.sleep(60)

        async def abort(self, code, text, trailing):
            self.abort_code = code
            raise grpc.aio.AbortError

    async def scenario():
        async with serving(tmp_path) as node:
            context, response_budget = BlockedContext(), ResponseBudget(print)
            reads = Reads(node.node, Pacer(lambda: False, response_budget), lambda: 0)
            exchange = Exchange(
                node.server.methods, reads, RequestBudget(dict, print), response_budget
            )
            serve_task = asyncio.create_task(exchange.serve(context, UNRESTRICTED))
            while not serve_task.done():
                response_budget.sweep()
                await asyncio.sleep(0)
            with pytest.raises(grpc.aio.AbortError):
                await serve_task
            assert context.abort_code is grpc.StatusCode.DEADLINE_EXCEEDED
            assert response_budget.unsent_bytes == 0

    run(scenario)


@pytest.mark.linux
@over_both_transports
def test_idle_stream_does_not_retain_its_last_message(tmp_path):
    async def scenario():
        async with open_exchange(tmp_path) as (node, stream):
            large_call = get(1, key="k" * 3_000_000)
            await stream.round_trip(large_call)
            before_bytes, idle_streams = allocated_bytes(), [Stream(node) for _ in range(8)]
            for other_stream in idle_streams:
                assert reason((await other_stream.round_trip(large_call))[1]) == "REASON_TOO_LARGE"
            assert allocated_bytes() - before_bytes < 6_000_000

    run(scenario)
