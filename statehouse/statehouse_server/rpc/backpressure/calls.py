"""Keeps room for everybody's calls, however many one client leaves open.

gRPC bounds the calls of a node only all together, and before anybody knows who makes them: a few
connections with idle calls could take all places. So calls count for their connection as soon as
they begin, and when there are too many, the connection with the most of them is ended.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import grpc

from statehouse_server.core import limits
from statehouse_server.logs import Log

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Handler = grpc.RpcMethodHandler[Any, Any]

_log = Log("rpc")

_EOF = grpc.aio.EOF  # type: ignore[attr-defined]  # stubs lack it


class Calls(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # not when it runs
    """The open calls of one node, of all its services.

    disconnect: ends the connection of a client, given as gRPC names it.
    """

    def __init__(self, disconnect: Callable[[str], None]) -> None:
        self._disconnect = disconnect
        self._handlers: dict[str, Handler] = {}
        self._of_clients: Counter[str] = Counter()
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
            if handler is not None:  # There is such a method.
                handler = self._handlers[path] = self._counting(handler)
        return handler

    def _counting(self, handler: Handler) -> Handler:
        """To the client a stream of one request is the same as a single one.

        But gRPC would wait for a single one before it calls the handler.
        """
        answer: Any = (
            handler.unary_unary
            or handler.unary_stream
            or handler.stream_unary
            or handler.stream_stream
        )

        async def serve(requests: Any, context: Any) -> Any:
            client = context.peer()
            self._begin(client)
            try:
                # No variable here may hold the request: gRPC keeps the frame of a refused call.
                answering = answer(
                    requests if handler.request_streaming else await only_request(context), context
                )
                if not hasattr(answering, "__anext__"):
                    return await answering
                async for message in answering:
                    await context.write(message)
            finally:
                self._end(client)

        make = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )
        return make(serve, handler.request_deserializer, handler.response_serializer)

    def _begin(self, client: str) -> None:
        self._of_clients[client] += 1
        self._count += 1
        if self._count > limits.CALLS_MAX:
            ((largest, count),) = self._of_clients.most_common(1)
            _log.warning("Disconnected a client with too many calls", client=largest, calls=count)
            # They end soon: until then they must not cost another client its connection.
            self._count -= self._of_clients.pop(largest)
            self._disconnect(largest)

    def _end(self, client: str) -> None:
        if self._of_clients[client]:
            self._of_clients[client] -= 1
            self._count -= 1
        if not self._of_clients[client]:
            del self._of_clients[client]


async def only_request(context: Any) -> Any:
    """The request of a call that has one."""
    request = await context.read()
    if request is _EOF:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
    return request
