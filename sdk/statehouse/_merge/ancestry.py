"""Finds the newest states that two agents have in common: the bases of a merge.

A state of an agent contains its own past, its ancestors up to the points of the forks, and what was
merged into it. Merges are kept as labels of the target: `merged/AGENT` names the commit_ts up to
which AGENT is contained. A merge of some keys only is kept as `merged-keys/[AGENT, START, END]`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from statehouse.models.history import Label, Lineage

MERGED: Final = "merged/"
MERGED_KEYS: Final = "merged-keys/"


class KeyRange(NamedTuple):
    """The keys from `start` up to, but not including, `end`; None: up to the last."""

    start: str = ""
    end: str | None = None

    @classmethod
    def of_prefix(cls, prefix: str) -> KeyRange:
        """The keys that begin with a prefix."""
        stem = prefix.rstrip("\U0010ffff")
        return cls(prefix, stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None)

    def covers(self, key: str) -> bool:
        """Whether the key lies within."""
        return self.start <= key and (self.end is None or key < self.end)

    def overlap(self, other: KeyRange) -> KeyRange | None:
        """The keys in both; None: there are none."""
        start = max(self.start, other.start)
        ends = [end for end in (self.end, other.end) if end is not None]
        end = min(ends, default=None)
        return KeyRange(start, end) if end is None or start < end else None


ALL_KEYS: Final = KeyRange()


class State(NamedTuple):
    """An agent as it was at a commit_ts."""

    agent_id: str
    commit_ts: int


class Part(NamedTuple):
    """A state that another one contains, for some keys."""

    state: State
    keys: KeyRange

    def includes(self, other: Part) -> bool:
        """Whether the other one adds nothing to this one."""
        return (
            self.state.agent_id == other.state.agent_id
            and self.state.commit_ts >= other.state.commit_ts
            and self.keys.overlap(other.keys) == other.keys
        )


class Ancestry:
    """All that one state contains."""

    def __init__(self, state: State, lineage: Lineage, labels: Iterable[Label]) -> None:
        """labels: those that the agent had at that point."""
        self.merged: dict[str, Part] = {}
        """The merges among it, by the names of their labels."""
        self.label_versions: dict[str, int] = {}
        for label in labels:
            if part := part_of_label(label):
                self.merged[label.name] = part
                self.label_versions[label.name] = label.version
        self.forked_at = lineage.ancestry[0].forked_at if lineage.ancestry else 0
        """The commit that made the agent, if it is a fork."""
        self.removed_at = lineage.removed_at
        """The removal before: earlier states are those of another agent of this name."""
        point = state.commit_ts
        self.parts = [
            Part(State(agent_id, point if end is None else min(end, point)), ALL_KEYS)
            for agent_id, end in lineage.levels()
        ]
        self.parts += self.merged.values()
        self._by_agent: dict[str, list[Part]] = {}
        for part in self.parts:
            self._by_agent.setdefault(part.state.agent_id, []).append(part)

    def points(self, key: str) -> dict[str, int]:
        """Up to where each agent is contained, for one key."""
        points: dict[str, int] = {}
        for (agent_id, commit_ts), keys in self.parts:
            if keys.covers(key):
                points[agent_id] = max(commit_ts, points.get(agent_id, 0))
        return points

    def point_before(self, agent_id: str, commit_ts: int, key: str) -> int:
        """The last point before `commit_ts` up to where an agent is contained; 0: there is none."""
        parts = self._by_agent.get(agent_id, [])
        points = [part.state.commit_ts for part in parts if part.keys.covers(key)]
        return max([point for point in points if point < commit_ts], default=0)

    def contains(self, part: Part) -> bool:
        """Whether another part adds nothing."""
        return any(own.includes(part) for own in self._by_agent.get(part.state.agent_id, ()))


def part_of_label(label: Label) -> Part | None:
    """What was merged, as a label keeps it; None for labels of users."""
    if label.name.startswith(MERGED):
        return Part(State(label.name.removeprefix(MERGED), label.commit_ts), ALL_KEYS)
    if not label.name.startswith(MERGED_KEYS):
        return None
    try:
        agent_id, start, end = json.loads(label.name.removeprefix(MERGED_KEYS))
    except (ValueError, TypeError, RecursionError):
        return None  # set by another client
    if not (isinstance(agent_id, str) and isinstance(start, str) and isinstance(end, str | None)):
        return None
    return Part(State(agent_id, label.commit_ts), KeyRange(start, end))


def label_name(part: Part) -> str:
    """The name of the label that keeps a part."""
    if part.keys == ALL_KEYS:
        return MERGED + part.state.agent_id
    return MERGED_KEYS + json.dumps([part.state.agent_id, *part.keys], separators=(",", ":"))


def uniform_ranges(keys: KeyRange, *ancestries: Ancestry) -> Iterator[KeyRange]:
    """Splits a range of keys so that what is contained is the same for all keys of a piece."""
    cuts = {keys.start}
    for ancestry in ancestries:
        for part in ancestry.merged.values():
            cuts |= {cut for cut in part.keys if cut is not None and keys.covers(cut)}
    starts = sorted(cuts)
    return map(KeyRange, starts, [*starts[1:], keys.end])


def common_states(source: Mapping[str, int], target: Mapping[str, int]) -> list[State]:
    """The states that both contain, the newest first; some may contain others."""
    both = [State(name, min(source[name], target[name])) for name in source if name in target]
    return sorted(both, key=newest_first)


def newest_first(state: State) -> tuple[int, str]:
    """The order of bases."""
    return -state.commit_ts, state.agent_id
