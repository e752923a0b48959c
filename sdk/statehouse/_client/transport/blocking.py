"""The synchronous transport."""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc
from statehouse_proto.services import Method

from statehouse._client.transport import forked_process, framing, signal_safety, status_codes
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse._client.transport.blocking_stream import Stream
from statehouse._client.transport.blocking_timers import Timers
from statehouse._client.transport.channel import (
    LARGE_REPLIES_MAX,
    ChannelPool,
    NodeChannel,
    open_channel,
    remaining_s,
)
from statehouse._client.transport.fast_path.blocking import BlockingDialer
from statehouse._client.transport.idle_timeouts import Timer
from statehouse.config import Credentials

_CLOSE_WAIT_S_MAX: Final = 5.0
"""If a signal handler calls `close`, the code that it interrupted may hold a lock that it needs."""


class _NodeChannel(NodeChannel):
    """A channel that threads share."""

    fast_path: BlockingDialer

    def __init__(self, address: str, grpc_channel: Any) -> None:
        super().__init__(address, grpc_channel)
        self.fast_path = BlockingDialer(address)
        self._lock = threading.Lock()
        self._exchange: Exchange | None = None
        self._large_replies = threading.Semaphore(LARGE_REPLIES_MAX)

    def exchange(self) -> Exchange:
        """Return the open `Exchange` stream, creating one if necessary."""
        with self._lock:
            if self._exchange is None or self._exchange.ended:
                self._exchange = Exchange(self.grpc_channel, self.metadata)
                self._exchange.close_with(self)
            return self._exchange

    async def call_on_exchange(
        self, field: str, request: Any, timeout_s: float, limit_s: float
    ) -> Any:
        exchange = self.preferred_exchange()
        if exchange is not None and not exchange.ended:
            return exchange.call(
                field, request, timeout_s, limit_s, allows_large_reply=self.is_fast
            )
        exchange = signal_safety.call(self.exchange)
        try:
            return exchange.call(
                field, request, timeout_s, limit_s, allows_large_reply=self.is_fast
            )
        except framing.ExchangeClosed:
            if exchange.error is None:
                raise
            # A stream to a dead node can fail before this thread runs again. So could every
            # further one, and the call would use up its time here instead of failing over.
            raise framing.ReplyLost(exchange.error) from None

    async def call_unary(self, method: Method, request: Any, timeout_s: float) -> Any:
        rpc = self.callable_of(method)
        return signal_safety.call(partial(rpc, request, timeout=timeout_s, metadata=self.metadata))

    async def call_for_large_reply(self, method: Method, request: Any, deadline_s: float) -> Any:
        rpc = self.callable_of(method)

        def call_in_turn() -> Any:
            if not self._large_replies.acquire(timeout=remaining_s(deadline_s)):
                raise status_codes.timed_out(self.address)
            try:
                return rpc(request, timeout=remaining_s(deadline_s), metadata=self.metadata)
            finally:
                self._large_replies.release()

        return signal_safety.call(call_in_turn)

    def call_streaming(self, method: Method, request: Any, timeout_s: float | None) -> Stream:
        return Stream(partial(super().call_streaming, method, request, timeout_s))

    def close(self) -> None:
        """Close the channel. Calls in flight fail."""
        self.fast_path.close()
        with self._lock:
            if self._exchange is not None:
                self._exchange.close()
        self.grpc_channel.close()


class Transport(ChannelPool[_NodeChannel]):
    """The channels of one client; thread-safe. Its coroutines never suspend."""

    client = "Statehouse"
    """The name of the client class, for error messages."""

    def __init__(self, credentials: Credentials | None, *, fast_path: bool = True) -> None:
        super().__init__(credentials, fast_path=fast_path)
        self._timers = Timers()

    def channel(self, address: str) -> _NodeChannel:
        return self._channels.get(address) or signal_safety.call(partial(super().channel, address))

    def open(self, address: str, credentials: grpc.ChannelCredentials | None) -> _NodeChannel:
        timeout_s = self.connect_timeout_s(address)
        return _NodeChannel(address, open_channel(grpc, address, credentials, timeout_s))

    async def end(self, *channels: _NodeChannel) -> None:
        for channel in channels:
            signal_safety.call(channel.close)

    async def read(self, call: Stream) -> Any:
        return call.read()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        return self._timers.call_later(delay_s, callback)

    async def sleep(self, wait_s: float) -> None:
        time.sleep(wait_s)

    def close(self) -> None:
        """Close every channel. Calls in flight fail, and later calls are rejected."""
        if forked_process.is_grpc_unusable():
            return
        closed = signal_safety.Flag()

        def close_channels() -> None:
            self._timers.cancel_all()
            for channel in self.take_all():
                channel.close()
            forked_process.closed(self)
            closed.set()

        if signal_safety.try_in_helper(close_channels):
            closed.wait(_CLOSE_WAIT_S_MAX)
        else:
            close_channels()
