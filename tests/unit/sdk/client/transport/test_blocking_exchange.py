"""The blocking `Exchange` stream batches concurrent calls and routes replies to their callers."""

import threading
import time
from queue import SimpleQueue
from unittest.mock import Mock

import grpc
import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse._client.session.retry import RetryState
from statehouse._client.transport import blocking_exchange as exchange_module
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse._client.transport.framing import ExchangeClosed, ReplyLost, TooLargeForExchange
from statehouse.errors import ConflictError, StatehouseError
from statehouse.limits import EXCHANGE_CALLS_MAX, MESSAGE_BYTES_MAX
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.fake_cluster import FakeCluster, Reject, Stall
from tests.helpers.waiting import TIMEOUT_S, eventually


class StreamError(grpc.RpcError, grpc.Call):
    """A gRPC error that ends a stream with this code."""

    def __init__(self, code):
        self._code = code

    def code(self):
        return self._code

    def details(self):
        return ""

    def trailing_metadata(self):
        return ()

    add_callback = cancel = initial_metadata = is_active = time_remaining = None


StreamError.__abstractmethods__ = frozenset()


class FakeChannel:
    """A fake channel through which the test receives messages, replies and ends the stream."""

    def __init__(self):
        self._end_signals = SimpleQueue()

    def stream_stream(self, path, serializer, deserializer):
        self.receive = deserializer
        return self._start

    def _start(self, messages, metadata):
        self._messages = messages
        return self

    def __iter__(self):
        return self

    def __next__(self):
        end = self._end_signals.get()
        raise StopIteration if end is None else end

    def cancel(self):
        self._end_signals.put(StreamError(grpc.StatusCode.CANCELLED))

    def end(self, code=None):
        self._end_signals.put(None if code is None else StreamError(code))

    def take(self):
        """The calls of the next message."""
        return state.ExchangeRequest.FromString(next(self._messages)).calls

    def reply(self, *numbers):
        replies = [state.Reply(id=n, get=state.GetResponse(served_at=n)) for n in numbers]
        assert self.receive(state.ExchangeResponse(replies=replies).SerializeToString())


@pytest.fixture
def wire():
    return FakeChannel()


@pytest.fixture
def exchange(wire):
    exchange = Exchange(wire)
    yield exchange
    exchange.close()


class Caller(threading.Thread):
    """One call in its own thread. `result` is its reply or error."""

    def __init__(self, exchange, key="k", timeout_s=60.0, limit_s=0.0):
        super().__init__()
        self._call = lambda: exchange.call("get", state.GetRequest(key=key), timeout_s, limit_s)
        before = len(exchange._pending)
        self.start()
        while len(exchange._pending) == before and self.is_alive():
            time.sleep(0.001)

    def run(self):
        try:
            self.result = self._call()
        except Exception as error:
            self.result = error

    def end(self):
        self.join(TIMEOUT_S)
        assert not self.is_alive()
        return self.result


