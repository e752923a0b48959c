"""Finds which points of an agent are needed by labels and forks.

Each such mark leaves a row for the agent and one for each ancestor that its state is read from. The
rows are never corrected: one counts only while its mark is the one that made it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from statehouse_server.core.apply.retention.watermarks import watermark_of
from statehouse_server.core.codec import decode_event, decode_record_header
from statehouse_server.core.feature_levels import (
    GENERATION_LEVEL,
    REMOVED_FORK_LEVEL,
    RETAINED_MERGE_LEVEL,
)
from statehouse_server.core.keys import (
    Table,
    agent_key,
    agent_of,
    names,
    namespace_of,
    number_of,
    record_key,
    record_place,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import FORK, LABEL, Fork, Label, decode_system_record

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.apply.agents import Agents
    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.model import Transaction
    from statehouse_server.core.view import Delete, Put, StoredRows


_TOMBSTONE: Final = Kind.TOMBSTONE.value
_FORK: Final = terminated(FORK)
MERGED: Final = "merged"
"""Labels that a merge has set begin so."""
_MERGED: Final = f"{MERGED}/"
_MERGED_KEYS: Final = f"{MERGED}-keys/"
MERGE_PREFIXES: Final = (_MERGED_KEYS, _MERGED)
"""The prefixes that are reserved for those labels, in bytewise order."""
_MERGE_KEYS: Final = tuple(LABEL + prefix for prefix in MERGE_PREFIXES)
_decode_names = msgspec.json.Decoder(list[str]).decode

Points = list[tuple[bytes, int]]
"""Agents, by their keys, each with a commit_ts."""


def points_of(agents: Agents, agent: bytes, mark: Label | Fork, level: int) -> Points:
    """Returns the points whose state a mark of an agent needs."""
    namespace = namespace_of(agent)
    if isinstance(mark, Fork):
        named = namespace + terminated(mark.parent_id)
    else:
        merged = merged_agent(mark.name)
        named = agent if merged is None else namespace + terminated(merged)
    life = agents.generation_at(named, mark.commit_ts)
    if life is None:
        return [(named, mark.commit_ts)]
    point = mark.commit_ts
    if level < GENERATION_LEVEL:
        # Before its own beginning a fork was read from whoever had its ancestors' names then.
        life = life._replace(point=min(life.point, point))
    # An ancestor holds nothing of the state at a point before its generation.
    ancestors = [ancestor for ancestor in agents.ancestors(named, life) if ancestor.since <= point]
    return [(named, point), *[(one.agent, min(one.through, point)) for one in ancestors]]


def merged_agents(transaction: Transaction, commits: Commits) -> Iterator[tuple[str, list[bytes]]]:
    """Yields what a merge brings over: the name of an agent, and the keys of it and its ancestors.

    A merge labels its target with each agent that it has merged.
    """
    for one in transaction.operations:
        if not one.key.startswith(LABEL):
            continue
        label = decode_system_record(one.agent_id, one.key, one.kind, one.value)
        if isinstance(label, Label) and label.commit_ts:
            merged = merged_agent(label.name)
            if merged is not None:
                target = agent_key(one.namespace, one.agent_id)
                points = points_of(commits.agents, target, label, commits.level)
                yield merged, [agent for agent, _ in points]


def is_merge_label(key: str) -> bool:
    """Whether a key is that of a label in which a merge records what it brought over."""
    return key.startswith(_MERGE_KEYS)


def merged_agent(label: str) -> str | None:
    """Returns the agent whose point a label names, if a merge has set it on another one."""
    if label.startswith(_MERGED):
        return label[len(_MERGED) :]
    if label.startswith(_MERGED_KEYS):
        try:
            return _decode_names(label[len(_MERGED_KEYS) :])[0]
        except (msgspec.MsgspecError, IndexError):
            return None
    return None


def rows_of(points: Points, mark: bytes, commit_ts: int) -> list[Put]:
    """Returns the rows of a mark, by its key, that this commit sets."""
    return [(Table.PINS, agent + u64(point) + mark, u64(commit_ts)) for agent, point in points]


class Pins:
    """The points that marks need as of the last commit of an apply."""

    def __init__(self, rows: StoredRows, commits: Commits) -> None:
        self.stale: list[Delete] = []
        """Rows whose marks have changed since."""
        self._rows = rows
        self._commits = commits
        self._made: dict[bytes, bytes] = {}
        """The new rows of this apply."""
        self._looked_through = 0

    def has_within(self, agent: bytes, first: int, end: int, since_us: int | None = None) -> bool:
        """Whether a mark needs the agent at any point from `first` on, before `end`.

        since_us: forks count that were there at this time, or later.
        """
        for key, row in self._within(agent, first, end):
            if self._holds(key[len(agent) + 8 :], number_of(row), since_us):
                return True
            if key not in self._made and since_us is not None:
                self.stale.append((Table.PINS, key))
        return False

    def first_whole(self, points: Points) -> int:
        """Returns 0 if the state is complete at all these points, else the first where it is."""
        earliest = 0
        for agent, point in points:
            state = watermark_of(self._rows, agent).state
            if point < state and not self.has_within(agent, point, point + 1):
                earliest = max(earliest, state)
        return earliest

    def _within(self, agent: bytes, first: int, end: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows of an agent's points from `first` on, before `end`."""
        low, high = agent + u64(first), agent + u64(end)
        made = self._new_rows()
        yield from [(key, row) for key, row in made.items() if low <= key < high]
        while (found := self._rows.first(Table.PINS, low)) is not None and found[0] < high:
            if found[0] not in made:
                yield found
            low = found[0] + b"\x00"

    def _new_rows(self) -> dict[bytes, bytes]:
        puts = self._commits.puts
        for place in range(self._looked_through, len(puts)):
            table, key, row = puts[place]
            if table == Table.PINS:
                self._made[key] = row
        self._looked_through = len(puts)
        return self._made

    def _holds(self, mark: bytes, commit_ts: int, since_us: int | None) -> bool:
        agent = agent_of(mark)
        latest = self._commits.latest_of(agent, mark)
        if latest is not None and latest[1] == commit_ts and latest[2] != _TOMBSTONE:
            return True
        if not mark.endswith(_FORK):
            if self._is_recent_merge(agent, mark, commit_ts, since_us):
                return True
            return self._is_inherited(agent, mark, commit_ts, since_us)
        if since_us is None:
            # Trimming deletes the row of a removed fork together with the first version it needed.
            return self._commits.level >= REMOVED_FORK_LEVEL
        removed_at_us = self._removed_at_us(agent, commit_ts)
        return removed_at_us is None or removed_at_us >= since_us

    def _is_recent_merge(
        self, agent: bytes, label: bytes, commit_ts: int, since_us: int | None
    ) -> bool:
        """Whether a label of a merge was still set at `since_us`.

        The agent can be merged or forked as it was at that time, and then needs this base.
        """
        if since_us is None or self._commits.level < RETAINED_MERGE_LEVEL:
            return False
        if not is_merge_label(names(label)[-1]):
            return False
        ends_us = []
        newer = self._rows.last(Table.RECORDS, record_key(label, commit_ts + 1, 0))
        if newer is not None and newer[0].startswith(label):
            ends_us.append(decode_record_header(newer[1])[1])
        removed_at_us = self._removed_at_us(agent, commit_ts)
        if removed_at_us is not None:
            ends_us.append(removed_at_us)
        return min(ends_us, default=since_us) >= since_us

    def _removed_at_us(self, agent: bytes, commit_ts: int) -> int | None:
        """Returns when the agent was first removed after a commit; None: not before this apply."""
        removal = self._rows.first(Table.LIVES, agent + u64(commit_ts + 1))
        if removal is None or not removal[0].startswith(agent):
            return None
        return decode_event(self._commits.event_row(number_of(removal[0]))).committed_at_us

    def _is_inherited(
        self, agent: bytes, label: bytes, commit_ts: int, since_us: int | None
    ) -> bool:
        """Whether a fork began while this label was set, and has it still."""
        newer = self._rows.last(Table.RECORDS, record_key(label, commit_ts))
        end = self._commits.commit_ts + 1
        if newer is not None and newer[0].startswith(label):
            end, _ = record_place(newer[0])
        return any(
            key.endswith(_FORK) and self._holds(key[len(agent) + 8 :], number_of(row), since_us)
            for key, row in self._within(agent, commit_ts, end)
        )
