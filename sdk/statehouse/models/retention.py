"""Retention rules and the results of erasure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from statehouse._shared.replicated.name_boundary import depends_on_python, may_cut, pattern
from statehouse._values.formatting import counted
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class RetentionRule(Model):
    """How much history is kept for a set of keys.

    A version is kept if either `versions` or `max_age` covers it. If both are 0, everything is
    kept.

    Attributes:
        agents: The prefix of the agents that the rule applies to.
        keys: The prefix of the keys that the rule applies to.
        versions: The number of latest versions to keep per key.
        max_age: Seconds to keep a version after it was superseded.
        partial_names: Whether it trims longer names too, such as `ticket-70` for `ticket-7`.
    """

    agents: str = ""
    keys: str = ""
    versions: int = 0
    max_age: float = 0.0
    partial_names: bool = False

    @property
    def patterns(self) -> tuple[str, str]:
        """`agents` and `keys`, each with a final `*` unless it stands for a whole name."""
        is_whole = bool(self.versions or self.max_age) and not self.partial_names
        return pattern(self.agents, whole_names=is_whole), pattern(self.keys, whole_names=is_whole)

    def __str__(self) -> str:
        parts = [f"the last {self.versions} of each key"] if self.versions else []
        parts += [f"all of the last {self.max_age / 3600:g} h"] if self.max_age else []
        return " and ".join(parts) or "everything"


def may_trim_longer_names(change: Any) -> bool:
    """Return whether `whole_names` makes a difference to a `RuleChange`, or to its message."""
    trims = bool(change.versions or change.duration_us)
    prefixes = change.agent_prefix, change.key_prefix
    return trims and any(may_cut(prefix) or depends_on_python(prefix) for prefix in prefixes)


def rule_of(change: Any) -> RetentionRule:
    """Return the rule that a `RuleChange`, or its message, sets."""
    return RetentionRule(
        change.agent_prefix,
        change.key_prefix,
        change.versions,
        change.duration_us / 1e6,
        partial_names=may_trim_longer_names(change) and not change.whole_names,
    )


@dataclass(frozen=True, slots=True)
class RetentionPreview(Model):
    """What a retention rule would remove.

    Attributes:
        versions: The number of versions.
        events: The number of entire commits, including their metadata.
        size_bytes: Their uncompressed size. Files shrink by less.
        pinned: Versions that are kept only for a label or a fork.
        unread: Commits that are kept only because a cursor has not reached them.
    """

    versions: int
    events: int
    size_bytes: int
    pinned: int
    unread: int


@dataclass(frozen=True, slots=True)
class RemainingCopy(Model):
    """An agent that still holds values under the erased keys, now or in its history.

    Attributes:
        agent: The agent's name.
        relation: `ancestor`, `fork`, `merge`, or `newer` for the erased agent's own later versions.
        key_count: The number of affected keys.
        keys: The first 5 of them.
        removed: Whether the agent was removed. Its history is still readable.
        advice: How to erase the copy.
    """

    agent: str
    relation: str
    key_count: int
    keys: tuple[str, ...]
    removed: bool
    advice: str

    def __str__(self) -> str:
        more = ", ..." if self.key_count > len(self.keys) else ""
        relation = f"{self.relation}, removed" if self.removed else self.relation
        return f"{self.agent} ({relation}) holds {', '.join(self.keys)}{more}: {self.advice}"


@dataclass(frozen=True, slots=True)
class ErasureStatus(Model):
    """What an erasure covered, what it left, and which members have cleared their disks.

    Attributes:
        commit_ts: The erasure's commit. After it, the values cannot be read at any point.
        cleared: The members whose disks no longer hold the values.
        waiting: The members that did not confirm in time. They clear their disks when they return.
        namespace: The agent's namespace.
        agent: The erased agent.
        key: The erased key.
        prefix: The erased prefix. If both `key` and `prefix` are empty, all keys were erased.
        before: If not 0, only values written before this commit_ts were erased.
        reason: The reason recorded with the erasure.
        removed: Whether the agent was also removed.
        dry_run: If true, nothing was erased, `commit_ts` is 0, and the other fields show what would
            happen.
        key_count: The number of keys that had a value to erase just before the commit, including
            inherited ones.
        version_count: The number of versions of those keys that had a value to erase.
        keys: The first 100 of those keys.
        forks: The erasures that `forks=True` committed first. `cleared` and `waiting` cover them
            too.
        remaining: The first 100 related agents that may still hold the values.
        incomplete: Whether there may be more copies than `remaining` lists, because there are too
            many or the caller may not see them.
        note_count: The number of commits to those keys that lose their note, which is their
            `actor`, `reason` and `extra`.
        shared_note_count: How many of those commits also wrote a value that stays.
        denied_note_count: The number of notes that stay because their commit also wrote another
            namespace, or an agent that the caller may not erase.
        old_note_count: The number of notes that stay because they are from before feature level 7.
    """

    commit_ts: int
    cleared: tuple[str, ...]
    waiting: tuple[str, ...]
    namespace: str = ""
    agent: str = ""
    key: str = ""
    prefix: str = ""
    before: int = 0
    reason: str = ""
    removed: bool = False
    dry_run: bool = False
    key_count: int = 0
    version_count: int = 0
    keys: tuple[str, ...] = ()
    forks: tuple[ErasureStatus, ...] = ()
    remaining: tuple[RemainingCopy, ...] = ()
    incomplete: bool = False
    note_count: int = 0
    shared_note_count: int = 0
    denied_note_count: int = 0
    old_note_count: int = 0


def describe_notes(erasure: ErasureStatus) -> Iterator[str]:
    """Yield a line for each count of notes, of an erasure and its forks, that is not 0."""
    erasures = erasure, *erasure.forks
    if count := sum(part.note_count for part in erasures):
        verb = "would erase" if erasure.dry_run else "erased"
        line = f"{verb} the notes (actor, reason, extra) of {counted(count, 'commit')}"
        shared_count = sum(part.shared_note_count for part in erasures)
        yield (
            f"{line}; {shared_count:,} of them also wrote values that stay"
            if shared_count
            else line
        )
    if count := sum(part.denied_note_count for part in erasures):
        yield (
            f"not erased: the notes of {counted(count, 'commit')} that also wrote another"
            " namespace, or an agent that you may not erase"
        )
    if count := sum(part.old_note_count for part in erasures):
        yield (
            f"not erased: the notes of {counted(count, 'commit')} from before feature level 7,"
            " whose hashes cover the text"
        )
