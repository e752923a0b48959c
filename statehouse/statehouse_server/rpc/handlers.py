"""Serves declared methods to gRPC and the local socket: parsing, deadlines, errors, encoding.

A handler returns a response or raises `RequestError`. Invalid bytes become
INVALID_ARGUMENT. A bug becomes INTERNAL, with an ID that identifies it in the log.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterator
from contextlib import ExitStack, aclosing, contextmanager, nullcontext
from contextvars import ContextVar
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
from statehouse_server.rpc.backpressure.quota_delay import QuotaDelay
from statehouse_server.rpc.backpressure.request_budget import RequestBudget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.forwarding import CLUSTER_METHODS, Forwarder, RelayedError, load_name_of
from statehouse_server.rpc.method_spec import MethodSpec
from statehouse_server.rpc.wire import status_codes
from statehouse_server.rpc.wire.requests import decoded
from statehouse_server.slow_callbacks import name_call

_log = Log("rpc")

Context = grpc.aio.ServicerContext[Any, Any]
Serve = Callable[[Any, Context], Awaitable[Any]]
"""Serves one call, given its requests and its context."""
_Result = TypeVar("_Result")

_DELAYED_ERRORS_MAX = 1024
"""The maximum number of quota errors that are delayed concurrently."""
_UNADMITTED_DELAYED_MAX = 64
"""The same for calls that exceed `user_calls_max`. It is lower because a delayed call stays open,
and hundreds of open calls lengthen garbage collection pauses."""
_PAUSE_S_MAX = 4.0
"""The longest pause of a throttled stream. After a longer one, the client would time out."""
_UNARY_LIMIT = "message_bytes_max", limits.MESSAGE_BYTES_MAX
_STREAM_LIMIT = "stream_message_bytes_max", limits.STREAM_MESSAGE_BYTES_MAX
_CALL_TIME_S_MAX = limits.CALL_TIME_MS_MAX / 1000
_SERIAL_DECODE_BYTES_MIN = 64 * 1024

_user: ContextVar[str] = ContextVar("user", default="")
"""The user of the call that this task serves, once it is authenticated."""


class Handlers:
    """Creates a node's gRPC handlers, which share its request and response memory budgets."""

    def __init__(
        self,
        request_budget: RequestBudget | None,
        response_budget: ResponseBudget,
        counts: Counts,
        controller: AccessController | None = None,
        forwarder: Forwarder | None = None,
        on_unexpected: Callable[[Exception], RequestError | None] = lambda error: None,
    ) -> None:
        """Create the factory.

        Args:
            request_budget: None if a call starts only once its whole request has arrived.
            controller: Authenticates all calls. None disables access control.
            forwarder: Relays the calls that another node must serve. None serves all here.
            on_unexpected: Called with each unexpected error; see `Backend.diagnose`.
        """
        self._request_budget = request_budget
        self._response_budget = response_budget
        self._counts = counts
        self._controller = controller
        self._forwarder = forwarder
        self._on_unexpected = on_unexpected
        self._quota_delay = QuotaDelay()
        self._decode_lock = asyncio.Lock()

    def serving(self, spec: MethodSpec) -> Serve:
        """Return the function that serves the method's calls."""
        if spec.method.client_streaming:
            serve = self._bidirectional(spec)
        elif spec.method.server_streaming:
            serve = self._stream(spec, spec.handler)
        elif spec.large_response:
            serve = self._large_response(spec)
        else:
            serve = self._unary(spec)
        return _with_metrics(self._counts.of_method(spec.method.path), serve)

    def for_grpc(self, spec: MethodSpec) -> grpc.RpcMethodHandler[Any, Any]:
        """Like `serving`, as a gRPC handler. To the client, a stream of one is a single message."""
        if spec.method.server_streaming or spec.large_response:
            return grpc.stream_stream_rpc_method_handler(self.serving(spec))
        return grpc.stream_unary_rpc_method_handler(self.serving(spec))

    def _unary(self, spec: MethodSpec) -> Serve:
        """Serve one request and one small response."""
        method, forwarder = spec.method, self._forwarder

        async def handle(payload: bytes, context: Context, caller: Caller) -> bytes:
            client = context.peer()
            self._record_delivery(client, payload)
            try:
                if forwarder and (member := forwarder.target(spec, payload, context)):
                    _log_if_privileged(spec, caller, context, forwarded_to=member.name)
                    return await forwarder.unary(member, spec, payload, context, caller)
                request, payload = decoded(method.request, payload), b""
                name_call(method.name, request, caller.user)
                spec.admit(caller, request)
                if caller.is_restricted:
                    await spec.authorize(caller, request)
                _log_if_privileged(spec, caller, context)
                async with asyncio.timeout(_time_left_s(context)):
                    extra_args = (client,) * spec.pass_connection + (caller,) * spec.pass_caller
                    pending = spec.handler(request, *extra_args)
                    # Drop this reference early, because the request may be megabytes.
                    request = b""
                    response = await pending
                encoded = _encoded(method, response)
                if caller.is_restricted:
                    caller.charge_response(len(encoded))
                return encoded
            except Exception as error:
                failure = failure_of(spec, error, self._on_unexpected)
            # gRPC keeps this frame until garbage collection, so drop the request.
            request = payload = b""
            await self._delay(failure)
            return await abort_call(context, failure, spec.error_prefix)

        async def handle_alone(payload: bytes, context: Context, caller: Caller) -> bytes:
            # While it waits, the request still counts against the request budget.
            async with (
                self._decode_lock if len(payload) >= _SERIAL_DECODE_BYTES_MIN else nullcontext()
            ):
                pending, payload = handle(payload, context, caller), b""
                return await pending

        process = handle_alone if spec.expands else handle

        def serve(requests: AsyncIterable[bytes], context: Context) -> Awaitable[bytes]:
            return self._authenticated(context, spec, partial(receive, requests, context))

        async def receive(
            requests: AsyncIterable[bytes], context: Context, caller: Caller
        ) -> bytes:
            # No variable here may hold the request: see above.
            if not spec.large_request or self._request_budget is None:
                return await process(await only_request(context), context, caller)
            request_reader = self._request_budget.large_request(context.peer(), requests)
            return await process(await request_reader, context, caller)

        return serve

    def _large_response(self, spec: MethodSpec) -> Serve:
        """Serve one request and one response that may take megabytes."""

        async def respond_once(
            request: Any, *caller: Caller
        ) -> AsyncGenerator[Message | bytes, None]:
            await self._response_budget.wait_for_capacity()
            async with asyncio.timeout(_CALL_TIME_S_MAX):
                response = await spec.handler(request, *caller)
            yield response

        return self._stream(spec, respond_once)

    def _stream(
        self, spec: MethodSpec, respond: Callable[..., AsyncGenerator[Message | bytes, None]]
    ) -> Serve:
        """Serve one request and a stream of responses."""
        method, forwarder = spec.method, self._forwarder

        def serve(_requests: AsyncIterable[bytes], context: Context) -> Awaitable[None]:
            return self._authenticated(context, spec, partial(handle, context))

        async def handle(context: Context, caller: Caller) -> None:
            payload = await only_request(context)
            self._record_delivery(context.peer(), payload)
            deadline = asyncio.timeout(context.time_remaining())
            try:
                if forwarder and (member := forwarder.target(spec, payload, context)):
                    _log_if_privileged(spec, caller, context, forwarded_to=member.name)
                    await forwarder.stream(member, spec, payload, context, caller)
                    return
                request, payload = decoded(method.request, payload), b""
                name_call(method.name, request, caller.user)
                spec.admit(caller, request)
                if caller.is_restricted:
                    await spec.authorize(caller, request)
                _log_if_privileged(spec, caller, context)
                extra_args = (caller,) if spec.pass_caller else ()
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
                failure = failure_of(spec, error, self._on_unexpected)
            request = payload = b""  # As in `_unary`.
            await self._delay(failure)
            await abort_call(context, failure, spec.error_prefix)

        return serve

    def _bidirectional(self, spec: MethodSpec) -> Serve:
        """Serve a stream of calls. Its handler checks each of them."""
        forwarder = self._forwarder

        def serve(_requests: AsyncIterable[bytes], context: Context) -> Awaitable[None]:
            return self._authenticated(context, spec, partial(handle, context))

        async def handle(context: Context, caller: Caller) -> None:
            try:
                if forwarder and (member := forwarder.target(spec, b"", context)):
                    await forwarder.exchange(member, spec, context, caller)
                else:
                    await spec.authorize(caller, None)
                    await spec.handler(context, caller)
            except RequestError as failure:
                await abort_call(context, failure, spec.error_prefix)

        return serve

    def _record_delivery(self, client: str, payload: bytes) -> None:
        if self._request_budget is not None:
            self._request_budget.record_delivery(client, payload)

    async def _delay(self, failure: RequestError, delayed_max: int = _DELAYED_ERRORS_MAX) -> None:
        """Delay a quota error, and deduct that time from the wait that it asks of the client."""
        if failure.retry_after_ms and self._quota_delay.errors < delayed_max:
            delay_ms = round(await self._quota_delay.wait() * 1000)
            failure.retry_after_ms = max(failure.retry_after_ms - delay_ms, 1)

    async def _authenticated(
        self, context: Context, spec: MethodSpec, handle: Callable[[Caller], Awaitable[_Result]]
    ) -> _Result:
        """Authenticate and count a call, then handle it.

        This precedes reading the request, so that rejected clients use no memory.
        """
        if self._controller is None:
            self._count_load(context, spec, UNRESTRICTED)
            return await handle(UNRESTRICTED)
        with ExitStack() as stack:
            try:
                caller = await self._controller.caller(context)
                _user.set(caller.user)
                self._count_load(context, spec, caller)
                stack.enter_context(caller.calling())
            except Exception as error:
                failure = failure_of(spec, error, self._on_unexpected)
            else:
                self._response_budget.charge_to(caller)
                return await handle(caller)
        await self._delay(failure, _UNADMITTED_DELAYED_MAX)
        return await abort_call(context, failure, spec.error_prefix)

    def _count_load(self, context: Context, spec: MethodSpec, caller: Caller) -> None:
        """Count a call as a read or as a commit, as the quotas do."""
        # An Exchange counts the calls that it carries. Administration neither reads nor commits.
        if spec.method.client_streaming or spec.method.path in CLUSTER_METHODS:
            return
        if name := load_name_of(context, caller):
            self._counts.load.count(name, not spec.counts_as_read, time.monotonic())


