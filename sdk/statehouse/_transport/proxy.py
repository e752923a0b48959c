"""Passes calls of clients that cannot encrypt on to a cluster, from a socket of this machine."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import grpc

from statehouse._transport.aio import AsyncTransport
from statehouse._transport.channel import CONNECT_TIMEOUT_S, OPTIONS
from statehouse._transport.failure import FailedAttempt
from statehouse.errors import StatehouseError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator

    from statehouse._transport.aio import AsyncNodeChannel
    from statehouse.config import ClientConfig

_PRIVATE: Final = 0o177
_PATIENCE_S: Final = 10.0
"""How long a call waits for a node: these clients do not try again."""
_PAUSE_S: Final = 0.2


class Proxy(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # only the stubs know parameters
    """Whoever may open the socket is the user of the credentials."""

    def __init__(self, config: ClientConfig) -> None:
        self._transport = AsyncTransport(config.credentials)
        # It does not see what its clients write, or take from a node.
        self._transport.is_bound = True
        self._endpoints = deque(config.endpoints)
        """The first is the one in use: a node keeps the transactions that were begun there."""

    async def serve(self, path: str) -> None:
        """Serves at this path, for the user of this process only, until it is cancelled."""
        server = grpc.aio.server(options=OPTIONS)
        server.add_generic_rpc_handlers((self,))
        mask = os.umask(_PRIVATE)
        try:
            server.add_insecure_port(f"unix:{path}")
        except RuntimeError as error:
            raise StatehouseError(f"cannot listen at {path}: {error}") from None
        finally:
            os.umask(mask)
        await server.start()
        try:
            await server.wait_for_termination()
        finally:
            await server.stop(None)
            await self._transport.close()

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Takes every method: on the wire all kinds of calls are alike."""
        handler: Any = partial(self._pass_on, handler_call_details.method)
        return grpc.stream_stream_rpc_method_handler(handler)

    async def _pass_on(
        self, method: str, requests: AsyncIterator[bytes], context: Any
    ) -> AsyncGenerator[bytes, None]:
        try:
            channel = await self._connected()
        except FailedAttempt as failure:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(failure))
        start = channel.grpc_channel.stream_stream(method)
        timeout_s = context.time_remaining()
        try:
            async for message in start(requests, timeout=timeout_s, metadata=channel.metadata):
                channel.used_s = time.monotonic()
                yield message
        except grpc.aio.AioRpcError as error:
            # It may have been carried out: only the client knows what may be repeated.
            self._transport.failure(channel, error)
            trailing: Any = error.trailing_metadata()
            await context.abort(error.code(), error.details(), tuple(trailing))

    async def _connected(self) -> AsyncNodeChannel:
        """The channel to the node in use, or to the next one that answers; FailedAttempt."""
        give_up_at_s = time.monotonic() + _PATIENCE_S
        while True:
            channel = self._transport.channel(self._endpoints[0])
            if channel.is_connected(time.monotonic()):
                return channel
            try:
                return await self._transport.connect(channel.address, CONNECT_TIMEOUT_S)
            except FailedAttempt:
                if time.monotonic() > give_up_at_s:
                    raise
                self._endpoints.rotate(-1)
                await asyncio.sleep(_PAUSE_S)
