"""Leases: distributed locks that are renewed in the background."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Self, Unpack

from statehouse_proto.v2 import state_pb2 as state

from statehouse import limits
from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.aio.group import AsyncGroup
from statehouse._client.calls import leases, reads
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.transactions import lease_blocks
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.wire.requests import checked_name, checked_us, checked_wait_s
from statehouse.errors import InvalidRequestError, LeaseLostError, StaleOwnerError, StatehouseError
from statehouse.models.events import MetadataFields
from statehouse.models.history import ReadOptions
from statehouse.models.leases import HeldLease, LeaseHolder


class AsyncLease(HeldLease):
    """A distributed lock with a TTL, created by `AsyncStatehouse.lease`.

    Use it as a context manager to acquire and release it. While it is held, it is renewed in the
    background three times per TTL. In its block, every commit of the client that writes to the
    lease's agent requires the lease. Elsewhere call `tx.require(lease)`, and send `token` to
    external services.
    """

    def __init__(
        self,
        session: AsyncDriver,
        scope: Scope,
        agent_id: str,
        name: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
    ) -> None:
        checked_name(agent_id, "agent_id")
        ttl_us = checked_us(ttl, "ttl", limits.LEASE_TTL_US_MIN, limits.LEASE_TTL_US_MAX)
        holder = f"{socket.gethostname()}:{os.getpid()}" if holder is None else holder
        super().__init__(scope.namespace, agent_id, name, checked_name(holder, "holder"), ttl_us)
        self._session = session
        self._claims = scope.write_claims()
        self._wait_s = session.timeout_s if timeout is None else checked_wait_s(timeout)
        self._stop_renewing: Callable[[], object] | None = None
        self._release: leases.Release | None = None
        """The release of the latest acquisition, once that has been asked for."""
        self._block: lease_blocks.Block | None = None
        """Set while its `with` block runs."""

    async def acquire(self) -> None:
        """Acquire the lease, waiting up to its timeout for another holder.

        Raises:
            LeaseHeldError: Another client still holds it.
            InvalidRequestError: This object has already acquired it.
            OutcomeUnknownError: It may have been acquired. It is not renewed, and expires by
                itself.
        """
        if self._release is not None:
            with suppress(StatehouseError):  # It may have been interrupted.
                await self._session.run(self._release.run)
        if self.commit_ts:
            raise InvalidRequestError(f"{self} is already held; release it first")
        try:
            await self._acquire(None)
        except BaseException:
            # Nothing renews it, and the caller will not know that it holds the lease.
            if self.commit_ts and self._stop_renewing is None:
                await self._release_in_background()
            raise
        if self._block is not None:
            self._begin_fence()

    def _begin_fence(self) -> None:
        self._block = lease_blocks.Block(self._session.config, self)
        self._block.enter()

    async def _acquire(self, together_with: BaseTransaction | None) -> None:
        self._release = self._stop_renewing = None
        await self._session.run(leases.acquire, self, self._wait_s, self._claims, together_with)
        self._release = None  # Another user of this object may have released it meanwhile.
        self._stop_renewing = self._session.repeat(leases.RENEWAL_DELAY_S, leases.renew, self)

    async def release(self) -> None:
        """Release the lease. Does nothing if it was not acquired.

        If the cluster is unavailable, this returns normally and the lease expires after its TTL.

        Raises:
            LeaseLostError: The lease had expired or been revoked.
            StaleOwnerError: The same, for a claim.
        """
        block = self._block
        # Ctrl-C can arrive at any call, so none stands before the `try`.
        try:
            if block is not None:
                block.begin_release()
            if not self.commit_ts:
                self._report_end()
                return
            if not self._session.is_caller_cancelled():
                await self._session.run(self._begin_release().run)
                return
        except (StatehouseError, GeneratorExit):
            raise
        except BaseException:
            if self.commit_ts:
                await self._release_in_background()
            raise
        finally:
            if block is not None:
                block.end_release()
        await self._release_in_background()

    def _report_end(self) -> None:
        """Stop renewing a lease that has ended without a release, and raise if it was lost."""
        stop_renewing, self._stop_renewing = self._stop_renewing, None
        if stop_renewing is not None:
            stop_renewing()
            if self._lost is not None and self._release is None:
                self.check()

    def _begin_release(self) -> leases.Release:
        self._release = self._release or leases.Release(self, self._stop_renewing)
        return self._release

    async def _release_in_background(self) -> None:
        await self._session.detach(partial(self._session.run, self._begin_release().run))

    async def __aenter__(self) -> Self:
        await self.acquire()
        try:
            if self.name:  # A claim is fenced by its own client.
                self._begin_fence()
        except BaseException as interruption:
            await self.__aexit__(None, interruption, None)
            raise
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        block = self._block
        try:
            await self.release()
        except (LeaseLostError, StaleOwnerError) as lost:
            if error is None:
                raise type(lost)(
                    f"{self} had expired or been revoked when its block ended. What the block has"
                    " committed stays, so read the state before you repeat its work"
                ) from None
        except StatehouseError:
            # Do not mask the exception that ended the block.
            if error is None:
                raise
        except BaseException:
            if self.commit_ts and self._release is None:  # It was interrupted before it began.
                await self._release_in_background()
            raise
        finally:
            self._block = None
            # Again, in case of an interruption: a fence that stayed would fail all later writes.
            if block is not None:
                block.exit()


class AsyncLeases(AsyncGroup):
    """The leases and claims that are held, available as `AsyncStatehouse.leases`."""

    async def revoke(
        self, agent_id: str, name: str = "", **metadata: Unpack[MetadataFields]
    ) -> int:
        """End a lease or a claim, regardless of who holds it.

        The holder's transactions that require it fail from then on.

        Args:
            agent_id: The agent.
            name: The name of the lease; "" means the claim on the agent.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the revocation.

        Raises:
            LeaseLostError: The lease is not held.
            StaleOwnerError: The agent is not claimed.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return await self._session.run(leases.revoke, tx, agent_id, name)

    async def list(
        self, agent_id: str | None = None, **options: Unpack[ReadOptions]
    ) -> list[LeaseHolder]:
        """List the leases and claims that are currently held.

        Args:
            agent_id: Only those of this agent. Defaults to the whole namespace.
            **options: `stale`; see `ReadOptions`.

        Returns:
            One entry per lease; a claim has an empty name.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {} if agent_id is None else {"agent_id": agent_id}
        request = self._scope.request(state.ListLeasesRequest, options, **fields)
        return await self._session.run(reads.items, request, "leases")
