"""Finds merge bases: the newest states that two agents have in common.

A state of an agent *contains* its own past, its ancestors up to the fork points, and whatever was
merged into it. Merges are recorded as labels on the target: `merged/AGENT` points to the commit_ts
up to which AGENT is contained. A partial merge is recorded as `merged-keys/[AGENT, START, END]`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from statehouse.models.history import Label, Lineage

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
    """An ancestor state, possibly limited to a key range by a partial merge."""

    state: State
    keys: KeyRange

    def includes(self, other: Ancestor) -> bool:
        """Return whether this ancestor subsumes the other."""
        return (
            self.state.agent_id == other.state.agent_id
            and self.state.commit_ts >= other.state.commit_ts
            and self.keys.overlap(other.keys) == other.keys
        )


class Ancestry:
    """The ancestors of a state, which include the state itself."""

    def __init__(self, state: State, lineage: Lineage, labels: Iterable[Label]) -> None:
        """`labels` are the agent's labels as of that state."""
        self.merged: dict[str, Ancestor] = {}
        """The merged ancestors, by label name."""
        self.label_versions: dict[str, int] = {}
        for label in labels:
            if ancestor := ancestor_of_label(label):
                self.merged[label.name] = ancestor
                self.label_versions[label.name] = label.version
        self.forked_at = lineage.ancestry[0].forked_at if lineage.ancestry else 0
        """The commit that created the agent, if it is a fork."""
        self.removed_at = lineage.removed_at
        """The preceding removal. Earlier states belong to a previous agent with this name."""
        point = state.commit_ts
        self.ancestors = [
            Ancestor(State(agent_id, point if end is None else min(end, point)), ALL_KEYS)
            for agent_id, end in lineage.segments()
        ]
        self.ancestors += self.merged.values()
        self._by_agent: dict[str, list[Ancestor]] = {}
        for ancestor in self.ancestors:
            self._by_agent.setdefault(ancestor.state.agent_id, []).append(ancestor)

    def points(self, key: str) -> dict[str, int]:
        """Return the commit_ts up to which each agent is contained, for one key."""
        points: dict[str, int] = {}
        for (agent_id, commit_ts), keys in self.ancestors:
            if keys.covers(key):
                points[agent_id] = max(commit_ts, points.get(agent_id, 0))
        return points

    def point_before(self, agent_id: str, commit_ts: int, key: str) -> int:
        """Return the last point before `commit_ts` up to which an agent is contained, or 0."""
        ancestors = self._by_agent.get(agent_id, [])
        points = [ancestor.state.commit_ts for ancestor in ancestors if ancestor.keys.covers(key)]
        return max([point for point in points if point < commit_ts], default=0)

    def contains(self, ancestor: Ancestor) -> bool:
        """Return whether the ancestor is already contained."""
        return any(
            own.includes(ancestor) for own in self._by_agent.get(ancestor.state.agent_id, ())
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


def uniform_ranges(keys: KeyRange, *ancestries: Ancestry) -> Iterator[KeyRange]:
    """Split a key range into pieces within which all keys have the same ancestry."""
    boundaries = {keys.start}
    for ancestry in ancestries:
        for ancestor in ancestry.merged.values():
            boundaries |= {
                boundary
                for boundary in ancestor.keys
                if boundary is not None and keys.covers(boundary)
            }
    starts = sorted(boundaries)
    return map(KeyRange, starts, [*starts[1:], keys.end])


def common_states(source: Mapping[str, int], target: Mapping[str, int]) -> list[State]:
    """Return the states that both sides contain, newest first. Some may contain others."""
    shared_states = [
        State(name, min(source[name], target[name])) for name in source if name in target
    ]
    return sorted(shared_states, key=newest_first)


def newest_first(state: State) -> tuple[int, str]:
    """The sort key for merge bases."""
    return -state.commit_ts, state.agent_id
