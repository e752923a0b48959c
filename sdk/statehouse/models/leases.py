"""Describes leases and their fencing tokens."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from statehouse.errors import LeaseLostError, StaleOwnerError, StatehouseError
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class LeaseHolder(Model):
    """Who holds a lease, or (name "") has claimed the agent, since which commit."""

    agent_id: str
    name: str
    holder: str
    ttl: float
    """Seconds that it lasts without renewal."""
    commit_ts: int
    committed_at: datetime | None


class LeaseToken(NamedTuple):
    """Proves to the outside who held a lease last: each new one is greater than all before.

    Let the other side keep the greatest that it has seen, and refuse what comes with a lesser one.
    """

    epoch: int
    """0 until a restore or a recovery raises it, normally to its Unix time in milliseconds."""
    commit_ts: int
    """The commit that began the lease."""


class HeldLease:
    """What a holder knows of its lease. Only a commit that requires it proves that it lasts."""

    def __init__(self, namespace: str, agent_id: str, name: str, holder: str, ttl_us: int) -> None:
        self.namespace = namespace
        self.agent_id = agent_id
        self.name = name
        """Empty: the agent itself."""
        self.holder = holder
        self.ttl = ttl_us / 1e6
        """Seconds that it lasts without renewal."""
        self.commit_ts = 0
        """The commit that began it; 0: it is not held."""
        self.epoch = 0
        """The epoch of the cluster that granted the lease."""
        self.renewed_s = 0.0
        """When the last renewal that got through was sent, by the monotonic clock."""
        self._lost: StatehouseError | None = None

    @property
    def token(self) -> LeaseToken:
        """The token for what the holder writes to outside; raises what `check` raises."""
        self.check()
        return LeaseToken(self.epoch, self.commit_ts)

    def check(self) -> None:
        """Raises LeaseLostError, for a claim StaleOwnerError, if the lease is known to be over.

        That nothing is raised proves nothing: require the lease in the transaction.
        """
        if self._lost is not None:
            raise type(self._lost)(*self._lost.args)
        kind = LeaseLostError if self.name else StaleOwnerError
        if not self.commit_ts:
            raise kind(f"{self} is not held: acquire it first")
        if time.monotonic() > self.renewed_s + self.ttl:
            raise kind(f"{self} could not be renewed for {self.ttl:g} s, and may have expired")

    def _set_held(self, commit_ts: int, sent_s: float) -> None:
        """Notes that a commit sent at `sent_s` has begun the lease."""
        self.commit_ts, self.renewed_s, self._lost = commit_ts, sent_s, None

    def _set_ended(self, error: StatehouseError | None = None) -> None:
        """Notes that it was given back or, with an error, lost."""
        self.commit_ts, self._lost = 0, error

    def __str__(self) -> str:
        what = f"lease {self.name!r}" if self.name else "the claim"
        return f"{what} of agent {self.agent_id!r}"