class TestOneStream:
    def test_queued_calls_share_a_message(self, wire, exchange):
        callers = [Caller(exchange, f"k{number}") for number in range(5)]
        calls = wire.take()
        assert [call.get.key for call in calls] == [f"k{number}" for number in range(5)]
        wire.reply(*[call.id for call in calls])
        assert [caller.end().get.served_at for caller in callers] == [call.id for call in calls]

    def test_single_call_is_sent_immediately(self, wire, exchange):
        first = Caller(exchange)
        assert len(wire.take()) == 1
        second = Caller(exchange)
        (call,) = wire.take()
        wire.reply(call.id)
        second.end()
        wire.reply(1)
        first.end()

    def test_replies_may_arrive_in_any_order_and_grouping(self, wire, exchange):
        callers = [Caller(exchange) for _ in range(4)]
        ids = [call.id for call in wire.take()]
        wire.reply(ids[3], ids[1])
        wire.reply(ids[0])
        wire.reply(ids[2])
        assert [caller.end().id for caller in callers] == ids

    def test_message_call_count_is_bounded(self, wire, exchange, monkeypatch):
        monkeypatch.setattr(exchange_module, "EXCHANGE_CALLS_MAX", 2)
        callers = [Caller(exchange) for _ in range(5)]
        sizes = []
        for _ in range(3):
            calls = wire.take()
            sizes.append(len(calls))
            wire.reply(*[call.id for call in calls])
        assert sizes == [2, 2, 1]
        for caller in callers:
            caller.end()

    def test_message_size_is_bounded_but_admits_one_large_call(self, wire, exchange, monkeypatch):
        monkeypatch.setattr(exchange_module.framing, "FULL_BYTES", 100)
        callers = [Caller(exchange, "x" * size) for size in (10, 500, 10, 10)]
        sizes = []
        for _ in range(3):
            calls = wire.take()
            sizes.append(len(calls))
            wire.reply(*[call.id for call in calls])
        assert sizes == [1, 1, 2]
        for caller in callers:
            caller.end()

    def test_oversized_call_is_rejected(self, exchange):
        request = state.GetRequest(key="x" * MESSAGE_BYTES_MAX)
        with pytest.raises(TooLargeForExchange):
            exchange.call("get", request, 1.0)

    def test_late_reply_is_dropped(self, wire, exchange):
        late_caller = Caller(exchange, timeout_s=0.05)
        (call,) = wire.take()
        assert isinstance(late_caller.end(), TimeoutError)
        wire.reply(call.id, 12345)
        assert isinstance(late_caller.result, TimeoutError)

    def test_stuck_call_times_out_although_later_calls_get_replies(self, wire, exchange):
        stuck = Caller(exchange, timeout_s=0.2, limit_s=600.0)

        def has_ended_after_another_reply():
            later = Caller(exchange)
            wire.reply(wire.take()[-1].id)
            later.end()
            return not stuck.is_alive()

        eventually(has_ended_after_another_reply)
        assert isinstance(stuck.end(), TimeoutError)

    @pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, None], ids=str)
    def test_stream_end_fails_every_call(self, wire, exchange, code):
        callers = [Caller(exchange) for _ in range(3)]
        wire.take()
        wire.end(code)
        for caller in callers:
            error = caller.end()
            assert isinstance(error, ReplyLost)
            assert (error.error and error.error.code()) == code
        with pytest.raises(ExchangeClosed):
            exchange.call("get", state.GetRequest(), 1.0)

    def test_close_ends_calls_and_messages(self, wire, exchange):
        caller = Caller(exchange)
        wire.take()
        exchange.close()
        assert isinstance(caller.end(), ReplyLost)
        assert next(wire._messages, None) is None

    def test_idle_stream_closes_unless_a_caller_is_waiting(self, wire, exchange, monkeypatch):
        monkeypatch.setattr(exchange_module.framing, "IDLE_S", 0.02)
        caller = Caller(exchange)
        (call,) = wire.take()
        outgoing = exchange._outgoing = Mock(wraps=exchange._outgoing)
        sender = threading.Thread(target=lambda: next(wire._messages, None))
        sender.start()
        eventually(lambda: outgoing.get.call_count > 2, description="two idle periods")
        assert sender.is_alive()
        assert not exchange.ended
        wire.reply(call.id)
        caller.end()
        sender.join(TIMEOUT_S)
        assert exchange.ended
        with pytest.raises(ExchangeClosed):
            exchange.call("get", state.GetRequest(), 1.0)


@pytest.fixture
def client(blocking):
    """A synchronous client. The asyncio exchange is tested separately."""
    return blocking


def put(client, key="k", value=1):
    with client.begin_transaction() as tx:
        tx.write("a", key, value)
    return tx.commit_ts


def stream_to(client, node):
    return client._session.nodes.transport._channels[node.address]._exchange


