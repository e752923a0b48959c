"""Bounds the memory used by responses that clients have not read yet.

Each user has a share of it. When that share is full, only that user's calls wait, so the node's
limit is not reached and other users are unaffected.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

import grpc

from statehouse_server.core import limits
from statehouse_server.logs import Log

_log = Log("rpc")

_STALLED_S = 0.5
"""A client that stalls for this long may be disconnected under memory pressure."""
_USER_STALLED_S = 2.0
"""The stall timeout when only the user's share is full. It is longer: no other user is delayed."""
_POLL_S = 0.05
"""The minimum interval between disconnections while responses are waiting for memory."""
_RESUME_INTERVAL_S = 0.002
"""The interval between resuming a user's waiting calls, so that a burst does not delay others."""
_GIVE_UP_S = limits.CALL_TIME_MS_MAX / 1000
"""The call of a client that stalls for this long is always cancelled."""
SWEEP_INTERVAL_S = 5.0
"""How often to call `sweep`."""


class Account:
    """The unread responses of one user, or of all callers who have no user limits."""

    def __init__(self) -> None:
        self.unsent_bytes = 0
        self.queue = asyncio.Lock()
        """Only the first of the calls that wait for this account polls it."""
        self.check_again_at_s = 0.0
        self.rejects_until_s = 0.0


class Reader(Protocol):
    """The part of a call's `Caller` that the budget uses."""

    @property
    def tenant(self) -> str: ...

    def require_unsent_within(self, size_bytes: int) -> None: ...


_reader: ContextVar[tuple[Reader | None, str]] = ContextVar("reader", default=(None, ""))
"""The caller of the current task's call, and its `tenant` when the call began."""


class _Write(NamedTuple):
    account: Account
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
        self._accounts: defaultdict[str, Account] = defaultdict(Account)
        self._disconnect = disconnect
        self._writes: dict[asyncio.Timeout, _Write] = {}
        self._check_again_at_s = 0.0

    def charge_to(self, caller: Reader) -> None:
        """Charge the responses of the current task, and of those it starts, to this caller."""
        _reader.set((caller, caller.tenant))

    def account(self) -> Account:
        """The account of the current call."""
        return self._accounts[_reader.get()[1]]

    def hold(self, account: Account, size_bytes: int) -> None:
        """Count encoded responses that wait to be written. A negative size releases them."""
        self.unsent_bytes += size_bytes
        account.unsent_bytes += size_bytes

    async def write(
        self,
        context: grpc.aio.ServicerContext[Any, Any],
        message: bytes,
        deadline: asyncio.Timeout,
    ) -> None:
        """Send a message; `deadline` is the timeout around the call, which `sweep` may expire."""
        account = self.account()
        self._writes[deadline] = _Write(account, context, len(message), time.monotonic())
        self.hold(account, len(message))
        try:
            await context.write(message)
        except grpc.aio.InternalError:
            # The connection has closed, and gRPC has not cancelled this task yet.
            raise asyncio.CancelledError from None
        finally:
            self.hold(account, -len(message))
            del self._writes[deadline]

    def has_capacity(self, account: Account) -> bool:
        """Whether there is memory for one more response to this account's user."""
        return self.unsent_bytes <= limits.UNSENT_BYTES_MAX and not self._is_full(account)

    async def wait_for_capacity(self) -> None:
        """Return when there is memory for one more response, up to 4 MiB.

        Raises RequestError like `wait_for_share`.
        """
        while not self.has_capacity(self.account()):
            await self.wait_for_share()
            await self.wait_for_node()

    async def wait_for_node(self) -> None:
        """Return when the node is within its limit, even if the current user is not."""
        while self.unsent_bytes > limits.UNSENT_BYTES_MAX:
            now_s = time.monotonic()
            if now_s >= self._check_again_at_s:
                self._check_again_at_s = now_s + _POLL_S
                self._disconnect_largest(self._writes.values(), now_s - _STALLED_S)
            await asyncio.sleep(_POLL_S)

    def is_share_full(self) -> bool:
        """Whether the current call's user must read some responses before getting more."""
        return self._is_full(self.account())

    def _is_full(self, account: Account) -> bool:
        is_over_share = account.unsent_bytes > limits.USER_UNSENT_BYTES_MAX
        return is_over_share and account is not self._accounts[""]

    async def wait_for_share(self) -> None:
        """Return when the current call's user is within its share.

        Raises RequestError if the user has stopped reading.
        """
        if not self.is_share_full():
            return
        account = self.account()
        async with account.queue:
            await asyncio.sleep(_RESUME_INTERVAL_S)
            while self.is_share_full():
                now_s = time.monotonic()
                if now_s >= account.check_again_at_s:
                    account.check_again_at_s = now_s + _POLL_S
                    writes = (write for write in self._writes.values() if write.account is account)
                    if self._disconnect_largest(writes, now_s - _USER_STALLED_S):
                        account.rejects_until_s = now_s + _POLL_S
                if now_s < account.rejects_until_s:
                    self.require_share()
                await asyncio.sleep(_POLL_S)

    def require_share(self) -> None:
        """Raise RequestError if the current call's user is over its share."""
        if (reader := _reader.get()[0]) is not None:
            reader.require_unsent_within(self.account().unsent_bytes)

    def sweep(self) -> None:
        """Cancel the calls of clients that have stopped reading."""
        cutoff_s = time.monotonic() - _GIVE_UP_S
        for deadline, write in self._writes.items():
            if write.started_s <= cutoff_s and not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time())

    def _disconnect_largest(self, writes: Iterable[_Write], stalled_s: float) -> bool:
        """Disconnect the client with the most bytes unread since `stalled_s`, if there is one."""
        unread: Counter[str] = Counter()
        for write in writes:
            if write.started_s <= stalled_s:
                unread[write.context.peer()] += write.size_bytes
        for client, size_bytes in unread.most_common(1):
            _log.warning(
                "Disconnected a client that stopped reading", client=client, bytes=size_bytes
            )
            self._disconnect(client)
        return bool(unread)
