"""Renews leases from a thread while the event loop that should renew them is blocked."""

import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Final, Protocol

from statehouse._client.session.session import Session
from statehouse.models.leases import HeldLease

Renew = Callable[[Session, HeldLease], Coroutine[Any, Any, float | None]]

_OVERDUE_TTL_FRACTION: Final = 0.45
"""The fraction of its TTL after which a lease is renewed here. The event loop renews at 1/3."""


class _BlockingRunner(Protocol):
    """The part of `BlockingSession` that the watchdog uses."""

    def run(self, call: Renew, lease: HeldLease, /) -> float | None: ...

    def close(self) -> None: ...


class Watchdog:
    """One thread for all watched leases. It connects only once a renewal is overdue."""

    def __init__(self, connect: Callable[[], _BlockingRunner]) -> None:
        self._connect = connect
        self._watched: dict[object, tuple[Renew, tuple[HeldLease, ...]]] = {}
        self._changed = threading.Condition()
        self._is_running = False

    @contextmanager
    def watch(self, renew: Renew, *leases: HeldLease) -> Iterator[None]:
        """Keep the leases alive for the duration of the block."""
        handle = object()
        with self._changed:
            if not self._is_running:
                threading.Thread(target=self._work, name="statehouse-watchdog", daemon=True).start()
                self._is_running = True
            self._watched[handle] = renew, leases
            self._changed.notify()
        try:
            yield
        finally:
            with self._changed:
                del self._watched[handle]
                if not self._watched:
                    self._changed.notify()

    def _work(self) -> None:
        with ExitStack() as stack:
            session = None
            while overdue := self._wait_for_overdue():
                session = session or stack.enter_context(closing(self._connect()))
                pauses = [session.run(renew, lease) or 0.0 for lease, renew in overdue.items()]
                # Not zero after a failure, so that an unreachable cluster is not hammered.
                time.sleep(min(pauses))

    def _wait_for_overdue(self) -> dict[HeldLease, Renew]:
        """Block until leases are overdue and return them. Empty once nothing is watched."""
        with self._changed:
            while self._watched:
                renewals = {
                    lease: renew
                    for renew, leases in self._watched.values()
                    for lease in leases
                    if lease.commit_ts
                }
                now_s = time.monotonic()
                remaining_s = {
                    lease: lease.renewed_s + lease.ttl * _OVERDUE_TTL_FRACTION - now_s
                    for lease in renewals
                }
                if overdue := [lease for lease in renewals if remaining_s[lease] <= 0]:
                    return {lease: renewals[lease] for lease in overdue}
                self._changed.wait(min(remaining_s.values(), default=None))
            self._is_running = False
            return {}
