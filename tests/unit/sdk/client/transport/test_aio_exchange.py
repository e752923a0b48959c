"""The asyncio `Exchange` stream batches concurrent calls and routes each reply to its caller."""

import asyncio
import time
from concurrent import futures
from types import SimpleNamespace

import grpc
import pytest
from statehouse._client.transport import aio_exchange as exchange_module
from statehouse._client.transport.aio_exchange import AsyncExchange
from statehouse._client.transport.framing import ExchangeClosed, ReplyLost, TooLargeForExchange
from statehouse.limits import MESSAGE_BYTES_MAX
from statehouse_proto.v2 import state_pb2 as state

from tests.helpers.waiting import TIMEOUT_S

_END = object()


class FakeChannel:
    """A fake channel through which the test receives messages, replies and ends the stream."""

    def __init__(self):
        self.messages = asyncio.Queue()
        self.write_permits = asyncio.Semaphore(0)
        self.open = True
        self._replies = asyncio.Queue()

    def stream_stream(self, path):
        return lambda metadata: self

    async def write(self, message):
        self.messages.put_nowait(message)
        await self.write_permits.acquire()
        if not self.open:
            raise asyncio.InvalidStateError("the stream has ended")

    async def __aiter__(self):
        while (message := await self._replies.get()) is not _END:
            if isinstance(message, BaseException):
                raise message
            yield message

    async def done_writing(self):
        self.end()

    def cancel(self):
        """Leaves a pending write blocked, as gRPC does while it waits for a connection."""
        self.open = False
        self._replies.put_nowait(asyncio.CancelledError())

    def end(self, code=None):
        self.open = False
        self.write_permits.release()
        self._replies.put_nowait(_END if code is None else grpc.aio.AioRpcError(code, None, None))

    async def take(self):
        """Take the next sent message and return its calls."""
        message = await self.messages.get()
        self.write_permits.release()
        return state.ExchangeRequest.FromString(message).calls

    def reply(self, *numbers):
        self._reply(state.Reply(id=n, get=state.GetResponse(served_at=n)) for n in numbers)

    def _reply(self, replies):
        self._replies.put_nowait(state.ExchangeResponse(replies=replies).SerializeToString())


class Stream:
    """A stream under test, and its fake channel."""

    def __init__(self):
        self.wire = FakeChannel()
        self.exchange = AsyncExchange(self.wire)

    def start_get(self, key="k", timeout_s=20.0):
        return self.exchange.call("get", state.GetRequest(key=key), timeout_s)


class Clock:
    """Replaces the time of an exchange, but not that of its event loop."""

    def __init__(self, exchange, monkeypatch):
        loop = asyncio.get_running_loop()
        self._exchange, self._now_s = exchange, loop.time()
        loop_methods = {
            name: getattr(loop, name) for name in ("call_at", "create_future", "is_closed")
        }
        monkeypatch.setattr(
            exchange, "_loop", SimpleNamespace(time=lambda: self._now_s, **loop_methods)
        )

    def advance(self, duration_s):
        self._now_s += duration_s

    def advance_and_expire(self, duration_s):
        self.advance(duration_s)
        self._exchange._set_timer(self._now_s)
        self._exchange._on_timer()


def with_stream(scenario):
    """Run an async test with a stream on a new event loop, with a 60 s timeout."""

    def test(self, monkeypatch):
        async def main():
            async with asyncio.timeout(TIMEOUT_S):
                stream = Stream()
                try:
                    await scenario(self, stream, monkeypatch)
                finally:
                    await stream.exchange.close()
                assert asyncio.all_tasks() == {asyncio.current_task()}

        asyncio.run(main())

    test.__name__ = scenario.__name__
    return test