class TestThroughTheClient:
    def test_commits_and_reads_share_one_stream(self, client, fake):
        put(client)
        client.get_state("a", "k")
        client.get_many("a", ["k", "j"])
        first = stream_to(client, fake.nodes[0])
        client.get_state("a", "j")
        assert fake.nodes[0].messages == [1, 1, 1, 1]
        assert stream_to(client, fake.nodes[0]) is first

    def test_each_thread_gets_its_own_response(self, client, fake):
        mismatches = []

        def work(number):
            for iteration in range(10):
                put(client, f"k{number}", [number, iteration])
                record = client.get_state("a", f"k{number}")
                if (record.value, record.version) != ([number, iteration], iteration + 1):
                    mismatches.append((number, iteration, record))

        threads = [threading.Thread(target=work, args=(number,)) for number in range(16)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert mismatches == []
        assert fake.state.commit_ts == 160
        assert max(fake.state.executed.values()) == 1

    def test_conflict_fails_only_its_own_call(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", None, Reject(common.REASON_CONFLICT), None)
        outcomes = []

        def work(number):
            try:
                outcomes.append(put(client, f"k{number}"))
            except ConflictError as error:
                outcomes.append(type(error))

        threads = [threading.Thread(target=work, args=(number,)) for number in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(map(str, outcomes)) == ["2", "3", str(ConflictError)]

    def test_unanswered_call_does_not_block_others(self, client, fake, monkeypatch):
        monkeypatch.setattr(RetryState, "_attempt_timeout_s", 30.0)
        put(client)
        fake.nodes[0].script("Get", Stall())
        stalled_thread = threading.Thread(target=client.get_state, args=("a", "k"))
        stalled_thread.start()
        while fake.nodes[0].count("Get") == 0:
            time.sleep(0.001)
        put(client, "j")
        assert stalled_thread.is_alive()
        fake.elect(fake.nodes[1])
        fake.nodes[0].stop()
        stalled_thread.join()

    def test_idle_stream_is_reopened(self, client, fake, monkeypatch):
        monkeypatch.setattr(exchange_module.framing, "IDLE_S", 0.02)
        put(client)
        first = stream_to(client, fake.nodes[0])
        while not first.ended:
            time.sleep(0.001)
        assert put(client) == 2
        assert fake.nodes[0].count("Commit") == 2

    def test_stream_closed_by_the_node_is_reopened(self, client, fake):
        put(client)
        fake.nodes[0].stop()
        fake.nodes[0].start()
        assert put(client) == 2

    def test_close_fails_calls_in_other_threads_with_a_clear_error(self, fake):
        client = Statehouse(fake.url, timeout=20)
        put(client)
        fake.nodes[0].script("Get", Stall())
        errors_seen = []

        def work():
            try:
                client.get_state("a", "k")
            except StatehouseError as error:
                errors_seen.append(str(error))

        thread = threading.Thread(target=work)
        thread.start()
        while fake.nodes[0].count("Get") == 0:
            time.sleep(0.001)
        client.close()
        thread.join(TIMEOUT_S)
        assert errors_seen == ["this client is closed; create a new Statehouse()"]

    def test_no_thread_outlives_its_client(self, fake):
        before = {thread.name for thread in threading.enumerate()}
        with Statehouse(fake.url) as client:
            put(client)
            assert "statehouse-exchange" in {thread.name for thread in threading.enumerate()}
        deadline_s = time.monotonic() + 60
        while "statehouse-exchange" in {thread.name for thread in threading.enumerate()} - before:
            assert time.monotonic() < deadline_s
            time.sleep(0.01)


def test_client_and_server_limits_match():
    from statehouse_server.core import limits

    assert limits.EXCHANGE_CALLS_MAX == EXCHANGE_CALLS_MAX


def test_client_fails_over_if_a_new_stream_fails_before_its_first_call(monkeypatch):
    monkeypatch.setattr("statehouse._client.transport.channel.CONNECTED_S", 1000.0)
    fake = FakeCluster(3)
    old_leader, new_leader, _ = fake.nodes
    try:
        with Statehouse(fake.url) as client:
            client.put("a", "k", 1)
            node_channel = client._session._channels.channel(old_leader.address)
            open_exchange = node_channel.exchange
            first_exchange = open_exchange()
            old_leader.stop()
            fake.elect(new_leader)
            eventually(lambda: first_exchange.ended)
            reopened = []

            def open_and_wait_for_failure():
                assert not reopened, "the client keeps opening streams to a dead node"
                reopened.append(open_exchange())
                eventually(lambda: reopened[0].ended)
                return reopened[0]

            monkeypatch.setattr(node_channel, "exchange", open_and_wait_for_failure)
            assert client.put("a", "k", 2) == 2
            assert reopened
    finally:
        for node in fake.nodes[1:]:
            node.stop()
