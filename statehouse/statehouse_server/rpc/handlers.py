"""Wraps service methods as gRPC handlers: parsing, deadlines, errors, encoding.

A service method returns a response or raises `RequestError`. Invalid bytes become
INVALID_ARGUMENT; a bug becomes INTERNAL with an id that the log explains.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, nullcontext
from typing import TYPE_CHECKING, Any, NoReturn

import grpc

from statehouse_server.core import limits
from statehouse_server.core.errors import LimitExceeded, Reason, RequestError
from statehouse_server.logs import Log
from statehouse_server.rpc.auth.authorization import UNRESTRICTED
from statehouse_server.rpc.backpressure.calls import only_request
from statehouse_server.rpc.wire import status_codes
from statehouse_server.rpc.wire.requests import decoded

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable

    from google.protobuf.message import Message
    from statehouse_proto.services import Method

    from statehouse_server.rpc.auth.authentication import AccessController
    from statehouse_server.rpc.auth.authorization import Caller
    from statehouse_server.rpc.backend import Counts, MethodCounts
    from statehouse_server.rpc.backpressure.request_budget import Inbox
    from statehouse_server.rpc.backpressure.response_budget import Outbox

_log = Log("rpc")

Context = grpc.aio.ServicerContext[Any, Any]
Unary = Callable[..., Awaitable["Message"]]
Streaming = Callable[..., "AsyncGenerator[Message | bytes, None]"]
"""It may yield encoded messages."""

_DELAY_S_MAX = 1.0
_DELAYED_MAX = 1024
"""Refusals that are held back at once."""
_PAUSE_S_MAX = 4.0
"""How long a stream rests whose user has used up a quota; longer ones would look dead."""
_CALL_TIME_S_MAX = limits.CALL_TIME_MS_MAX / 1000
_EXPANDING_BYTES_MIN = 64 * 1024


class Handlers:
    """Makes the handlers of one node, whose requests and responses share its memory."""

    def __init__(
        self,
        inbox: Inbox,
        outbox: Outbox,
        counts: Counts,
        controller: AccessController | None = None,
    ) -> None:
        """guard: judges all calls; None: everybody may do everything."""
        self._inbox = inbox
        self._outbox = outbox
        self._counts = counts
        self._controller = controller
        self._delayed = 0
        self._expanding = asyncio.Lock()

    def unary(
        self,
        method: Method,
        answer: Unary,
        *,
        late: Reason = Reason.DEADLINE_EXCEEDED,
        prefix: str = "",
        names_connection: bool = False,
        names_caller: bool = False,
        is_large: bool = False,
        expands: bool = False,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """A handler for one request and one small response.

        late: the reason reported when time runs out.
        prefix: starts the text of every refusal.
        names_connection: `answer` takes the client's connection as a second argument.
        names_caller: it takes the caller instead.
        is_large: requests may take megabytes, so few of them are read at a time.
        expands: decoded they may take ten times as much, so one of them is answered at a time.
        """

        async def handle(payload: bytes, context: Context, caller: Caller) -> bytes:
            client = context.peer()
            self._inbox.took(client, payload)
            try:
                request, payload = decoded(method.request, payload), b""
                self._judge(caller, method, request)
                async with asyncio.timeout(_time_left_s(context)):
                    more = (caller,) if names_caller else (client,) if names_connection else ()
                    answering = answer(request, *more)
                    # It may take megabytes: what answers it keeps it as long as it must.
                    request = b""
                    response = await answering
                encoded = _encoded(method, response)
                if caller.is_restricted:
                    caller.spend_sent(len(encoded))
                return encoded
            except Exception as error:
                failure = failure_of(method, error, late)
            # gRPC keeps this frame until the garbage is collected: without the request.
            request = payload = b""
            await self._delay(failure)
            return await refuse(context, failure, prefix)

        async def handle_alone(payload: bytes, context: Context, caller: Caller) -> bytes:
            # Until its turn comes, the request counts as one that is still arriving.
            async with self._expanding if len(payload) >= _EXPANDING_BYTES_MIN else nullcontext():
                answering, payload = handle(payload, context, caller), b""
                return await answering

        take = handle_alone if expands else handle

        async def serve(requests: AsyncIterable[bytes], context: Context) -> bytes:
            caller = await self._caller(context, method, prefix)
            # No variable here may hold the request: see above.
            if not is_large:
                return await take(await only_request(context), context, caller)
            reading = self._inbox.large_request(context.peer(), requests)
            return await take(await reading, context, caller)

        # To the client a stream of one message is the same as a single request.
        counts = self._counts.of_method(method.path)
        return grpc.stream_unary_rpc_method_handler(counted(counts, serve))

    def read(
        self, method: Method, answer: Unary, *, prefix: str = "", names_caller: bool = False
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """A handler for one request and one response that may take megabytes."""

        async def answer_once(
            request: Any, *caller: Caller
        ) -> AsyncGenerator[Message | bytes, None]:
            await self._outbox.room()
            async with asyncio.timeout(_CALL_TIME_S_MAX):
                response = await answer(request, *caller)
            yield response

        # To the client a stream of one message is the same as a single response.
        return self.stream(method, answer_once, prefix=prefix, names_caller=names_caller)

    def stream(
        self,
        method: Method,
        answer: Streaming,
        *,
        late: Reason = Reason.DEADLINE_EXCEEDED,
        prefix: str = "",
        names_caller: bool = False,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """A handler for one request and a stream of responses; parameters as for `unary`."""

        async def handle(_requests: AsyncIterable[bytes], context: Context) -> None:
            caller = await self._caller(context, method, prefix)
            payload = await only_request(context)
            self._inbox.took(context.peer(), payload)
            deadline = asyncio.timeout(context.time_remaining())
            try:
                request, payload = decoded(method.request, payload), b""
                self._judge(caller, method, request)
                more = (caller,) if names_caller else ()
                count = caller.following() if _is_endless(request) else nullcontext()
                async with deadline, aclosing(answer(request, *more)) as messages:
                    with count:
                        async for message in messages:
                            caller.recheck()
                            encoded = _encoded(method, message)
                            await self._outbox.write(context, encoded, deadline)
                            pause_s = caller.spend_sent(len(encoded))
                            if pause_s:
                                await asyncio.sleep(min(pause_s, _PAUSE_S_MAX))
                return
            except Exception as error:
                failure = failure_of(method, error, late)
            request = payload = b""  # As in `unary`.
            await self._delay(failure)
            await refuse(context, failure, prefix)

        counts = self._counts.of_method(method.path)
        return grpc.stream_stream_rpc_method_handler(counted(counts, handle))

    async def _delay(self, failure: RequestError) -> None:
        """Holds back a refusal by a quota until something is left.

        A refusal costs nearly as much as an answer, so a client that does not wait harms others.
        """
        if failure.retry_after_ms and self._delayed < _DELAYED_MAX:
            self._delayed += 1
            try:
                # Each waits longer than the one before, so that they do not all return at once.
                delay_s = failure.retry_after_ms / 1000 * self._delayed
                await asyncio.sleep(min(delay_s, _DELAY_S_MAX))
            finally:
                self._delayed -= 1
            failure.retry_after_ms = 1

    async def _caller(self, context: Context, method: Method, prefix: str) -> Caller:
        """Who makes a call, asked before it is read: requests of strangers take no memory."""
        if self._controller is None:
            return UNRESTRICTED
        try:
            return await self._controller.caller(context)
        except Exception as error:
            failure = failure_of(method, error)
        return await refuse(context, failure, prefix)

    def _judge(self, caller: Caller, method: Method, request: Any) -> None:
        if self._controller is not None:
            self._controller.authorize(caller, method.path, request)


def _is_endless(request: Any) -> bool:
    return bool(getattr(request, "follow", False))


def counted(
    counts: MethodCounts, handle: Callable[[Any, Context], Awaitable[Any]]
) -> Callable[[Any, Context], Awaitable[Any]]:
    """`handle`, with its calls counted as they end."""

    async def handle_counted(request: Any, context: Context) -> Any:
        started_s = time.monotonic()
        answer = handle(request, context)
        # gRPC keeps the frame of a refused call until the garbage is collected: see `unary`.
        request = None
        try:
            response = await answer
        except BaseException:
            # It is 0, without a name, until somebody refuses the call: then its client has gone.
            counts.end(getattr(context.code(), "name", "CANCELLED"), started_s)
            raise
        counts.end("OK", started_s)
        return response

    return handle_counted


def failure_of(
    method: Method, error: Exception, late: Reason = Reason.DEADLINE_EXCEEDED
) -> RequestError:
    """The failure to report for an exception; logs bugs."""
    if isinstance(error, RequestError):
        # Its traceback holds the caller's frame, which holds it: a cycle that keeps the request.
        return error.with_traceback(None)
    if isinstance(error, TimeoutError):
        return _too_late(method, late)
    return _bug(method, error)


def _encoded(method: Method, message: Message | bytes) -> bytes:
    """Encodes a message; refuses one that gRPC would not send."""
    encoded = message if isinstance(message, bytes) else message.SerializeToString()
    if len(encoded) > limits.MESSAGE_BYTES_MAX:
        raise RequestError(
            Reason.TOO_LARGE,
            f"{method.name}: one row of the response takes {len(encoded)} bytes, above "
            f"message_bytes_max = {limits.MESSAGE_BYTES_MAX}; ask for less detail",
            limit=LimitExceeded("message_bytes_max", limits.MESSAGE_BYTES_MAX, len(encoded)),
        )
    return encoded


def _time_left_s(context: Context) -> float:
    left = context.time_remaining()
    return _CALL_TIME_S_MAX if left is None else min(left, _CALL_TIME_S_MAX)


async def refuse(context: Context, failure: RequestError, prefix: str = "") -> NoReturn:
    """Ends the call with the failure's code and details."""
    await context.abort(
        status_codes.CODES[failure.reason],
        prefix + status_codes.text_of(failure),
        ((status_codes.DETAILS_KEY, status_codes.details_of(failure)),),
    )
    raise RuntimeError("grpc's abort returned")


def _too_late(method: Method, reason: Reason) -> RequestError:
    if reason is Reason.OUTCOME_UNKNOWN:
        text = "no outcome in time; it may or may not be committed: repeat it with the same op id"
    else:
        text = "not answered in time; nothing was changed: try again"
    return RequestError(reason, f"{method.name}: {text}")


def _bug(method: Method, error: Exception) -> RequestError:
    fault_id = secrets.token_hex(8)
    _log.error("Call failed by a fault", cause=error, method=method.path, fault_id=fault_id)
    return RequestError(
        Reason.INTERNAL,
        f"{method.name}: an internal error; the log of this node explains fault_id={fault_id}",
    )