class TestMessages:
    @with_stream
    async def test_calls_from_one_loop_iteration_share_a_message(self, stream, monkeypatch):
        pending = [stream.start_get(f"k{number}") for number in range(5)]
        calls = await stream.wire.take()
        assert [call.get.key for call in calls] == [f"k{number}" for number in range(5)]
        stream.wire.reply(*[call.id for call in calls])
        replies = await asyncio.gather(*pending)
        assert [reply.get.served_at for reply in replies] == [call.id for call in calls]

    @with_stream
    async def test_single_call_is_sent_immediately(self, stream, monkeypatch):
        first = stream.start_get()
        assert len(await stream.wire.take()) == 1
        second = stream.start_get()
        (call,) = await stream.wire.take()
        stream.wire.reply(call.id)
        await second
        assert not first.done()

    @with_stream
    async def test_calls_are_batched_while_a_message_is_in_flight(self, stream, monkeypatch):
        pending = [stream.start_get("first")]
        message = await stream.wire.messages.get()
        assert len(state.ExchangeRequest.FromString(message).calls) == 1
        for number in range(4):
            pending.append(stream.start_get(f"k{number}"))
            await asyncio.sleep(0)
        assert stream.wire.messages.empty()
        stream.wire.write_permits.release()
        assert len(await stream.wire.take()) == 4

    @with_stream
    async def test_replies_may_arrive_in_any_order_and_grouping(self, stream, monkeypatch):
        pending = [stream.start_get() for _ in range(4)]
        ids = [call.id for call in await stream.wire.take()]
        stream.wire.reply(ids[3], ids[1])
        stream.wire.reply(ids[0])
        stream.wire.reply(ids[2], 12345)
        assert [(await future).id for future in pending] == ids

    @with_stream
    async def test_message_call_count_is_bounded(self, stream, monkeypatch):
        monkeypatch.setattr(exchange_module, "EXCHANGE_CALLS_MAX", 2)
        pending = [stream.start_get() for _ in range(5)]
        assert [len(await stream.wire.take()) for _ in range(3)] == [2, 2, 1]
        assert not any(future.done() for future in pending)

    @with_stream
    async def test_message_size_is_bounded_but_admits_one_large_call(self, stream, monkeypatch):
        monkeypatch.setattr(exchange_module.framing, "FULL_BYTES", 100)
        pending = [stream.start_get("x" * size) for size in (10, 500, 10, 10)]
        assert [len(await stream.wire.take()) for _ in range(3)] == [1, 1, 2]
        assert not any(future.done() for future in pending)

    @with_stream
    async def test_oversized_call_is_rejected(self, stream, monkeypatch):
        with pytest.raises(TooLargeForExchange):
            stream.start_get("x" * MESSAGE_BYTES_MAX)


class TestTimeoutsAndCancellation:
    @with_stream
    async def test_reply_received_while_the_loop_was_blocked_does_not_time_out(
        self, stream, monkeypatch
    ):
        future = stream.start_get(timeout_s=0.05)
        (call,) = await stream.wire.take()
        time.sleep(0.3)  # Simulates a CPU-bound task.
        # The loop sees the reply one iteration later, as with a socket.
        asyncio.get_running_loop().call_soon(stream.wire.reply, call.id)
        assert (await future).id == call.id

    @with_stream
    async def test_timeout_restarts_while_older_calls_get_replies(self, stream, monkeypatch):
        clock = Clock(stream.exchange, monkeypatch)
        pending = [stream.exchange.call("get", state.GetRequest(), 100, 400) for _ in range(9)]
        clock.advance(150)  # Starting the calls took this long, and they are not sent yet.
        await stream.wire.take()
        for number in range(1, 4):
            clock.advance_and_expire(80)
            stream.wire.reply(number)
            await pending[number - 1]
        assert not any(future.done() for future in pending[3:])
        clock.advance_and_expire(20)
        assert {type(future.exception()) for future in pending[3:]} == {TimeoutError}

    @with_stream
    async def test_replies_to_newer_calls_do_not_delay_a_timeout(self, stream, monkeypatch):
        clock = Clock(stream.exchange, monkeypatch)
        stuck, newer = [stream.exchange.call("get", state.GetRequest(), 100, 400) for _ in range(2)]
        await stream.wire.take()
        clock.advance_and_expire(80)
        stream.wire.reply(2)
        await newer
        clock.advance_and_expire(30)
        assert isinstance(stuck.exception(), TimeoutError)

    @with_stream
    async def test_each_call_has_its_own_deadline(self, stream, monkeypatch):
        long_call = stream.start_get(timeout_s=20)
        short_calls = [stream.start_get(timeout_s=timeout_s) for timeout_s in (0.06, 0.03)]
        calls = await stream.wire.take()
        for future in short_calls:
            with pytest.raises(TimeoutError):
                await future
        stream.wire.reply(*[call.id for call in calls])
        assert (await long_call).id == calls[0].id

    @with_stream
    async def test_cancelled_unsent_call_is_never_sent(self, stream, monkeypatch):
        first = stream.start_get("first")
        await stream.wire.messages.get()
        cancelled, active = stream.start_get("cancelled"), stream.start_get("active")
        cancelled.cancel()
        stream.wire.write_permits.release()
        assert [call.get.key for call in await stream.wire.take()] == ["active"]
        assert not first.done()
        assert not active.done()

    @with_stream
    async def test_no_message_is_sent_if_all_queued_calls_were_cancelled(self, stream, monkeypatch):
        stream.start_get("cancelled").cancel()
        await asyncio.sleep(0.01)
        stream.start_get("active")
        assert [call.get.key for call in await stream.wire.take()] == ["active"]

    @with_stream
    async def test_reply_to_a_cancelled_call_is_dropped(self, stream, monkeypatch):
        future = stream.start_get()
        (call,) = await stream.wire.take()
        future.cancel()
        stream.wire.reply(call.id)
        next_call = stream.start_get()
        (call,) = await stream.wire.take()
        stream.wire.reply(call.id)
        await next_call

    @with_stream
    async def test_abandoned_calls_are_eventually_removed(self, stream, monkeypatch):
        for _ in range(3):
            stream.start_get(timeout_s=0.02).cancel()
        long_call = stream.start_get(timeout_s=0.04)
        with pytest.raises(TimeoutError):
            await long_call
        assert stream.exchange._pending == {}


