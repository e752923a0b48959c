"""Forwards calls from a Unix socket to a cluster, for clients that do not support TLS."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial
from typing import Any, Final

import grpc

from statehouse._client.transport.aio import AsyncNodeChannel, AsyncTransport
from statehouse._client.transport.channel import OPTIONS
from statehouse._client.transport.failure import FailedAttempt
from statehouse.config import ClientConfig
from statehouse.errors import StatehouseError

_OWNER_ONLY_UMASK: Final = 0o177
_CONNECT_WAIT_S: Final = 10.0
"""How long a call waits for a reachable node, because these clients do not retry."""
_RECONNECT_DELAY_S: Final = 0.2


class Proxy(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # only the stubs know parameters
    """A gRPC proxy. Any process that can open the socket acts with the proxy's credentials."""

    def __init__(self, config: ClientConfig) -> None:
        self._transport = AsyncTransport(config.credentials)
        # Pin to the cluster immediately: the proxy cannot see what its clients have read or
        # written.
        self._transport.is_cluster_pinned = True
        self._endpoints = deque(config.endpoints)
        """The first is used until it fails, because that node holds the open transactions."""

    async def serve(self, path: str) -> None:
        """Serve on a socket that only this process's user can open, until cancelled."""
        server = grpc.aio.server(options=OPTIONS)
        server.add_generic_rpc_handlers((self,))
        mask = os.umask(_OWNER_ONLY_UMASK)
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
        """Handle every method as a bidirectional stream, since all are alike on the wire."""
        handler: Any = partial(self._forward, handler_call_details.method)
        return grpc.stream_stream_rpc_method_handler(handler)

    async def _forward(
        self, method: str, requests: AsyncIterator[bytes], context: Any
    ) -> AsyncGenerator[bytes, None]:
        try:
            channel = await self._connected_channel()
        except FailedAttempt as failure:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(failure))
        start = channel.grpc_channel.stream_stream(method)
        timeout_s = context.time_remaining()
        try:
            async for message in start(requests, timeout=timeout_s, metadata=channel.authorization):
                channel.used_s = time.monotonic()
                yield message
        except grpc.aio.AioRpcError as error:
            # The call may have taken effect, and only the client knows if a retry is safe.
            await self._transport.failure(channel, error)
            trailing: Any = error.trailing_metadata()
            await context.abort(error.code(), error.details(), tuple(trailing))

    async def _connected_channel(self) -> AsyncNodeChannel:
        """Return the channel to the current node or the next reachable one; else FailedAttempt."""
        give_up_at_s = time.monotonic() + _CONNECT_WAIT_S
        while True:
            channel = self._transport.channel(self._endpoints[0])
            started_s = time.monotonic()
            if channel.is_connected(started_s):
                return channel
            try:
                timeout_s = self._transport.connect_timeout_s(channel.address)
                return await self._transport.connect(channel.address, timeout_s)
            except FailedAttempt:
                # By the attempt's start: this process may have been suspended during it.
                if started_s > give_up_at_s:
                    raise
                self._endpoints.rotate(-1)
                await asyncio.sleep(_RECONNECT_DELAY_S)
