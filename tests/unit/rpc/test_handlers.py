"""Quota delays and request size handling in the gRPC handlers."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from statehouse_proto.services import STATE_SERVICE, V1_SERVICE, methods
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.node.monitoring.counters import Counts
from statehouse_server.rpc.auth.requirements import nothing
from statehouse_server.rpc.handlers import Handlers
from statehouse_server.rpc.method_spec import MethodSpec


def read(name, handler):
    return MethodSpec(methods(STATE_SERVICE)[name], handler, None, nothing, large_response=True)


def test_quota_error_is_delayed_and_asks_only_for_the_rest_of_the_wait():
    async def scenario():
        handlers, now_s = Handlers(None, None, None), asyncio.get_running_loop().time
        started_s = now_s()
        errors = [RequestError(Reason.OVERLOADED, "", retry_after_ms=25) for _ in range(3)]
        await asyncio.gather(*map(handlers._delay, errors))
        # Each waits longer than the one before it.
        assert now_s() - started_s >= 0.029
        assert [failure.retry_after_ms for failure in errors] == [15, 5, 1]
        # Errors without a retry delay are returned immediately.
        with pytest.raises(StopIteration):
            handlers._delay(RequestError(Reason.OVERLOADED, "the queue is full")).send(None)

    asyncio.run(scenario())


def test_quota_error_of_a_stream_is_delayed_too():
    async def scenario():
        overloaded = RequestError(Reason.OVERLOADED, "", retry_after_ms=50)
        caller = MagicMock(charge_read=Mock(side_effect=overloaded))
        controller = Mock(caller=AsyncMock(return_value=caller))
        handlers = Handlers(Mock(), Mock(), Counts(), controller)
        abort = AsyncMock(side_effect=ConnectionAbortedError)
        context = Mock(abort=abort, read=AsyncMock(return_value=b""))
        context.time_remaining.return_value = None
        context.invocation_metadata.return_value = ()
        with pytest.raises(ConnectionAbortedError):
            await handlers.serving(read("Scan", Mock()))(None, context)
        assert overloaded.retry_after_ms == 40

    asyncio.run(scenario())


def test_user_revoked_during_the_read_barrier_does_not_see_the_error_of_the_read():
    async def scenario():
        caller = MagicMock()
        caller.recheck.side_effect = RequestError(Reason.NOT_AUTHENTICATED, "revoked")
        handlers = Handlers(
            Mock(),
            Mock(wait_for_capacity=AsyncMock()),
            Counts(),
            Mock(caller=AsyncMock(return_value=caller)),
        )
        respond = AsyncMock(side_effect=RequestError(Reason.LABEL_NOT_FOUND, "it has 'secret'"))
        abort = AsyncMock(side_effect=ConnectionAbortedError)
        context = Mock(abort=abort, read=AsyncMock(return_value=b""))
        context.time_remaining.return_value = None
        context.invocation_metadata.return_value = ()
        with pytest.raises(ConnectionAbortedError):
            await handlers.serving(read("Get", respond))(None, context)
        respond.assert_awaited_once()
        assert abort.call_args.args[1] == "revoked"

    asyncio.run(scenario())


def test_expanding_requests_are_processed_one_at_a_time():
    """These are requests that take many times their size in memory once decoded."""

    async def scenario():
        in_flight = []

        async def respond(request):
            in_flight.append(request)
            assert len(in_flight) == 1
            await asyncio.sleep(0)
            in_flight.remove(request)
            return method.response()

        method = methods(V1_SERVICE)["Write"]
        large_request = method.request(key="k" * 100_000).SerializeToString()
        handlers = Handlers(
            Mock(large_request=AsyncMock(return_value=large_request)), Mock(), Counts()
        )
        write = handlers.serving(
            MethodSpec(method, respond, None, nothing, large_request=True, expands=True)
        )
        context = Mock(peer=lambda: "ipv4:127.0.0.1:1")
        context.time_remaining.return_value = None
        context.invocation_metadata.return_value = ()
        assert await asyncio.gather(*[write(None, context) for _ in range(3)]) == [b""] * 3

    asyncio.run(scenario())
