"""Finds the base of a merge: the last state of a fork that its parent already has.

At first that is the fork point. Each merge then sets the label `merged/FORK` on the parent to the
commit_ts that it merged, which is the base of the next one. A merge of only some keys sets
`merged-keys/[FORK, START, END]`, and so moves the base for only those keys.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final, NamedTuple

from statehouse.models.history import ForkPoint, Label, Lineage

MERGED: Final = "merged/"
MERGED_KEYS: Final = "merged-keys/"


class KeyRange(NamedTuple):
    """The half-open key range [start, end). An `end` of None is unbounded."""

    start: str = ""
    end: str | None = None

    @classmethod
    def of_prefix(cls, prefix: str) -> KeyRange:
        """Return the range of keys with this prefix."""
        stem = prefix.rstrip("\U0010ffff")
        return cls(prefix, stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None)

    def covers(self, key: str) -> bool:
        """Return whether the key is in the range."""
        return self.start <= key and (self.end is None or key < self.end)

    def overlap(self, other: KeyRange) -> KeyRange | None:
        """Return the intersection, or None if it is empty."""
        start = max(self.start, other.start)
        ends = [end for end in (self.end, other.end) if end is not None]
        end = min(ends, default=None)
        return KeyRange(start, end) if end is None or start < end else None


ALL_KEYS: Final = KeyRange()


class State(NamedTuple):
    """An agent as it was at a commit_ts."""

    agent_id: str
    commit_ts: int


class Ancestor(NamedTuple):
    """A state of a fork that was merged into its parent, and the keys that the merge covered."""

    state: State
    keys: KeyRange

    def includes(self, other: Ancestor) -> bool:
        """Return whether this ancestor subsumes the other."""
        return (
            self.state.agent_id == other.state.agent_id
            and self.state.commit_ts >= other.state.commit_ts
            and self.keys.overlap(other.keys) == other.keys
        )


def ancestor_of_label(label: Label) -> Ancestor | None:
    """Parse a merge label, or return None for any other label."""
    if label.name.startswith(MERGED):
        return Ancestor(State(label.name.removeprefix(MERGED), label.commit_ts), ALL_KEYS)
    if not label.name.startswith(MERGED_KEYS):
        return None
    try:
        agent_id, start, end = json.loads(label.name.removeprefix(MERGED_KEYS))
    except (ValueError, TypeError, RecursionError):
        return None  # Set by another client.
    if not (isinstance(agent_id, str) and isinstance(start, str) and isinstance(end, str | None)):
        return None
    return Ancestor(State(agent_id, label.commit_ts), KeyRange(start, end))


def label_name(ancestor: Ancestor) -> str:
    """Return the name of the label that records an ancestor."""
    if ancestor.keys == ALL_KEYS:
        return MERGED + ancestor.state.agent_id
    return MERGED_KEYS + json.dumps(
        [ancestor.state.agent_id, *ancestor.keys], separators=(",", ":")
    )


def fork_point(source: Lineage, target: Lineage) -> ForkPoint | None:
    """Return where the source was forked from the target, or None if that is not its parent."""
    if not source.ancestry:
        return None
    fork = source.ancestry[0]
    # After a removal, the parent's name belongs to another agent or to none.
    is_parent = fork.parent_id == target.agent_id and target.removed_at <= fork.commit_ts
    return fork if is_parent else None


def ranges_by_base(
    keys: KeyRange, fork: ForkPoint, source: State, earlier_merges: Iterable[Ancestor]
) -> dict[State, list[KeyRange]]:
    """Split a key range where earlier merges began or ended, and group the pieces by their base."""
    # A label from before the fork is about a removed agent that had the same name.
    merges = [merge for merge in earlier_merges if merge.state.commit_ts >= fork.forked_at]
    boundaries = {key for merge in merges for key in merge.keys if key is not None}
    starts = sorted({keys.start, *filter(keys.covers, boundaries)})
    groups: dict[State, list[KeyRange]] = {}
    for piece in map(KeyRange, starts, [*starts[1:], keys.end]):
        points = [merge.state.commit_ts for merge in merges if merge.keys.covers(piece.start)]
        if points:
            # A state from before the last merge is its own base: it has nothing new.
            base = State(source.agent_id, min(max(points), source.commit_ts))
        else:
            base = State(fork.parent_id, fork.commit_ts)
        groups.setdefault(base, []).append(piece)
    return groups
