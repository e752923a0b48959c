"""Retention rules and the results of erasure."""

from __future__ import annotations

from dataclasses import dataclass

from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class RetentionRule(Model):
    """What is kept of keys that begin with `keys`, of agents that begin with `agents`.

    The last `versions` of each key, and those replaced no longer ago than `max_age` seconds; if
    both are 0, all.
    """

    agents: str = ""
    keys: str = ""
    versions: int = 0
    max_age: float = 0.0

    def __str__(self) -> str:
        parts = [f"the last {self.versions} of each key"] if self.versions else []
        parts += [f"all of the last {self.max_age / 3600:g} h"] if self.max_age else []
        return " and ".join(parts) or "everything"


@dataclass(frozen=True, slots=True)
class RetentionPreview(Model):
    """What a rule would remove, and what is saved from it."""

    versions: int
    events: int
    """Whole commits, with their metadata."""
    size_bytes: int
    """Before compression: files shrink by less."""
    pinned: int
    """Versions that only a label or a fork keeps."""
    unread: int
    """Commits that only a cursor keeps, because its reader has not come so far."""


@dataclass(frozen=True, slots=True)
class RemainingCopy(Model):
    """An agent that still holds values under the erased keys, now or in its history."""

    agent: str
    relation: str
    """One of "ancestor", "fork", "merge", or "newer" for the erased agent's own later versions."""
    key_count: int
    keys: tuple[str, ...]
    """The first 5."""
    removed: bool
    """The agent was removed; its history can still be read."""
    advice: str
    """What to do about it."""

    def __str__(self) -> str:
        more = ", ..." if self.key_count > len(self.keys) else ""
        relation = f"{self.relation}, removed" if self.removed else self.relation
        return f"{self.agent} ({relation}) holds {', '.join(self.keys)}{more}: {self.advice}"


@dataclass(frozen=True, slots=True)
class ErasureStatus(Model):
    """What an erasure covered, what it left, and which members have cleared their disks.

    `statehoused restore --erased` reads `to_dict()` as JSON, and repeats the erasure.
    """

    commit_ts: int
    """Of its event: from here on nobody can read the values, at whatever point."""
    cleared: tuple[str, ...]
    """The members whose disks do not hold them any more."""
    waiting: tuple[str, ...]
    """Those that have not confirmed it in time; they clear their disks when they are back."""
    namespace: str = ""
    agent: str = ""
    key: str = ""
    prefix: str = ""
    """With neither a key nor a prefix, everything was erased."""
    before: int = 0
    reason: str = ""
    removed: bool = False
    """The agent was removed as well."""
    dry_run: bool = False
    """Nothing was erased, and commit_ts is 0; the other fields say what would happen."""
    key_count: int = 0
    """Keys that had a value to erase just before the commit, inherited ones included."""
    version_count: int = 0
    keys: tuple[str, ...] = ()
    """The first 100 of those keys."""
    forks: tuple[ErasureStatus, ...] = ()
    """The erasures that `forks=True` committed first; `cleared` and `waiting` here cover them."""
    remaining: tuple[RemainingCopy, ...] = ()
    """The first 100 related agents that may still hold the values."""
    incomplete: bool = False
    """There may be more copies than `remaining` names: too many, or hidden from the caller."""
