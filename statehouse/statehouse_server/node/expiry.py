"""Expires values with a TTL, and leases that are not renewed. Runs only on the leader.

The leader only proposes expirations; `core/apply/timers.py` decides. A wrong clock can therefore
delay an expiration, but can never expire a lease that was renewed.
"""

import asyncio
import contextlib
import heapq
from collections import Counter, deque
from collections.abc import Sequence
from itertools import islice
from typing import Final

from statehouse_server.core import limits
from statehouse_server.core.apply.fork_timers import FORK_KEY
from statehouse_server.core.apply.timers import CLOCK_DIFFERENCE_US_MAX, LeaseRow, decode_lease
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.feature_levels import TTL_CLOCK_LEVEL
from statehouse_server.core.model import Expiration, Submission
from statehouse_server.core.view import LeaseChange
from statehouse_server.node.async_bridge import start_work
from statehouse_server.node.clock import ClusterClock
from statehouse_server.node.expiry_backlog import ExpiryBacklog, ExpiryPace
from statehouse_server.node.worker import WorkerHost
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.views import StateView
from statehouse_server.ticks import next_tick

_POLL_S: Final = 0.5
"""How often the leader polls for new timers. The minimum TTL is one second."""
_STALL_S: Final = 1.0
"""After a pause this long, assume that clients were unable to renew their leases."""
_CATCH_UP_POLL_S: Final = 0.002
_LEASE_LOAD_BATCH: Final = 256
_OUTDATED_ENTRIES_MAX: Final = 1024


class LeaseClock:
    """Tracks lease deadlines on the leader's monotonic clock. No I/O."""

    def __init__(self) -> None:
        self._due: list[tuple[float, bytes, int]] = []
        """A min-heap of (deadline, key, the renewal that set this deadline)."""
        self._held: dict[bytes, tuple[float, bytes, int]] = {}
        """The current heap entry of each key. Other entries are outdated."""
        self._users: dict[bytes, str] = {}
        self.counts: Counter[str] = Counter()
        """The number of leases that each user holds."""

    def renew(self, key: bytes, lease: LeaseRow | None, now_s: float) -> None:
        """Restart a lease's TTL from now, or stop tracking the lease if it is None."""
        if (user := self._users.pop(key, None)) is not None:
            self.counts[user] -= 1
        if lease is None:
            self._held.pop(key, None)
            return
        self._add(now_s + lease.ttl_us / 1e6, key, lease.renewed_at)
        if lease.user:
            self._users[self._held[key][1]] = lease.user
            self.counts[lease.user] += 1

    def _add(self, due_s: float, key: bytes, renewed_at: int) -> None:
        if key in self._held:
            # Each renewal carries its own copy of the key; keep only one.
            key = self._held[key][1]
        self._held[key] = due_s, key, renewed_at
        heapq.heappush(self._due, self._held[key])
        if len(self._due) > 2 * len(self._held) + _OUTDATED_ENTRIES_MAX:
            # A lease may last a day and be renewed constantly, so drop outdated entries.
            self._due = list(self._held.values())
            heapq.heapify(self._due)

    def take_expired(
        self, view: StateView, now_s: float, count: int = limits.EXPIRATIONS_MAX
    ) -> list[Expiration]:
        """Return up to `count` expired leases."""
        expirations: list[Expiration] = []
        while self._due and self._due[0][0] <= now_s and len(expirations) < count:
            entry = heapq.heappop(self._due)
            _, key, renewed_at = entry
            if self._held.get(key) != entry:
                continue
            del self._held[key]
            lease = view.timers.lease(key)
            if lease is not None and lease.renewed_at == renewed_at:
                expirations.append(Expiration(key, renewed_at))
        for expiration in expirations:
            # Retry later, in case the proposal fails.
            self._add(now_s + _STALL_S, expiration.key, expiration.number)
        return expirations

    def delay_s(self, now_s: float) -> float:
        """Return the seconds until the next deadline or the next poll, whichever is sooner."""
        return min(_POLL_S, max(self._due[0][0] - now_s, 0.0)) if self._due else _POLL_S


