"""Ends what is over while this node leads: values with a ttl, and leases that nobody renews.

A leader only proposes an end; `core/apply/timers.py` decides. So a clock that is wrong may keep
something too long, and nobody loses a lease to it that was renewed.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections import deque
from datetime import timedelta
from typing import TYPE_CHECKING

from statehouse_server.core import limits
from statehouse_server.core.apply.timers import LeaseRow, decode_lease
from statehouse_server.core.errors import RequestError
from statehouse_server.core.model import Expiration, Submission
from statehouse_server.node.waiting import start_work

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from typing import Final

    from statehouse_cluster.consensus import Consensus

    from statehouse_server.core.view import LeaseChange
    from statehouse_server.node.node import Node
    from statehouse_server.storage.state_store import StateStore
    from statehouse_server.storage.views import StateView

CLOCK_DIFFERENCE_S_MAX: Final = 5.0
"""Values expire only while the leader's clock is as near as this to those of a majority."""
_EXCESS_S_MAX: Final = 3600.0
_LOOK_S: Final = 0.5
"""How often a leader looks for what has been added; nothing is over sooner than after a second."""
_STALL_S: Final = 1.0
"""After a pause of this length a node did not serve meanwhile: nobody could renew a lease."""
_LOADED_AT_ONCE: Final = 256
_OUTDATED_MAX: Final = 1024


class LeaseClock:
    """Tells which leases are over, by the leader's monotonic clock. Pure."""

    def __init__(self) -> None:
        self._due: list[tuple[float, bytes, int]] = []
        """A heap: when a lease ends, its key, and its last renewal when that was said."""
        self._held: dict[bytes, tuple[float, bytes, int]] = {}
        """The entry of this heap that counts, by key."""

    def renew(self, key: bytes, lease: LeaseRow | None, now_s: float) -> None:
        """Counts a lease from now on; None: it has ended."""
        if lease is None:
            self._held.pop(key, None)
        else:
            self._add(now_s + lease.ttl_us / 1e6, key, lease.renewed_at)

    def _add(self, due_s: float, key: bytes, renewed_at: int) -> None:
        if key in self._held:
            # Each renewal brings the key anew: one copy is enough.
            key = self._held[key][1]
        self._held[key] = due_s, key, renewed_at
        heapq.heappush(self._due, self._held[key])
        if len(self._due) > 2 * len(self._held) + _OUTDATED_MAX:
            # A lease may last a day, and be renewed all the time.
            self._due = list(self._held.values())
            heapq.heapify(self._due)

    def ended(self, view: StateView, now_s: float) -> list[Expiration]:
        """Returns the leases that are over, at most as many as one command ends."""
        endings: list[Expiration] = []
        while self._due and self._due[0][0] <= now_s and len(endings) < limits.EXPIRATIONS_MAX:
            entry = heapq.heappop(self._due)
            _, key, renewed_at = entry
            if self._held.get(key) != entry:
                continue
            del self._held[key]
            lease = view.timers.lease(key)
            if lease is not None and lease.renewed_at == renewed_at:
                endings.append(Expiration(key, renewed_at))
        for ending in endings:
            # The command may not get through.
            self._add(now_s + _STALL_S, ending.key, ending.number)
        return endings

    def rest_s(self, now_s: float) -> float:
        """Returns the seconds until another lease may be over, and until the next look."""
        return min(_LOOK_S, max(self._due[0][0] - now_s, 0.0)) if self._due else _LOOK_S


def expired(view: StateView, now_us: int) -> list[Expiration]:
    """Returns the values that are due by the wall clock, at most as many as one command ends."""
    endings: list[Expiration] = []
    for ending in view.timers.expiries():
        if ending.number > now_us or len(endings) == limits.EXPIRATIONS_MAX:
            break
        endings.append(ending)
    return endings


