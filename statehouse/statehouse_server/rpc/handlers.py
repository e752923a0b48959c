"""Wraps service methods as gRPC handlers: parsing, deadlines, errors, encoding.

A service method returns a response or raises `RequestError`. Invalid bytes become
INVALID_ARGUMENT. A bug becomes INTERNAL, with an ID that identifies it in the log.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterator
from contextlib import ExitStack, aclosing, contextmanager, nullcontext
from functools import partial
from typing import Any, NoReturn, TypeVar

import grpc
from google.protobuf.message import Message
from statehouse_proto.services import Method

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError, too_large
from statehouse_server.logs import Log
from statehouse_server.rpc.auth.authentication import AccessController
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backend import Counts, MethodCounts
from statehouse_server.rpc.backpressure.calls import only_request
from statehouse_server.rpc.backpressure.request_budget import RequestBudget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.forwarding import Forwarder, RelayedError
from statehouse_server.rpc.wire import status_codes
from statehouse_server.rpc.wire.requests import decoded

_log = Log("rpc")

Context = grpc.aio.ServicerContext[Any, Any]
Unary = Callable[..., Awaitable["Message"]]
Streaming = Callable[..., "AsyncGenerator[Message | bytes, None]"]
"""It may yield encoded messages."""
_Result = TypeVar("_Result")

_DELAY_S_MAX = 1.0
_DELAYED_ERRORS_MAX = 1024
"""The maximum number of quota errors that are delayed concurrently."""
_UNADMITTED_DELAYED_MAX = 64
"""The same for calls that exceed `user_calls_max`. It is lower because a delayed call stays open,
and hundreds of open calls lengthen garbage collection pauses."""
_PAUSE_S_MAX = 4.0
"""The longest pause of a throttled stream. After a longer one, the client would time out."""
_CALL_TIME_S_MAX = limits.CALL_TIME_MS_MAX / 1000
_SERIAL_DECODE_BYTES_MIN = 64 * 1024


class Handlers:
    """Creates a node's gRPC handlers, which share its request and response memory budgets."""

    def __init__(
        self,
        request_budget: RequestBudget | None,
        response_budget: ResponseBudget,
        counts: Counts,
        controller: AccessController | None = None,
        forwarder: Forwarder | None = None,
    ) -> None:
        """Create the factory.

        Args:
            request_budget: None if a call starts only once its whole request has arrived.
            controller: Authorizes all calls. None disables access control.
            forwarder: Relays the calls that another node must serve. None serves all here.
        """
        self._request_budget = request_budget
        self._response_budget = response_budget
        self._counts = counts
        self._controller = controller
        self._forwarder = forwarder
        self._delayed_errors = 0
        self._decode_lock = asyncio.Lock()

    def unary(
        self,
        method: Method,
        respond: Unary,
        *,
        timeout_reason: Reason = Reason.DEADLINE_EXCEEDED,
        prefix: str = "",
        pass_connection: bool = False,
        pass_caller: bool = False,
        is_large: bool = False,
        expands: bool = False,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Create a handler for one request and one small response.

        Args:
            timeout_reason: The error reason for a timeout.
            prefix: Prepended to every error message.
            pass_connection: Pass the client's connection to `respond` as a second argument.
            pass_caller: Pass the caller, as the last argument.
            is_large: Requests may be megabytes, so read only a few at a time.
            expands: Decoding a request may take ten times its size in memory, so process one at a
                time.
        """
        forwarder = self._forwarder

        async def handle(payload: bytes, context: Context, caller: Caller) -> bytes:
            client = context.peer()
            self._record_delivery(client, payload)
            try:
                if forwarder and (member := forwarder.target(method, payload, context)):
                    return await forwarder.unary(member, method, payload, context, caller)
                request, payload = decoded(method.request, payload), b""
                self._authorize(caller, method, request)
                async with asyncio.timeout(_time_left_s(context)):
                    extra_args = (client,) * pass_connection + (caller,) * pass_caller
                    pending = respond(request, *extra_args)
                    # Drop this reference early, because the request may be megabytes.
                    request = b""
                    response = await pending
                encoded = _encoded(method, response)
                if caller.is_restricted:
                    caller.charge_response(len(encoded))
                return encoded
            except Exception as error:
                failure = failure_of(method, error, timeout_reason)
            # gRPC keeps this frame until garbage collection, so drop the request.
            request = payload = b""
            await self._delay(failure)
            return await abort_call(context, failure, prefix)

        async def handle_alone(payload: bytes, context: Context, caller: Caller) -> bytes:
            # While it waits, the request still counts against the request budget.
            async with (
                self._decode_lock if len(payload) >= _SERIAL_DECODE_BYTES_MIN else nullcontext()
            ):
                pending, payload = handle(payload, context, caller), b""
                return await pending

        process = handle_alone if expands else handle

        async def serve(requests: AsyncIterable[bytes], context: Context) -> bytes:
            return await self._admit(context, method, prefix, partial(receive, requests, context))

        async def receive(
            requests: AsyncIterable[bytes], context: Context, caller: Caller
        ) -> bytes:
            # No variable here may hold the request: see above.
            if not is_large or self._request_budget is None:
                return await process(await only_request(context), context, caller)
            request_reader = self._request_budget.large_request(context.peer(), requests)
            return await process(await request_reader, context, caller)

        # To the client a stream of one message is the same as a single request.
        counts = self._counts.of_method(method.path)
        return grpc.stream_unary_rpc_method_handler(with_metrics(counts, serve))

    def read(
        self, method: Method, respond: Unary, *, prefix: str = "", pass_caller: bool = False
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """A handler for one request and one response that may take megabytes."""

        async def respond_once(
            request: Any, *caller: Caller
        ) -> AsyncGenerator[Message | bytes, None]:
            await self._response_budget.wait_for_capacity()
            async with asyncio.timeout(_CALL_TIME_S_MAX):
                response = await respond(request, *caller)
            yield response

        # To the client a stream of one message is the same as a single response.
        return self.stream(method, respond_once, prefix=prefix, pass_caller=pass_caller)

    def stream(
        self,
        method: Method,
        respond: Streaming,
        *,
        timeout_reason: Reason = Reason.DEADLINE_EXCEEDED,
        prefix: str = "",
        pass_caller: bool = False,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """A handler for one request and a stream of responses; parameters as for `unary`."""
        forwarder = self._forwarder

        async def serve(_requests: AsyncIterable[bytes], context: Context) -> None:
            await self._admit(context, method, prefix, partial(handle, context))

        async def handle(context: Context, caller: Caller) -> None:
            payload = await only_request(context)
            self._record_delivery(context.peer(), payload)
            deadline = asyncio.timeout(context.time_remaining())
            try:
                if forwarder and (member := forwarder.target(method, payload, context)):
                    await forwarder.stream(member, method, payload, context, caller)
                    return
                request, payload = decoded(method.request, payload), b""
                self._authorize(caller, method, request)
                extra_args = (caller,) if pass_caller else ()
                is_watch = getattr(request, "follow", False)
                watch_quota = caller.watching() if is_watch else nullcontext()
                async with deadline, aclosing(respond(request, *extra_args)) as messages:
                    with watch_quota, _rechecking_errors(caller):
                        async for message in messages:
                            caller.recheck()
                            encoded = _encoded(method, message)
                            await self._response_budget.write(context, encoded, deadline)
                            pause_s = caller.charge_response(len(encoded))
                            if pause_s:
                                await asyncio.sleep(min(pause_s, _PAUSE_S_MAX))
                return
            except Exception as error:
                failure = failure_of(method, error, timeout_reason)
            request = payload = b""  # As in `unary`.
            await self._delay(failure)
            await abort_call(context, failure, prefix)

        counts = self._counts.of_method(method.path)
        return grpc.stream_stream_rpc_method_handler(with_metrics(counts, serve))

    def _record_delivery(self, client: str, payload: bytes) -> None:
        if self._request_budget is not None:
            self._request_budget.record_delivery(client, payload)

    async def _delay(self, failure: RequestError, delayed_max: int = _DELAYED_ERRORS_MAX) -> None:
        """Delay a quota error until the quota has refilled.

        An error costs nearly as much as a response, so immediate retries would slow other clients.
        """
        if failure.retry_after_ms and self._delayed_errors < delayed_max:
            self._delayed_errors += 1
            try:
                # Each waits longer than the one before, so that they do not all return at once.
                delay_s = failure.retry_after_ms / 1000 * self._delayed_errors
                await asyncio.sleep(min(delay_s, _DELAY_S_MAX))
            finally:
                self._delayed_errors -= 1
            failure.retry_after_ms = 1

    async def _admit(
        self,
        context: Context,
        method: Method,
        prefix: str,
        handle: Callable[[Caller], Awaitable[_Result]],
    ) -> _Result:
        """Authenticate and count a call, then handle it.

        This precedes reading the request, so that rejected clients use no memory.
        """
        if self._controller is None:
            return await handle(UNRESTRICTED)
        with ExitStack() as stack:
            try:
                caller = await self._controller.caller(context)
                stack.enter_context(caller.calling())
            except Exception as error:
                failure = failure_of(method, error)
            else:
                self._response_budget.charge_to(caller)
                return await handle(caller)
        await self._delay(failure, _UNADMITTED_DELAYED_MAX)
        return await abort_call(context, failure, prefix)

    def _authorize(self, caller: Caller, method: Method, request: Any) -> None:
        if self._controller is not None:
            self._controller.authorize(caller, method.path, request)


def with_metrics(
    counts: MethodCounts, handle: Callable[[Any, Context], Awaitable[Any]]
) -> Callable[[Any, Context], Awaitable[Any]]:
    """Wrap `handle` to record the status code and latency of its calls."""

    async def handle_with_metrics(request: Any, context: Context) -> Any:
        started_s = time.monotonic()
        respond = handle(request, context)
        # gRPC keeps the frame of a failed call until garbage collection: see `unary`.
        request = None
        try:
            response = await respond
        except BaseException:
            # Only an aborted call has a StatusCode. Otherwise the client has cancelled the call.
            counts.end(getattr(context.code(), "name", "CANCELLED"), started_s)
            raise
        counts.end("OK", started_s)
        return response

    return handle_with_metrics


def failure_of(
    method: Method, error: Exception, timeout_reason: Reason = Reason.DEADLINE_EXCEEDED
) -> RequestError:
    """The failure to report for an exception; logs bugs."""
    if isinstance(error, RequestError):
        # The traceback forms a reference cycle with the caller's frame, keeping the request alive.
        return error.with_traceback(None)
    if isinstance(error, TimeoutError):
        return _timeout_error(method, timeout_reason)
    return _internal_error(method, error)


@contextmanager
def _rechecking_errors(caller: Caller) -> Iterator[None]:
    """Authorize the call again before it fails, because an error may reveal data such as labels.

    A lagging follower might not learn of a revocation until the call's read barrier.
    """
    try:
        yield
    except RequestError:
        caller.recheck()
        raise


def _encoded(method: Method, message: Message | bytes) -> bytes:
    """Encode a message, or raise RequestError if it exceeds gRPC's size limit."""
    encoded = message if isinstance(message, bytes) else message.SerializeToString()
    if len(encoded) > limits.MESSAGE_BYTES_MAX:
        raise too_large(
            "message_bytes_max",
            len(encoded),
            f"{method.name}: one row of the response takes {len(encoded)} bytes, above "
            f"message_bytes_max = {limits.MESSAGE_BYTES_MAX}; ask for less detail",
        )
    return encoded


def _time_left_s(context: Context) -> float:
    remaining = context.time_remaining()
    return _CALL_TIME_S_MAX if remaining is None else min(remaining, _CALL_TIME_S_MAX)


async def abort_call(context: Context, failure: RequestError, prefix: str = "") -> NoReturn:
    """End the call with the failure's code and details."""
    if isinstance(failure, RelayedError):
        await context.abort(failure.code, failure.message, failure.trailers)
    await context.abort(
        status_codes.CODES[failure.reason],
        prefix + status_codes.text_of(failure),
        ((status_codes.DETAILS_KEY, status_codes.details_of(failure)),),
    )
    raise RuntimeError("grpc's abort returned")


def _timeout_error(method: Method, reason: Reason) -> RequestError:
    if reason is Reason.OUTCOME_UNKNOWN:
        text = "timed out; it may or may not be committed: repeat it with the same op id"
    else:
        text = "timed out; nothing was changed: try again"
    return RequestError(reason, f"{method.name}: {text}")


def _internal_error(method: Method, error: Exception) -> RequestError:
    fault_id = secrets.token_hex(8)
    _log.error(
        "Call failed with an internal error", cause=error, method=method.path, fault_id=fault_id
    )
    return RequestError(
        Reason.INTERNAL,
        f"{method.name}: an internal error; see fault_id={fault_id} in this node's log",
    )
