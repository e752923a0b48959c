"""Holds leases and claims, and renews them in the background."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from statehouse import limits
from statehouse._async import undo
from statehouse._async.effects import EffectStore
from statehouse._calls import leases
from statehouse._wire.requests import checked_name, checked_us, checked_wait_s
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.models.effects import Effect
from statehouse.models.leases import HeldLease

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from datetime import timedelta

    from statehouse._async.client import AsyncStatehouse
    from statehouse._async.effects import Action, Unknown
    from statehouse._async.transaction import AsyncTransaction
    from statehouse.models.events import MetadataFields, TransactionFields
    from statehouse.models.state import At

Result = TypeVar("Result")

_EFFECT_TTL_S_MAX = 10.0
"""After a crash, the next owner of a claim waits at most this long for an effect's lease."""


class AsyncLease(HeldLease):
    """A name of an agent that one holder has at a time; made by `AsyncStatehouse.lease`.

    ``async with`` takes it and gives it back. Meanwhile it is renewed in the background, three
    times in its ttl. ``tx.require(lease)`` makes a transaction fail once it has ended.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        name: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        holder: str | None,
        namespace: str | None,
    ) -> None:
        names = client._namespace(namespace), checked_name(agent_id, "agent_id"), name
        ttl_us = checked_us(ttl, "ttl", limits.LEASE_TTL_US_MIN, limits.LEASE_TTL_US_MAX)
        holder = f"{socket.gethostname()}:{os.getpid()}" if holder is None else holder
        super().__init__(*names, checked_name(holder, "holder"), ttl_us)
        self._client = client
        self._wait_s = client.timeout if timeout is None else checked_wait_s(timeout)
        self._stop: Callable[[], object] | None = None

    async def acquire(self) -> None:
        """Takes the lease; waits for its holder, and raises LeaseHeldError if it does not end."""
        if self.commit_ts:
            raise InvalidRequestError(f"{self} is taken already; give it back first")
        await self._client._session.run(leases.take, self, self._wait_s)
        self._stop = self._client._session.repeat(leases.BRIEF_S, leases.renew, self)

    async def release(self) -> None:
        """Ends the lease at once; raises LeaseLostError or StaleOwnerError if it was lost."""
        if self._stop is None:
            return
        self._stop()
        self._stop = None
        await self._client._session.run(leases.give_back, self)

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.release()
        except StatehouseError:
            # The exception that ended the block says more.
            if error is None:
                raise


class AsyncClaim(AsyncLease):
    """An agent that only its holder writes; made by `AsyncStatehouse.claim`.

    Write it through the claim: each transaction proves that it still lasts.
    """

    def begin_transaction(self, **metadata: Unpack[TransactionFields]) -> AsyncTransaction:
        """A transaction that requires the claim; arguments as `AsyncStatehouse.begin_transaction`.

        Raises StaleOwnerError if the claim is known to be lost.
        """
        tx = self._client.begin_transaction(namespace=self.namespace, **metadata)
        tx.require(self)
        return tx

    async def transact(
        self, fn: Callable[[AsyncTransaction], Awaitable[Result]], **options: Any
    ) -> Result:
        """Runs and commits ``fn(tx)`` as `AsyncStatehouse.transact`, requiring the claim."""

        def proven(tx: AsyncTransaction) -> Awaitable[Result]:
            tx.require(self)
            return fn(tx)

        return await self._client.transact(proven, namespace=self.namespace, **options)

    async def effect(
        self,
        run_id: str,
        name: str,
        action: Action,
        *,
        key: str = "",
        arguments: Any = None,
        unknown: Unknown = None,
        failures: tuple[type[Exception], ...] = (),
    ) -> Any:
        """Runs an action once, as `AsyncStatehouse.effect`, requiring the claim."""
        effect, ttl = Effect(run_id, name, key, arguments), min(self.ttl, _EFFECT_TTL_S_MAX)
        store = EffectStore(self._client, self.agent_id, self.namespace, self)
        return await store.run(effect, action, unknown, failures, ttl)

    async def resolve_effect(
        self, effect: Effect, *, result: Any = None, error: str = ""
    ) -> Effect:
        """Records the outcome of an effect that has none, as `AsyncStatehouse.resolve_effect`."""
        store = EffectStore(self._client, self.agent_id, self.namespace, self)
        return await store.settle(effect, result, error)

    async def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Writes one key of the agent, as `AsyncStatehouse.put`; returns the commit_ts."""
        async with self.begin_transaction(**metadata) as tx:
            tx.write(self.agent_id, key, value, ttl=ttl)
        return tx.commit_ts

    async def delete(self, key: str, **metadata: Unpack[MetadataFields]) -> int:
        """Deletes one key of the agent, as `AsyncStatehouse.delete`; returns the commit_ts."""
        async with self.begin_transaction(**metadata) as tx:
            tx.delete(self.agent_id, key)
        return tx.commit_ts

    async def revert(self, commit_ts: int, **metadata: Unpack[MetadataFields]) -> int:
        """Takes back what one commit did to the agent, as `AsyncStatehouse.revert`."""
        return await undo.revert(
            self._client, self.agent_id, commit_ts, self.namespace, metadata, self
        )

    async def rollback(
        self, at: At, *, prefix: str = "", **metadata: Unpack[MetadataFields]
    ) -> int | None:
        """Makes the agent's keys what they were, as `AsyncStatehouse.rollback`."""
        return await undo.rollback(
            self._client, self.agent_id, at, prefix, self.namespace, metadata, self
        )