def excess_us(ahead_s: Collection[float]) -> int:
    """How far a leader's clock is ahead of most others, if that is more than an hour; else 0.

    Time in the log never goes back: after a commit that is dated next month, all are, for a month.
    ahead_s: how far the others' clocks are ahead of it.
    """
    clocks_s = sorted([0.0, *ahead_s])
    middle_s = clocks_s[(len(clocks_s) - 1) // 2]
    return int(-middle_s * 1e6) if middle_s < -_EXCESS_S_MAX else 0


def future_fault(name: str, ahead_s: float) -> str:
    """Says what it means that the log's time is ahead of a leader's clock; or ""."""
    if ahead_s <= CLOCK_DIFFERENCE_S_MAX:
        return ""
    return (
        f"the last commit is dated {timedelta(seconds=int(ahead_s))} later than the clock of "
        f"{name}, since a clock was wrong: until then commits get that date, no history is "
        "trimmed, and new values with a ttl expire late"
    )


def clock_fault(name: str, voters: Sequence[str], ahead_s: Mapping[str, float]) -> str:
    """Says why values do not expire while this leader's clock is far from a majority's; or "".

    ahead_s: how far the others' clocks are ahead of it, as far as they were heard of.
    """
    others = [voter for voter in voters if voter != name]
    far = [one for one in others if abs(ahead_s.get(one, 1e9)) > CLOCK_DIFFERENCE_S_MAX]
    if 2 * (len(others) - len(far) + 1) > len(others) + 1:
        return ""
    clocks = [
        f"{one} is {ahead_s[one]:+.1f} s away" if one in ahead_s else f"{one} does not answer"
        for one in far
    ]
    return (
        f"values do not expire: the clock of {name}, which leads, is more than "
        f"{CLOCK_DIFFERENCE_S_MAX:g} s from those of a majority ({', '.join(clocks)}); set the "
        "clocks right"
    )


class ExpiryWorker:
    """Proposes the ends, from `follow(leads=True)` to `follow(leads=False)`."""

    def __init__(self, node: Node, store: StateStore, consensus: Consensus) -> None:
        self._node = node
        self._store = store
        self._consensus = consensus
        self._loop = asyncio.get_running_loop()
        self._renewals: deque[tuple[bytes, LeaseRow | None, float]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._waiters: dict[bytes, set[asyncio.Future[None]]] = {}
        """Who waits for the end of a lease, by its key."""
        store.on_leases(self._note_changes)
        store.correct_clock(lambda: excess_us(consensus.clocks_ahead_s().values()))

    def follow(self, *, leads: bool) -> None:
        """Starts when this node leads, and stops when it no longer does."""
        if leads and self._task is None:
            self._renewals.clear()
            self._task = start_work(self._run(), self._node.fail)
        elif not leads and self._task is not None:
            self._task.cancel()
            self._task = None
            for key in list(self._waiters):
                self._wake(key)

    def fault(self) -> str:
        """Says why values do not expire in time, nor history is trimmed, while this node leads."""
        status = self._consensus.status()
        ahead_us = self._store.head.committed_at_us - self._store.now_us()
        return self._clock_fault() or status.ready * future_fault(status.name, ahead_us / 1e6)

    def _clock_fault(self) -> str:
        status = self._consensus.status()
        voters = [member.member.name for member in status.members if member.voter]
        ahead_s = self._consensus.clocks_ahead_s()
        return clock_fault(status.name, voters, ahead_s) if status.ready else ""

    async def wait_for_end(self, key: bytes, timeout_s: float) -> bool:
        """Returns whether the lease that is held now has ended, or this node's lead, in time."""
        waiter = self._loop.create_future()
        waiters = self._waiters.setdefault(key, set())
        waiters.add(waiter)
        try:
            with self._store.view() as view:
                is_held = view.timers.lease(key) is not None
            if is_held and self._task is not None:
                async with asyncio.timeout(timeout_s):
                    await waiter
        except TimeoutError:
            return False
        else:
            return True
        finally:
            waiters.discard(waiter)
            # Others may wait for the next lease by now.
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]

    def _wake(self, key: bytes) -> None:
        for waiter in self._waiters.pop(key, ()):
            if not waiter.done():
                waiter.set_result(None)

    def _note_changes(self, changes: Sequence[LeaseChange]) -> None:
        # Runs on the raft thread.
        if self._task is None:
            return
        now_s = self._loop.time()
        for key, row in changes:
            self._renewals.append((key, None if row is None else decode_lease(row), now_s))
            if row is None and key in self._waiters:
                with contextlib.suppress(RuntimeError):
                    self._loop.call_soon_threadsafe(self._wake, key)

    async def _run(self) -> None:
        leases, awake_until_s = LeaseClock(), -_STALL_S
        while True:
            has_stalled = self._loop.time() > awake_until_s + _STALL_S
            if has_stalled:
                # The view has them, and they count from now on, not from before.
                self._renewals.clear()
            with self._store.view() as view:
                if has_stalled:
                    leases = LeaseClock()
                    await self._add_all(leases, view)
                while self._renewals:
                    leases.renew(*self._renewals.popleft())
                now_s = self._loop.time()
                endings = leases.ended(view, now_s)
                values = expired(view, self._store.now_us())
            if values and not self._clock_fault():
                # Leases first: somebody may wait for them.
                endings = (endings + values)[: limits.EXPIRATIONS_MAX]
            rest_s = 0.0 if endings and await self._end(endings) else leases.rest_s(now_s)
            awake_until_s = self._loop.time() + rest_s
            await asyncio.sleep(rest_s)

    async def _add_all(self, leases: LeaseClock, view: StateView) -> None:
        """Gives each holder its whole ttl: nobody could renew before this node served."""
        now_s = self._loop.time()
        for number, (key, lease) in enumerate(view.timers.leases()):
            leases.renew(key, lease, now_s)
            if number % _LOADED_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def _end(self, endings: list[Expiration]) -> bool:
        try:
            await self._node.commit(Submission(0, 0, b"", expirations=tuple(endings)))
        except RequestError:
            return False
        return True