class FutureTimers:
    """Finds the TTLs that started at a date which the clock has since gone back from.

    Reporting one makes `apply` restart it by the clock. The table is searched once for each time
    that the last commit is found to be dated ahead.
    """

    def __init__(self) -> None:
        self._last_commit_us = 0
        self._after: Expiration | None = None
        """Where the search continues; None once it is done."""

    def restart(self) -> None:
        self._last_commit_us = 0

    def next_batch(self, view: StateView, now_us: int, count: int) -> list[Expiration] | None:
        """Return those among the next `count` TTLs, or None if there is nothing to search."""
        if view.committed_at_us - now_us <= CLOCK_DIFFERENCE_US_MAX:
            return None
        if view.committed_at_us != self._last_commit_us:
            self._last_commit_us, self._after = view.committed_at_us, Expiration(b"", now_us)
        if self._after is None:
            return None
        batch = [row for row, _ in islice(view.timers.expiries_with_users(self._after), count)]
        self._after = batch[-1] if len(batch) == count else None
        return [row for row in batch if view.timers.is_dated_after(row, now_us)]


class ExpiryWorker:
    """Proposes expirations while this node is the leader."""

    def __init__(self, node: WorkerHost, store: StateStore, clock: ClusterClock) -> None:
        self._node = node
        self._store = store
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._renewals: deque[tuple[bytes, LeaseRow | None, float]] = deque()
        self._leases = LeaseClock()
        self._is_loading = True
        """Whether `_leases` is about to be replaced, so that renewals must stay queued."""
        self._has_loaded = False
        self._backlog = ExpiryBacklog()
        self._task: asyncio.Task[None] | None = None
        self._waiters: dict[bytes, set[asyncio.Future[None]]] = {}
        """Callers waiting for a lease to be released, by lease key."""
        store.on_leases(self._record_changes)

    def set_leading(self, *, is_leader: bool) -> None:
        """Start on gaining leadership, and stop on losing it."""
        if is_leader and self._task is None:
            self._renewals.clear()
            self._is_loading, self._has_loaded = True, False
            self._backlog = ExpiryBacklog()
            self._task = start_work(self._run(), self._node.fail)
        elif not is_leader and self._task is not None:
            self._task.cancel()
            self._task = None
            for key in list(self._waiters):
                self._wake(key)

    async def catch_up(self) -> None:
        """Expire what became due while a leader without peers was not running.

        Call this before serving. The downtime counts against each lease, which is only right if its
        holder could have started the node in order to renew it.
        """
        while self._is_loading:
            await asyncio.sleep(_CATCH_UP_POLL_S)
        now_us, now_s = self._store.now_us(), self._loop.time()
        with self._store.view() as view:
            for key, lease in view.timers.leases():
                self._leases.renew(key, lease, now_s - max(now_us - lease.renewed_at_us, 0) / 1e6)
            while leases := self._leases.take_expired(view, now_s):
                await self._propose(leases)
        while self._has_expired_value(min(now_us, self._store.now_us())):
            await asyncio.sleep(_CATCH_UP_POLL_S)

    def _has_expired_value(self, now_us: int) -> bool:
        with self._store.view() as view:
            next_expiry = next(view.timers.expiries(), None)
        # `number` is the expiry time in microseconds.
        return next_expiry is not None and next_expiry.number <= now_us

    def leases_of(self, user: str) -> int:
        """Return the number of leases that the user holds. Only the leader knows.

        Raises RequestError until a new leader has counted them.
        """
        if not self._has_loaded:
            raise RequestError(
                Reason.OVERLOADED,
                "the new leader is loading the leases; nothing was written: try again",
            )
        self._apply_renewals()
        return self._leases.counts[user]

    def backlog_of(self, user: str) -> int:
        """Return the number of the user's values that are past their TTL. Only the leader knows."""
        return self._backlog.counts[user]

    async def wait_for_end(self, key: bytes, timeout_s: float) -> bool:
        """Wait until the current lease is released or leadership is lost. False on timeout."""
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
            # Other callers may be waiting for the next lease by now.
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]

    def _wake(self, key: bytes) -> None:
        for waiter in self._waiters.pop(key, ()):
            if not waiter.done():
                waiter.set_result(None)

    def _record_changes(self, changes: Sequence[LeaseChange]) -> None:
        # Runs on the Raft thread.
        if self._task is None:
            return
        now_s = self._loop.time()
        for key, row in changes:
            self._renewals.append((key, None if row is None else decode_lease(row), now_s))
            if row is None and key in self._waiters:
                with contextlib.suppress(RuntimeError):
                    self._loop.call_soon_threadsafe(self._wake, key)

    def _apply_renewals(self) -> None:
        while self._renewals and not self._is_loading:
            self._leases.renew(*self._renewals.popleft())

    async def _run(self) -> None:
        stall_deadline_s = self._loop.time()
        pace = ExpiryPace(self._store.ttl_writes, self._loop.time())
        future_timers = FutureTimers()
        while True:
            if self._is_loading or self._loop.time() > stall_deadline_s + _STALL_S:
                await self._load_leases()
            # Scanning, and waking up late, lower the rate as much as a slow commit does.
            started_s = min(self._loop.time(), stall_deadline_s)
            has_clients = self._node.has_clients()
            count = pace.batch_size(has_clients=has_clients)
            with self._store.view() as view:
                self._apply_renewals()
                leases = self._leases.take_expired(view, self._loop.time(), count)
                values = await self._backlog.next_batch(view.timers, self._store.now_us(), count)
            # Leases first, because clients may be waiting for them.
            has_progress = bool(leases) and await self._propose(leases)
            if values and not self._clock.skew_problem():
                has_progress |= await self._propose(values)
            work = _work_of(values, count)
            if await self._restart_future_timers(future_timers, count):
                has_progress, work = True, work + count
            now_s = self._loop.time()
            pace.record_round(now_s - started_s, self._store.ttl_writes, now_s)
            delay_s = self._leases.delay_s(now_s)
            if has_progress:
                delay_s = min(delay_s, pace.pause_s(work, has_clients=has_clients))
            stall_deadline_s = self._loop.time() + delay_s
            await (next_tick(_POLL_S) if delay_s == _POLL_S else asyncio.sleep(delay_s))

    async def _restart_future_timers(self, timers: FutureTimers, count: int) -> bool:
        """Continue the search for them. Return whether it has advanced."""
        # At an earlier level, reporting a TTL that the log's time has passed would end it.
        if self._store.head.level < TTL_CLOCK_LEVEL:
            return False
        with self._store.view() as view:
            found = timers.next_batch(view, self._store.now_us(), count)
        if found and (self._clock.skew_problem() or not await self._propose(found)):
            timers.restart()
            return False
        return found is not None

    async def _load_leases(self) -> None:
        """Give each holder its full TTL, because it could not renew before this node served."""
        self._is_loading = True
        # The view includes these renewals.
        self._renewals.clear()
        leases, now_s = LeaseClock(), self._loop.time()
        with self._store.view() as view:
            for number, (key, lease) in enumerate(view.timers.leases(), 1):
                leases.renew(key, lease, now_s)
                if number % _LEASE_LOAD_BATCH == 0:
                    await asyncio.sleep(0)
        self._leases, self._is_loading, self._has_loaded = leases, False, True

    async def _propose(self, expirations: list[Expiration]) -> bool:
        try:
            await self._node.commit(Submission(0, 0, b"", expirations=tuple(expirations)))
        except RequestError:
            return False
        return True


def _work_of(values: list[Expiration], count: int) -> int:
    """Return how many values a batch is worth. Forks' steps must not slow a backlog down."""
    has_step = len(values) < count and any(value.key.endswith(FORK_KEY) for value in values)
    return len(values) + has_step * limits.FORK_TTL_ROWS_MAX