class TestStreamEnd:
    @with_stream
    async def test_broken_stream_fails_every_call(self, stream, monkeypatch):
        pending = [stream.start_get() for _ in range(3)]
        await stream.wire.take()
        stream.wire.end(grpc.StatusCode.UNAVAILABLE)
        for future in pending:
            with pytest.raises(ReplyLost) as caught:
                await future
            assert caught.value.error.code() is grpc.StatusCode.UNAVAILABLE
        with pytest.raises(ExchangeClosed):
            stream.start_get()

    @with_stream
    async def test_stream_closed_by_the_node_differs_from_a_broken_one(self, stream, monkeypatch):
        future = stream.start_get()
        stream.wire.end()
        with pytest.raises(ReplyLost) as caught:
            await future
        assert caught.value.error is None

    @with_stream
    async def test_close_fails_calls_in_flight(self, stream, monkeypatch):
        future = stream.start_get()
        await stream.exchange.close()
        with pytest.raises(ReplyLost):
            await future
        with pytest.raises(ExchangeClosed):
            stream.start_get()

    @with_stream
    async def test_idle_stream_closes_unless_a_task_is_waiting(self, stream, monkeypatch):
        monkeypatch.setattr(exchange_module.framing, "IDLE_S", 0.02)
        stream.exchange._set_timer(0)
        future = stream.start_get()
        (call,) = await stream.wire.take()
        stream.exchange._on_timer()
        assert not stream.exchange.ended
        stream.wire.reply(call.id)
        await future
        stream.exchange._set_timer(0)
        while stream.wire.open:
            await asyncio.sleep(0.005)
        assert stream.exchange.ended
        with pytest.raises(ExchangeClosed):
            stream.start_get()


def test_replies_received_before_a_failed_write_are_delivered():
    """Uses real gRPC, where read() reports the end of a stream as soon as a write fails."""

    def respond(requests, context):
        for call in state.ExchangeRequest.FromString(next(requests)).calls:
            reply = state.Reply(id=call.id, get=state.GetResponse(served_at=call.id))
            yield state.ExchangeResponse(replies=[reply]).SerializeToString()
        context.abort(grpc.StatusCode.UNAVAILABLE, "on demand")

    async def scenario(channel):
        exchange = AsyncExchange(channel)
        may_continue, read = asyncio.Event(), exchange._call._read

        async def delayed_read():
            message = await read()
            await may_continue.wait()
            return message

        exchange._call._read = delayed_read
        pending = [exchange.call("get", state.GetRequest(), 20.0) for _ in range(3)]
        lost_calls = []
        while not exchange._writing.done():
            await asyncio.sleep(0.01)
            lost_calls.append(exchange.call("get", state.GetRequest(), 20.0))
        may_continue.set()
        assert [(await reply).get.served_at for reply in pending] == [1, 2, 3]
        for call in lost_calls:
            with pytest.raises(ReplyLost):
                await call
        await exchange.close()
        while len(asyncio.all_tasks()) > 1:
            await asyncio.sleep(0.001)

    async def main(port):
        async with (
            asyncio.timeout(TIMEOUT_S),
            grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
        ):
            await scenario(channel)

    class Handlers(grpc.GenericRpcHandler):
        def service(self, call):
            return grpc.stream_stream_rpc_method_handler(respond)

    server = grpc.server(futures.ThreadPoolExecutor(4))
    server.add_generic_rpc_handlers((Handlers(),))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        asyncio.run(main(port))
    finally:
        server.stop(None).wait()