def _log_if_privileged(spec: MethodSpec, caller: Caller, context: Context, **fields: str) -> None:
    """Log a privileged call before it has any effect.

    A node that forwards the call logs it too, because only that node knows the client's address.
    """
    if not spec.is_privileged:
        return
    try:
        caller.check(spec.requires(spec.method.request()))
    except RequestError:
        return  # That was logged as a denial, at a bounded rate. The serving node decides.
    _log.info(
        "Privileged call",
        method=spec.method.name,
        user=caller.user,
        client=context.peer(),
        **fields,
    )


def _with_metrics(counts: MethodCounts, handle: Serve) -> Serve:
    """Wrap `handle` to record the status code and latency of its calls."""

    async def handle_with_metrics(request: Any, context: Context) -> Any:
        started_s = time.monotonic()
        respond = handle(request, context)
        # gRPC keeps the frame of a failed call until garbage collection: see `_unary`.
        request = None
        try:
            response = await respond
        except BaseException:
            # Only an aborted call has a StatusCode. Otherwise the client has cancelled the call.
            counts.end(getattr(context.code(), "name", "CANCELLED"), started_s, _user.get())
            raise
        counts.end("OK", started_s, _user.get())
        return response

    return handle_with_metrics


def failure_of(
    spec: MethodSpec, error: Exception, on_unexpected: Callable[[Exception], RequestError | None]
) -> RequestError:
    """The failure to report for an exception. Logs any that is a bug or a sign of corruption."""
    if isinstance(error, RequestError):
        # The traceback forms a reference cycle with the caller's frame, keeping the request alive.
        return error.with_traceback(None)
    if isinstance(error, TimeoutError):
        return _timeout_error(spec.method, spec.timeout_reason)
    return on_unexpected(error) or _internal_error(spec.method, error)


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
    limit, bytes_max = _STREAM_LIMIT if method.server_streaming else _UNARY_LIMIT
    if len(encoded) > bytes_max:
        raise too_large(
            limit,
            len(encoded),
            f"{method.name}: one row of the response takes {len(encoded)} bytes, above "
            f"{limit} = {bytes_max}; ask for less detail",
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
