"""Bounds the memory used by responses that clients have not read yet."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import grpc

from statehouse_server.core import limits
from statehouse_server.logs import Log

_log = Log("rpc")

_STALLED_S = 0.5
"""A client that stalls for this long may be disconnected under memory pressure."""
_POLL_S = 0.05
"""The minimum interval between disconnections while responses are waiting for memory."""
_GIVE_UP_S = limits.CALL_TIME_MS_MAX / 1000
"""The call of a client that stalls for this long is always cancelled."""
SWEEP_INTERVAL_S = 5.0
"""How often to call `sweep`."""


class _Write(NamedTuple):
    context: grpc.aio.ServicerContext[Any, Any]
    size_bytes: int
    started_s: float


class ResponseBudget:
    """The memory budget for responses that are being written.

    `disconnect` closes a client's connection, given its gRPC peer name. Only that frees gRPC's
    buffers: cancelling a single call queues the cancellation behind its unread messages.
    """

    def __init__(self, disconnect: Callable[[str], None]) -> None:
        self.unsent_bytes = 0
        """Callers add encoded responses that are waiting to be written."""
        self._disconnect = disconnect
        self._writes: dict[asyncio.Timeout, _Write] = {}
        self._check_again_at_s = 0.0

    async def write(
        self,
        context: grpc.aio.ServicerContext[Any, Any],
        message: bytes,
        deadline: asyncio.Timeout,
    ) -> None:
        """Send a message; `deadline` is the timeout around the call, which `sweep` may expire."""
        self._writes[deadline] = _Write(context, len(message), time.monotonic())
        self.unsent_bytes += len(message)
        try:
            await context.write(message)
        finally:
            self.unsent_bytes -= len(message)
            del self._writes[deadline]

    async def wait_for_capacity(self) -> None:
        """Return when there is memory for one more response, up to 4 MiB."""
        while self.unsent_bytes > limits.UNSENT_BYTES_MAX:
            self._disconnect_largest()
            await asyncio.sleep(_POLL_S)

    def sweep(self) -> None:
        """Cancel the calls of clients that have stopped reading."""
        give_up_s = time.monotonic() - _GIVE_UP_S
        for deadline, write in self._writes.items():
            if write.started_s <= give_up_s and not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time())

    def _disconnect_largest(self) -> None:
        """Disconnect the client with the most unread bytes."""
        now_s = time.monotonic()
        if now_s < self._check_again_at_s:
            return
        self._check_again_at_s, stalled_s = now_s + _POLL_S, now_s - _STALLED_S
        unread: Counter[str] = Counter()
        for write in self._writes.values():
            if write.started_s <= stalled_s:
                unread[write.context.peer()] += write.size_bytes
        for client, size_bytes in unread.most_common(1):
            _log.warning(
                "Disconnected a client that stopped reading", client=client, bytes=size_bytes
            )
            self._disconnect(client)
