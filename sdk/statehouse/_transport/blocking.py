"""The synchronous transport."""

import threading
import time
from collections.abc import Callable
from typing import Any

import grpc
from statehouse_proto.services import Method

from statehouse._transport import forked_process
from statehouse._transport.blocking_exchange import Exchange
from statehouse._transport.channel import ChannelPool, NodeChannel, open_channel
from statehouse._transport.fast_path.blocking import BlockingDialer


class _NodeChannel(NodeChannel):
    """A channel that threads share."""

    fast_path: BlockingDialer

    def __init__(self, address: str, grpc_channel: Any) -> None:
        super().__init__(address, grpc_channel)
        self.fast_path = BlockingDialer(address)
        self._lock = threading.Lock()
        self._exchange: Exchange | None = None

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
        # Each thread has one call in flight, so no long queue forms that would need `limit_s`.
        exchange = self.preferred_exchange()
        if exchange is None or exchange.ended:
            exchange = self.exchange()
        return exchange.call(field, request, timeout_s)

    async def call_unary(self, method: Method, request: Any, timeout_s: float) -> Any:
        return self.callable_of(method)(request, timeout=timeout_s, metadata=self.metadata)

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

    def open(self, address: str, credentials: grpc.ChannelCredentials | None) -> _NodeChannel:
        timeout_s = self.connect_timeout_s(address)
        return _NodeChannel(address, open_channel(grpc, address, credentials, timeout_s))

    async def end(self, *channels: _NodeChannel) -> None:
        for channel in channels:
            channel.close()

    async def read(self, call: Any) -> Any:
        return next(call, None)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> threading.Timer:
        timer = threading.Timer(delay_s, callback)
        timer.name, timer.daemon = "statehouse-timer", True
        timer.start()
        return timer

    async def sleep(self, wait_s: float) -> None:
        time.sleep(wait_s)

    def close(self) -> None:
        """Close every channel. Calls in flight fail, and later calls are rejected."""
        if forked_process.is_grpc_unusable():
            return
        for channel in self.take_all():
            channel.close()
        forked_process.closed(self)
