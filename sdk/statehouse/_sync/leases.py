# Generated from _async/leases.py by scripts/generate_sync.py; do not edit.
"""Holds leases and claims, and renews them in the background."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from statehouse import limits
from statehouse._calls import leases
from statehouse._sync import undo
from statehouse._sync.effects import EffectStore
from statehouse._wire.requests import checked_name, checked_us, checked_wait_s
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.models.effects import Effect
from statehouse.models.leases import HeldLease

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from statehouse._sync.client import Statehouse
    from statehouse._sync.effects import Action, Unknown
    from statehouse._sync.transaction import Transaction
    from statehouse.models.events import MetadataFields, TransactionFields
    from statehouse.models.state import At

Result = TypeVar("Result")

_EFFECT_TTL_S_MAX = 10.0
"""After a crash, the next owner of a claim waits at most this long for an effect's lease."""


class Lease(HeldLease):
    """A name of an agent that one holder has at a time; made by `Statehouse.lease`.

    ``with`` takes it and gives it back. Meanwhile it is renewed in the background, three
    times in its ttl. ``tx.require(lease)`` makes a transaction fail once it has ended.
    """

    def __init__(
        self,
        client: Statehouse,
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

    def acquire(self) -> None:
        """Takes the lease; waits for its holder, and raises LeaseHeldError if it does not end."""
        if self.commit_ts:
            raise InvalidRequestError(f"{self} is taken already; give it back first")
        self._client._session.run(leases.take, self, self._wait_s)
        self._stop = self._client._session.repeat(leases.BRIEF_S, leases.renew, self)

    def release(self) -> None:
        """Ends the lease at once; raises LeaseLostError or StaleOwnerError if it was lost."""
        if self._stop is None:
            return
        self._stop()
        self._stop = None
        self._client._session.run(leases.give_back, self)

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        try:
            self.release()
        except StatehouseError:
            # The exception that ended the block says more.
            if error is None:
                raise


class Claim(Lease):
    """An agent that only its holder writes; made by `Statehouse.claim`.

    Write it through the claim: each transaction proves that it still lasts.
    """

    def begin_transaction(self, **metadata: Unpack[TransactionFields]) -> Transaction:
        """A transaction that requires the claim; arguments as `Statehouse.begin_transaction`.

        Raises StaleOwnerError if the claim is known to be lost.
        """
        tx = self._client.begin_transaction(namespace=self.namespace, **metadata)
        tx.require(self)
        return tx

    def transact(self, fn: Callable[[Transaction], Result], **options: Any) -> Result:
        """Runs and commits ``fn(tx)`` as `Statehouse.transact`, requiring the claim."""

        def proven(tx: Transaction) -> Result:
            tx.require(self)
            return fn(tx)

        return self._client.transact(proven, namespace=self.namespace, **options)

    def effect(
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
        """Runs an action once, as `Statehouse.effect`, requiring the claim."""
        effect, ttl = Effect(run_id, name, key, arguments), min(self.ttl, _EFFECT_TTL_S_MAX)
        store = EffectStore(self._client, self.agent_id, self.namespace, self)
        return store.run(effect, action, unknown, failures, ttl)

    def resolve_effect(self, effect: Effect, *, result: Any = None, error: str = "") -> Effect:
        """Records the outcome of an effect that has none, as `Statehouse.resolve_effect`."""
        store = EffectStore(self._client, self.agent_id, self.namespace, self)
        return store.settle(effect, result, error)

    def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Writes one key of the agent, as `Statehouse.put`; returns the commit_ts."""
        with self.begin_transaction(**metadata) as tx:
            tx.write(self.agent_id, key, value, ttl=ttl)
        return tx.commit_ts

    def delete(self, key: str, **metadata: Unpack[MetadataFields]) -> int:
        """Deletes one key of the agent, as `Statehouse.delete`; returns the commit_ts."""
        with self.begin_transaction(**metadata) as tx:
            tx.delete(self.agent_id, key)
        return tx.commit_ts

    def revert(self, commit_ts: int, **metadata: Unpack[MetadataFields]) -> int:
        """Takes back what one commit did to the agent, as `Statehouse.revert`."""
        return undo.revert(self._client, self.agent_id, commit_ts, self.namespace, metadata, self)

    def rollback(
        self, at: At, *, prefix: str = "", **metadata: Unpack[MetadataFields]
    ) -> int | None:
        """Makes the agent's keys what they were, as `Statehouse.rollback`."""
        return undo.rollback(
            self._client, self.agent_id, at, prefix, self.namespace, metadata, self
        )
