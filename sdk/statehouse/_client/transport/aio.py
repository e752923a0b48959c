"""The asyncio transport."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import grpc
from statehouse_proto.services import Method

from statehouse._client.transport import forked_process, status_codes
from statehouse._client.transport.aio_exchange import AsyncExchange
from statehouse._client.transport.channel import (
    LARGE_REPLIES_MAX,
    ChannelPool,
    NodeChannel,
    open_channel,
    remaining_s,
)
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse._client.transport.fast_path.aio import AsyncDialer
from statehouse._shared.threads import in_thread
from statehouse._values.cleanup import Cleanups
from statehouse.config import Credentials

_END_OF_STREAM: Final = grpc.aio.EOF  # type: ignore[attr-defined]  # the stubs lack it
"""Returned by a stream after its last message."""

_closing: Final = Cleanups()
"""Closes replaced channels, even if the call that happened to replace them is cancelled."""


class AsyncNodeChannel(NodeChannel):
    """A channel that tasks share."""

    fast_path: AsyncDialer

    def __init__(
        self, transport: AsyncTransport, address: str, credentials: grpc.ChannelCredentials | None
    ) -> None:
        timeout_s = transport.connect_timeout_s(address)
        super().__init__(address, open_channel(grpc.aio, address, credentials, timeout_s))
        self.fast_path = AsyncDialer(address)
        self._transport = transport
        self._exchange: AsyncExchange | None = None
        self._large_replies = asyncio.Semaphore(LARGE_REPLIES_MAX)
        self.check: asyncio.Future[FailedAttempt | None] | None = None
        """Completes when the connection check in progress ends, with its failure if it has one."""
        self.is_checked = False
        """Whether the last shared check succeeded."""

    def call_on_exchange(
        self, field: str, request: Any, timeout_s: float, limit_s: float
    ) -> asyncio.Future[Any]:
        exchange: AsyncExchange | None = self.preferred_exchange()
        if exchange is None or exchange.ended:
            exchange = self._exchange = AsyncExchange(self.grpc_channel, self.metadata)
        return exchange.call(field, request, timeout_s, limit_s, allows_large_reply=self.is_fast)

    async def call_unary(self, method: Method, request: Any, timeout_s: float) -> Any:
        try:
            start = self.callable_of(method)
            return await start(request, timeout=timeout_s, metadata=self.metadata)
        except asyncio.CancelledError:
            raise await self._transport.cancelled() from None

    async def call_for_large_reply(self, method: Method, request: Any, deadline_s: float) -> Any:
        try:
            async with asyncio.timeout(remaining_s(deadline_s)):
                await self._large_replies.acquire()
        except TimeoutError:
            raise status_codes.timed_out(self.address) from None
        try:
            return await self.call_unary(method, request, remaining_s(deadline_s))
        finally:
            self._large_replies.release()

    async def close(self) -> None:
        """Close the channel. Calls in flight fail."""
        await self.fast_path.close()
        if self._exchange is not None:
            await self._exchange.close()
        await self.grpc_channel.close()


async def _close_all(channels: Iterable[AsyncNodeChannel]) -> None:
    for channel in channels:
        await channel.close()


class AsyncTransport(ChannelPool[AsyncNodeChannel]):
    """The channels of one client on one event loop."""

    client = "AsyncStatehouse"
    """The name of the client class, for error messages."""
    _renewal: asyncio.Future[Credentials] | None = None

    async def renewed(self, credentials: Credentials) -> Credentials:
        """Read the file in a thread, once for a burst of calls."""
        if credentials.file is None:
            return credentials
        if self._renewal is None or self._renewal.done():
            self._renewal = in_thread(credentials.renewed)
        return await asyncio.shield(self._renewal)

    def open(self, address: str, credentials: grpc.ChannelCredentials | None) -> AsyncNodeChannel:
        return AsyncNodeChannel(self, address, credentials)

    async def reconnect(self, address: str, timeout_s: float, limit_s: float) -> AsyncNodeChannel:
        """Share one check among a burst of calls, whose own checks could overload the node."""
        deadline_s = time.monotonic() + limit_s
        while (check := self.channel(address).check) is not None:
            try:
                async with asyncio.timeout(deadline_s - time.monotonic()):
                    failure = await asyncio.shield(check)
            except TimeoutError:
                failure = self.check_timeout(address, limit_s)
            if failure is not None:
                # Each caller raises its own exception, with its own traceback.
                raise dataclasses.replace(failure, error=copy.copy(failure.error))
            # The check may have been cancelled, or the channel replaced.
            if (channel := self.channel(address)).is_checked:
                return channel
        return await self._check(self.channel(address), timeout_s)

    async def _check(self, channel: AsyncNodeChannel, timeout_s: float) -> AsyncNodeChannel:
        check = channel.check = asyncio.get_running_loop().create_future()
        channel.is_checked, failure = False, None
        try:
            # Let the rest of a burst start first, so that its CPU time does not count as a timeout.
            await asyncio.sleep(0)
            connected_channel = await self.connect(channel.address, timeout_s)
            connected_channel.is_checked = True
            return connected_channel
        except FailedAttempt as error:
            failure = error
            raise
        finally:
            channel.check = None
            check.set_result(failure)

    async def end(self, *channels: AsyncNodeChannel) -> None:
        await _closing.shield(_close_all(channels))

    async def read(self, call: Any) -> Any:
        try:
            message = await call.read()
        except asyncio.CancelledError:
            raise await self.cancelled() from None
        return None if message is _END_OF_STREAM else message

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay_s, callback)

    async def sleep(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def close(self) -> None:
        """Close every channel. Calls in flight fail, and later calls are rejected."""
        if forked_process.is_grpc_unusable():
            return
        await _close_all(self.take_all())
        forked_process.closed(self)

    async def cancelled(self) -> BaseException:
        """Return the error for a gRPC cancellation, of either the task or its channel."""
        task = asyncio.current_task()
        if task is None or task.cancelling():
            # gRPC has dropped the message by which anyio recognizes its own cancellation. anyio
            # delivers it again at the next await, and asyncio needs no message.
            await asyncio.sleep(0)
            return asyncio.CancelledError()
        if self._closed:
            return self.client_closed(Certainty.MAYBE_APPLIED)
        return status_codes.connection_replaced()
