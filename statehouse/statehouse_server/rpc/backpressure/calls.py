"""Prevents one client from using up the node's limit on concurrent calls.

gRPC limits only the total, and does so before authentication, so a few connections with idle calls
could take every slot. Calls are therefore counted per connection from the start, and at the limit
the connection with the most calls is closed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import grpc

from statehouse_server.core import limits
from statehouse_server.logs import Log

if TYPE_CHECKING:  # Generic only in the stubs.
    Handler = grpc.RpcMethodHandler[Any, Any]

_log = Log("rpc")

_EOF = grpc.aio.EOF  # type: ignore[attr-defined]  # stubs lack it


class Calls(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # generic only in the stubs
    """Counts the open calls of all services.

    `disconnect` closes a client's connection, given its gRPC peer name.
    """

    def __init__(self, disconnect: Callable[[str], None]) -> None:
        self._disconnect = disconnect
        self._handlers: dict[str, Handler] = {}
        self._per_client: Counter[str] = Counter()
        self._count = 0

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        """The handler of a method, with its calls counted."""
        path = handler_call_details.method
        handler = self._handlers.get(path)
        if handler is None:
            handler = await continuation(handler_call_details)
            if handler is not None:  # The method exists.
                handler = self._handlers[path] = self._counting(handler)
        return handler

    def _counting(self, handler: Handler) -> Handler:
        """Wrap a handler as one that streams requests, which clients cannot distinguish.

        For a unary request, gRPC would not call the handler until the request had arrived.
        """
        behavior: Any = (
            handler.unary_unary
            or handler.unary_stream
            or handler.stream_unary
            or handler.stream_stream
        )

        async def serve(requests: Any, context: Any) -> Any:
            client = context.peer()
            self._begin(client)
            try:
                # No variable here may hold the request: gRPC keeps the frame of a failed call.
                result = behavior(
                    requests if handler.request_streaming else await only_request(context), context
                )
                if not hasattr(result, "__anext__"):
                    return await result
                async for message in result:
                    await context.write(message)
            finally:
                self._end(client)

        make_handler = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )
        return make_handler(serve, handler.request_deserializer, handler.response_serializer)

    def _begin(self, client: str) -> None:
        self._per_client[client] += 1
        self._count += 1
        if self._count > limits.CALLS_MAX:
            ((busiest_client, count),) = self._per_client.most_common(1)
            _log.warning(
                "Disconnected a client with too many calls", client=busiest_client, calls=count
            )
            # Release their slots now, so that no other client is disconnected before they end.
            self._count -= self._per_client.pop(busiest_client)
            self._disconnect(busiest_client)

    def _end(self, client: str) -> None:
        if self._per_client[client]:
            self._per_client[client] -= 1
            self._count -= 1
        if not self._per_client[client]:
            del self._per_client[client]


async def only_request(context: Any) -> Any:
    """Read the single request of a unary call."""
    request = await context.read()
    if request is _EOF:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
    return request
