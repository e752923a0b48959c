# Generated from _async/leases.py by scripts/tools/generate_sync.py; do not edit.
"""Leases: distributed locks that are renewed in the background."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from datetime import timedelta
from typing import Self

from statehouse import limits
from statehouse._calls import leases
from statehouse._session.drivers import BlockingSession
from statehouse._wire.requests import checked_name, checked_us, checked_wait_s
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.models.leases import HeldLease


class Lease(HeldLease):
    """A distributed lock with a TTL, created by `Statehouse.lease`.

    Use it as a context manager to acquire and release it. While it is held, it is renewed in the
    background three times per TTL. Holding it does not by itself protect writes: call
    `tx.require(lease)`, and send `token` to external services.
    """

    def __init__(
        self,
        session: BlockingSession,
        namespace: str,
        agent_id: str,
        name: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
    ) -> None:
        checked_name(agent_id, "agent_id")
        ttl_us = checked_us(ttl, "ttl", limits.LEASE_TTL_US_MIN, limits.LEASE_TTL_US_MAX)
        holder = f"{socket.gethostname()}:{os.getpid()}" if holder is None else holder
        super().__init__(namespace, agent_id, name, checked_name(holder, "holder"), ttl_us)
        self._session = session
        self._wait_s = session.timeout_s if timeout is None else checked_wait_s(timeout)
        self._stop_renewing: Callable[[], object] | None = None

    def acquire(self) -> None:
        """Acquire the lease, waiting up to its timeout for another holder.

        Raises:
            LeaseHeldError: Another client still holds it.
            InvalidRequestError: This object has already acquired it.
            OutcomeUnknownError: It may have been acquired. It is not renewed, and expires by
                itself.
        """
        if self.commit_ts:
            raise InvalidRequestError(f"{self} is already held; release it first")
        self._session.run(leases.acquire, self, self._wait_s)
        self._stop_renewing = self._session.repeat(leases.RENEWAL_DELAY_S, leases.renew, self)

    def release(self) -> None:
        """Release the lease. Does nothing if it was not acquired.

        If the cluster is unavailable, this returns normally and the lease expires after its TTL.

        Raises:
            LeaseLostError: The lease had expired or been revoked.
            StaleOwnerError: The same, for a claim.
        """
        if self._stop_renewing is None:
            return
        self._stop_renewing()
        self._stop_renewing = None
        self._session.run(leases.release, self)

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        try:
            self.release()
        except StatehouseError:
            # Do not mask the exception that ended the block.
            if error is None:
                raise
