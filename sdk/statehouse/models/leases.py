"""Leases and their fencing tokens. A claim is an exclusive write lease on a whole agent."""

import time
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from statehouse.errors import LeaseLostError, StaleOwnerError, StatehouseError
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class LeaseHolder(Model):
    """A lease or claim that is currently held.

    Attributes:
        agent_id: The agent that the lease belongs to.
        name: The lease's name, or empty for a claim.
        holder: The name that the holder gave.
        ttl: Seconds that it lasts without renewal.
        commit_ts: The commit that acquired it.
        committed_at: The time of that commit.
    """

    agent_id: str
    name: str
    holder: str
    ttl: float
    commit_ts: int
    committed_at: datetime | None


class LeaseToken(NamedTuple):
    """A fencing token. Each acquisition gets a greater token than all earlier ones.

    An external service should remember the greatest token it has seen and reject lower ones.

    Attributes:
        epoch: 0 until a restore or recovery increases it, normally to its Unix time in
            milliseconds.
        commit_ts: The commit that acquired the lease.
    """

    epoch: int
    commit_ts: int


class HeldLease:
    """The client's view of its lease. Only a commit that requires it proves that it is held.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that the lease belongs to.
        name: The lease's name, or empty for a claim.
        holder: The name that other clients see.
        ttl: Seconds that it lasts without renewal.
        commit_ts: The commit that acquired it, or 0 if it is not held.
        epoch: The epoch of the cluster that granted it.
        renewed_s: The monotonic time at which the last successful renewal was sent.
    """

    def __init__(self, namespace: str, agent_id: str, name: str, holder: str, ttl_us: int) -> None:
        self.namespace = namespace
        self.agent_id = agent_id
        self.name = name
        self.holder = holder
        self.ttl = ttl_us / 1e6
        self.commit_ts = 0
        self.epoch = 0
        self.renewed_s = 0.0
        self._lost: StatehouseError | None = None
        self._releasing_ts = 0
        """The acquisition whose release has been sent. It needs no more renewals."""
        self._ending_ts = 0
        """The acquisition that an effect's outcome is about to release. It is renewed till then."""
        self._cleanups: set[object] = set()
        """What still writes under it: clean-ups of abandoned calls, and commits of its block."""

    @property
    def token(self) -> LeaseToken:
        """The fencing token to send to external services.

        Raises:
            LeaseLostError: The lease is not held, or may have expired.
            StaleOwnerError: The same, for a claim.
        """
        self.check()
        return LeaseToken(self.epoch, self.commit_ts)

    def check(self) -> None:
        """Raise an error if the client knows that the lease may be lost.

        This check is local, so passing it proves nothing. Require the lease in the transaction.

        Raises:
            LeaseLostError: The lease is not held, or may have expired.
            StaleOwnerError: The same, for a claim.
        """
        if self._lost is not None:
            raise type(self._lost)(*self._lost.args)
        error_type = LeaseLostError if self.name else StaleOwnerError
        if not self.commit_ts:
            raise error_type(f"{self} is not held: acquire it first")
        if time.monotonic() > self.renewed_s + self.ttl:
            raise error_type(
                f"{self} could not be renewed for {self.ttl:g} s, and may have expired"
            )

    def _set_held(self, commit_ts: int, sent_s: float) -> None:
        """Record that a commit sent at `sent_s` acquired the lease."""
        self.commit_ts, self.renewed_s, self._lost = commit_ts, sent_s, None

    def _set_ended(self, error: StatehouseError | None = None) -> None:
        """Record that the lease was released or, with an error, lost."""
        self.commit_ts, self._lost = 0, error

    def __str__(self) -> str:
        subject = f"lease {self.name!r}" if self.name else "the claim"
        return f"{subject} of agent {self.agent_id!r}"
