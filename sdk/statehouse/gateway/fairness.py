"""Shares the server's requests and its one core among users, so that none can stop the others."""

import asyncio
import time
import types
from collections import Counter
from collections.abc import Coroutine, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from statehouse.errors import OverloadedError
from statehouse.gateway.bodies import Budget

USER_SLOTS: Final = 32
"""A user may hold this many even beyond the total. Only admins create users, so it is bounded."""
BURST_S: Final = 0.05
"""How far a user may exceed half of the event loop's time before resting."""
_REST_STEPS: Final = 20
"""A rest ends early, after one of these, if no other user has a request running."""

_Result = TypeVar("_Result")


class Slots:
    """Counts something that users keep open, such as requests."""

    def __init__(self, what: str, total: int) -> None:
        self._what, self._total = what, total
        self._count = 0
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def hold(self, user: str) -> Iterator[None]:
        """Take a slot, or raise OverloadedError."""
        if self._count >= self._total and self._by_user[user] >= min(USER_SLOTS, self._total):
            raise OverloadedError(
                f"this server has {self._count} {self._what} open, {self._by_user[user]} of them"
                " yours; retry later"
            )
        self._count += 1
        self._by_user[user] += 1
        try:
            yield
        finally:
            self._count -= 1
            self._by_user[user] -= 1
            if not self._by_user[user]:
                del self._by_user[user]


class Shares:
    """What the users of one port share."""

    def __init__(self, connections_max: int) -> None:
        # Connections must be left over for the slots that each user has beyond the totals.
        self.requests = Slots("requests", connections_max // 2)
        self.watches = Slots("watches", connections_max // 8)
        self.budget = Budget()
        self.pacer = Pacer()


@dataclass(slots=True)
class _Account:
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    rested_at_s: float = 0.0
    """When the user will have had no more than half of the time."""
    running: int = 0


class Pacer:
    """Delays the requests of a user who takes more than half of the time that others need."""

    def __init__(self) -> None:
        self._accounts: dict[str, _Account] = {}
        self._running = 0

    async def run(self, user: str, work: Coroutine[Any, Any, _Result]) -> _Result:
        """Wait for the user's turn, then run `work` and charge the time that it blocks the loop."""
        account = self._accounts.get(user) or self._accounts.setdefault(user, _Account())
        try:
            async with account.queue:
                await self._rest(account)
        except BaseException:
            work.close()
            raise
        self._running += 1
        account.running += 1
        try:
            return await _charged(work, account)
        finally:
            self._running -= 1
            account.running -= 1

    async def _rest(self, account: _Account) -> None:
        due_s = account.rested_at_s - time.perf_counter()
        if due_s <= BURST_S:
            return
        for _ in range(_REST_STEPS):
            await asyncio.sleep(due_s / _REST_STEPS)
            if self._running == account.running:
                account.rested_at_s = 0.0
                return


@types.coroutine
def _charged(work: Coroutine[Any, Any, _Result], account: _Account) -> Generator[Any, Any, _Result]:
    """Like `await work`, but time each step between its suspensions."""
    error: BaseException | None = None
    while True:
        started_s = time.perf_counter()
        try:
            awaited = work.send(None) if error is None else work.throw(error)
        except StopIteration as stop:
            result: _Result = stop.value
            return result
        finally:
            error = None
            used_s = time.perf_counter() - started_s
            account.rested_at_s = max(account.rested_at_s, started_s) + 2 * used_s
        try:
            yield awaited
        except BaseException as thrown:
            error = thrown
