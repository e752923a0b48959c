"""Refuses invalid tokens over connections that all requests share.

A token's own client needs a TLS handshake, which costs this process and the node many times what a
call does. Anyone can send tokens, so only those that no node has refused get a client.
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any, Final

import grpc
from statehouse_proto.services import CLUSTER_SERVICE, methods

from statehouse._client.transport import status_codes
from statehouse._client.transport.channel import (
    CONNECT_TIMEOUT_S,
    channel_credentials,
    metadata_of,
    open_channel,
)
from statehouse.config import Credentials
from statehouse.errors import InvalidRequestError, NotAuthenticatedError

CHECKS_MAX: Final = 64
"""Checks in progress. Others wait here, so that a timeout means a slow node, not a long queue."""
_RELOAD_S: Final = 1.0
_PAUSE_S: Final = 1.0
"""How long tokens pass unchecked after no node has answered, so that no queue builds up."""
_STATUS_METHOD: Final = methods(CLUSTER_SERVICE)["Status"].path


class TokenScreen:
    """Asks a node about each new token. Passing grants nothing: the token's client asks again."""

    def __init__(self, find_cluster: Callable[[], tuple[tuple[str, ...], str]]) -> None:
        """`find_cluster` returns the nodes' addresses and their CA. It may read files."""
        self._find_cluster = find_cluster
        self._addresses: tuple[str, ...] = ()
        self._ca = ""
        self._channels: dict[tuple[str, str], Any] = {}
        """By address and CA. Those of an earlier CA stay open, for their calls in flight."""
        self._last_responder = ""
        self._slots = asyncio.Semaphore(CHECKS_MAX)
        self._reload_lock = asyncio.Lock()
        self._reload_at_s = self._paused_until_s = -math.inf

    async def check(self, token: str) -> None:
        """Raise NotAuthenticatedError if a node refuses the token. Return if none can tell."""
        async with self._slots:
            if time.monotonic() < self._paused_until_s:
                return
            await self._reload()
            for address in sorted(self._addresses, key=lambda each: each != self._last_responder):
                if await self._accepts(address, token):
                    return
            self._paused_until_s = time.monotonic() + _PAUSE_S

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()

    async def _accepts(self, address: str, token: str) -> bool:
        """Return False if the node is down or cannot tell, and raise if it refuses the token."""
        call = self._channel(address).unary_unary(_STATUS_METHOD)
        metadata = metadata_of(Credentials(self._ca, token=token))
        try:
            await call(b"", timeout=CONNECT_TIMEOUT_S, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            refusal = status_codes.rpc_failure(error, address).error
            if isinstance(refusal, NotAuthenticatedError):
                self._last_responder = address
                raise refusal from None
            # A user who is over a quota is known, and must not pause the checks of others.
            if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:
                return False
        self._last_responder = address
        return True

    def _channel(self, address: str) -> Any:
        if (address, self._ca) not in self._channels:
            credentials = channel_credentials(Credentials(self._ca))
            channel = open_channel(grpc.aio, address, credentials, CONNECT_TIMEOUT_S)
            self._channels[address, self._ca] = channel
        return self._channels[address, self._ca]

    async def _reload(self) -> None:
        """Follow a rotation of the CA."""
        async with self._reload_lock:
            if time.monotonic() < self._reload_at_s:
                return
            try:
                self._addresses, self._ca = await asyncio.to_thread(self._find_cluster)
            except InvalidRequestError:  # The token's client reports the missing file.
                self._addresses = ()
            self._reload_at_s = time.monotonic() + _RELOAD_S
