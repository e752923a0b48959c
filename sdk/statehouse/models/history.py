"""Describes history: versions, blame, heads, labels, forks and cursors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from statehouse.models.events import Metadata
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class KeyVersion(Model):
    """One version of a key, and the commit that made it; a tombstone has exists False.

    agent_id names the agent that was written to: for a fork's early versions, an ancestor.
    """

    value: Any
    """JSON or bytes, as it was written; a `Preview` where the read asked for one."""
    version: int
    commit_ts: int
    committed_at: datetime
    exists: bool
    txn_id: str
    metadata: Metadata
    agent_id: str
    key: str = ""
    erased: bool = False
    """There was a value, and it was erased; the events of the agent tell when and by whom."""
    trimmed: bool = False
    """It stands for all versions up to the next one: by a rule they are no longer kept."""


@dataclass(frozen=True, slots=True)
class FieldBlame(Model):
    """The commit that gave a top-level field of an object the value it has."""

    field: str
    version: int
    commit_ts: int
    committed_at: datetime
    txn_id: str
    metadata: Metadata
    agent_id: str


@dataclass(frozen=True, slots=True)
class KeyBlame(Model):
    """A live key, its last version, and the commit that set each field of an object."""

    key: str
    last: KeyVersion
    fields: Mapping[str, FieldBlame]


@dataclass(frozen=True, slots=True)
class Head(Model):
    """Where history stood: its last commit, and the hash that chains all up to there.

    Keep one, and `verify_consistency` shows later that everything before it still is as it was.
    """

    commit_ts: int
    chain_hash: bytes
    committed_at: datetime | None = None
    cluster_id: str = field(default="", compare=False)
    """The cluster that said so."""


@dataclass(frozen=True, slots=True)
class Label(Model):
    """A name for a point of an agent, and the commit that set it."""

    name: str
    commit_ts: int
    version: int
    set_at: int
    """The commit_ts of the commit that set the label."""
    set_at_time: datetime


@dataclass(frozen=True, slots=True)
class ForkPoint(Model):
    """Where a fork comes from: its parent's state at a commit_ts."""

    agent_id: str
    parent_id: str
    commit_ts: int
    forked_at: int
    """The commit that made the fork."""


@dataclass(frozen=True, slots=True)
class Lineage(Model):
    """Where an agent comes from, its own fork first, and which forks were made of it."""

    agent_id: str
    ancestry: tuple[ForkPoint, ...]
    forks: tuple[ForkPoint, ...]
    """The oldest first, at most 1,000."""
    removed_at: int = 0
    """The commit that removed whoever had the agent's name before; 0: nobody had."""

    def levels(self) -> Iterator[tuple[str, int | None]]:
        """The agent and each ancestor, with the last commit_ts of it that counts; None: all."""
        through: int | None = None
        yield self.agent_id, through
        for fork in self.ancestry:
            through = fork.commit_ts if through is None else min(through, fork.commit_ts)
            yield fork.parent_id, through


@dataclass(frozen=True, slots=True)
class Cursor(Model):
    """How far a named reader has come, and what it follows."""

    name: str
    position: int
    """Everything in scope up to this commit_ts is done with."""
    agent_id: str
    prefix: str
    version: int
    set_at: int
    """The commit that moved it last."""


@dataclass(frozen=True, slots=True)
class Verification(Model):
    """The progress of a node that checks its own history.

    The last one has `finished` set. If `ok` is False, bad_commit_ts is the first event that does
    not agree, and fault describes it.
    """

    address: str
    events: int
    through: int
    chain_hash: bytes
    bad_commit_ts: int | None = None
    fault: str = ""
    finished: bool = False
    trimmed: int = 0
    """The events that are no longer kept; the chain passes over them."""

    @property
    def ok(self) -> bool:
        """Whether everything agrees so far."""
        return self.bad_commit_ts is None

    def to_dict(self) -> dict[str, Any]:
        """All fields by name, and ok."""
        return Model.to_dict(self) | {"ok": self.ok}


@dataclass(frozen=True, slots=True)
class VerificationResult(Model):
    """What a check of kept events came to; bad_commit_ts: the first that does not agree."""

    events: int
    through: int
    chain_hash: bytes
    bad_commit_ts: int | None = None
    fault: str = ""
    trimmed: int = 0
    """Events of a `whole` record that a rule of retention has removed."""

    @property
    def ok(self) -> bool:
        """Everything agrees."""
        return self.bad_commit_ts is None
