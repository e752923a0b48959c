"""Finds what an erasure would cover, and which related agents hold values under the same keys.

Forks and merges copy values between agents, and the record says which agents those were. It does
not say which values an application derived from which, so every value that a related agent stores
under the selected keys counts as a possible copy.

Long walks yield None now and then, so that other calls can run.
"""

from __future__ import annotations

import heapq
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse_server.core import codec, generations, system_records
from statehouse_server.core.apply.retention.pins import MERGED, merged_agent
from statehouse_server.core.erasures import NO_MASK
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    agent_key,
    escaped,
    last_name,
    names,
    number_of,
    record_place,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.query_results import ErasureRow
from statehouse_server.storage.mvcc.lineage import LineageSegment, next_removal
from statehouse_server.storage.table_rows import YieldPoint

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from statehouse_server.core.erasures import Mask
    from statehouse_server.core.generations import AgentGeneration
    from statehouse_server.storage.mvcc.lineage import Lineage
    from statehouse_server.storage.table_rows import Rows

RELATED_MAX: Final = 10_000
"""The most related agents that one preview looks at."""
_KEYS_SHOWN: Final = 100
_COPY_KEYS_SHOWN: Final = 5
_WITHOUT_VALUE: Final = (Kind.TOMBSTONE.value, codec.TRIMMED)
_MERGE_LABEL: Final = escaped(system_records.LABEL + MERGED)


class _Generation(NamedTuple):
    facts: AgentGeneration
    last: int
    """Its last commit_ts."""


@dataclass(slots=True)
class _Count:
    """Versions that hold a value, added in the order of their keys."""

    shown: int
    keys: list[str] = field(default_factory=list)
    key_count: int = 0
    version_count: int = 0
    last_name: bytes = b""

    def add(self, name: bytes) -> None:
        self.version_count += 1
        if name != self.last_name:
            self.last_name = name
            self.key_count += 1
            if len(self.keys) < self.shown:
                self.keys.append(last_name(name, 0))


class ErasurePreview:
    """The preview of one erasure at commit_ts `last`."""

    def __init__(
        self,
        rows: Rows,
        last: int,
        lineage: Lineage,
        namespace: str,
        erasure: system_records.Erasure,
    ) -> None:
        self._rows = rows
        self._last = last
        self._lineage = lineage
        self._namespace = namespace
        self._prefix = erasure.stored_prefix
        self._before = erasure.before or last + 1
        self._due = YieldPoint().due
        self._is_cut_short = False

    def run(self, agent_id: str, sees: Callable[[str], bool]) -> Iterator[ErasureRow | None]:
        """Yields a row for each fork and each agent with copies, then one for the agent itself.

        sees: whether the caller may read an agent; others only make the result incomplete.
        """
        ancestors = self._ancestors(agent_id)
        forks = yield from self._forks(agent_id)
        merged = yield from self._merged(agent_id)
        if self._lineage.trims:
            merged |= yield from self._unpinned_targets(agent_id, ancestors)
        related = {name: ("ancestor", levels) for name, levels in ancestors.items()}
        related |= {name: ("merge", [self._whole(name)]) for name in sorted(merged)}
        for name, levels in forks.items():
            related[name] = "fork", [self._whole(name)] if related.pop(name, None) else levels
        is_hidden = False
        for name, (relation, levels) in related.items():
            if relation != "ancestor" and not sees(name):
                # Whatever it holds: otherwise the caller could probe its key names by prefix.
                is_hidden = True
                continue
            before = self._before if relation == "ancestor" else self._last + 1
            count = yield from self._count(levels, 1, before, _COPY_KEYS_SHOWN, masks=False)
            if not sees(name):
                is_hidden = is_hidden or count.key_count > 0
            elif count.key_count or relation == "fork":
                is_reused = len(forks.get(name, ())) < len(self._generations(name))
                yield self._row(name, relation, count, reused=relation == "fork" and is_reused)
        own = [self._whole(agent_id)]
        if self._before <= self._last:
            newer = yield from self._count(own, self._before, self._last + 1, _COPY_KEYS_SHOWN)
            if newer.key_count:
                yield self._row(agent_id, "newer", newer)
        inherited = [level for levels in ancestors.values() for level in levels]
        covered = yield from self._count(own + inherited, 1, self._before, _KEYS_SHOWN)
        found = yield from self._ever_had(own[0], inherited)
        incomplete = is_hidden or self._is_cut_short
        yield self._row(agent_id, "self", covered, found=found, incomplete=incomplete)

    def _row(self, agent_id: str, relation: str, count: _Count, **flags: bool) -> ErasureRow:
        removed = self._lineage.life(self._key(agent_id), self._last) is None
        keys = tuple(count.keys)
        return ErasureRow(
            agent_id, relation, count.key_count, count.version_count, keys, removed, **flags
        )

    def _key(self, agent_id: str) -> bytes:
        return agent_key(self._namespace, agent_id)

    def _whole(self, agent_id: str) -> LineageSegment:
        """A level with all generations of an agent."""
        return LineageSegment(agent_id, self._key(agent_id), self._last)

    # -- Related agents

    def _generations(self, agent_id: str) -> list[_Generation]:
        agent = self._key(agent_id)
        found = [
            _Generation(generations.decode_agent(row), number_of(key))
            for key, row in self._rows.forward(Table.LIVES, agent, agent)
            if number_of(key) <= self._last
        ]
        current = self._lineage.life(agent, self._last)
        return found if current is None else [*found, _Generation(current, self._last)]

    def _ancestors(self, agent_id: str) -> dict[str, list[LineageSegment]]:
        """The levels that any generation of the agent inherits, by ancestor."""
        found: dict[str, list[LineageSegment]] = {}
        for facts, _ in self._generations(agent_id):
            for level in self._lineage.ancestors(self._namespace, agent_id, facts.first_commit_ts):
                if level.agent_id != agent_id:
                    found.setdefault(level.agent_id, []).append(level)
        return found

    def _forks(self, agent_id: str) -> Generator[None, None, dict[str, list[LineageSegment]]]:
        """The generations that descend from the agent, by name, parents before their forks."""
        found: dict[str, list[LineageSegment]] = {}
        parents = deque([self._whole(agent_id)])
        room = RELATED_MAX
        while parents:
            parent = parents.popleft()
            for key, row in self._rows.forward(Table.FORKS, parent.agent, parent.agent):
                fork = self._fork(row.decode(), number_of(key), parent)
                if fork is not None and fork.agent_id != agent_id:
                    if not room:
                        self._is_cut_short = True
                        return found
                    room -= 1
                    found.setdefault(fork.agent_id, []).append(fork)
                    parents.append(fork)
                if self._due():
                    yield
        return found

    def _fork(self, agent_id: str, forked_at: int, parent: LineageSegment) -> LineageSegment | None:
        """The generation that began at `forked_at`, if it is a fork of this level."""
        agent = self._key(agent_id)
        facts = self._lineage.life(agent, forked_at) if forked_at <= self._last else None
        if facts is None or not parent.since <= facts.point <= parent.through:
            return None
        removed_at = next_removal(self._rows, agent, forked_at)
        last = removed_at - 1 if 0 < removed_at <= self._last else self._last
        return LineageSegment(agent_id, agent, last, facts.removed_at)

    def _merged(self, agent_id: str) -> Generator[None, None, set[str]]:
        """The agents that were merged into this one, and those that it was merged into."""
        found: set[str] = set()
        for name in self._merge_partners(self._key(agent_id)):
            if name is not None and name != agent_id and name not in found:
                if len(found) == RELATED_MAX:
                    self._is_cut_short = True
                    break
                found.add(name)
            if self._due():
                yield
        return found

    def _merge_partners(self, agent: bytes) -> Iterator[str | None]:
        """A merge labels its target with the source; that label pins the source's history."""
        yield from self._merge_sources(agent)
        for key, _ in self._rows.forward(Table.PINS, agent, agent):
            _, target, mark = names(key[len(agent) + 8 :])
            yield None if _merge_source(mark) is None else target

    def _merge_sources(self, agent: bytes) -> Iterator[str | None]:
        for key, _ in self._rows.forward(Table.LATEST, agent + _MERGE_LABEL, agent + _MERGE_LABEL):
            yield _merge_source(last_name(key, len(agent)))

    def _unpinned_targets(
        self, agent_id: str, ancestors: dict[str, list[LineageSegment]]
    ) -> Generator[None, None, set[str]]:
        """Finds removed merge targets among all relatives; retention may drop their pins."""
        relatives: set[str] = set()
        for name in reversed(ancestors):
            if name not in relatives:
                relatives |= {name, *(yield from self._forks(name))}
        found = set()
        for name in relatives - {agent_id}:
            is_removed = self._lineage.removed_at(self._namespace, name, self._last)
            for source in self._merge_sources(self._key(name)) if is_removed else [None]:
                if source == agent_id:
                    found.add(name)
                if self._due():
                    yield
        return found

    # -- Values

    def _count(
        self,
        levels: Sequence[LineageSegment],
        first: int,
        before: int,
        shown: int,
        *,
        masks: bool = True,
    ) -> Generator[None, None, _Count]:
        """Counts the values of these levels with first <= commit_ts < before."""
        count, last = _Count(shown), (b"", b"", b"")
        walks = [self._versions(level, level.mask if masks else NO_MASK) for level in levels]
        for name, place, agent, size_bytes, has_value in heapq.merge(*walks):
            commit_ts, _ = record_place(place)
            # Levels of several generations may overlap.
            if has_value and first <= commit_ts < before and (name, place, agent) != last:
                last = name, place, agent
                count.add(name)
            if self._due(size_bytes):
                yield
        return count

    def _versions(
        self, level: LineageSegment, mask: Mask
    ) -> Iterator[tuple[bytes, bytes, bytes, int, bool]]:
        """Yields name, place, agent and size of each record, and if it is a value of the level."""
        for key, row in self._selected(Table.RECORDS, level.agent):
            name, (commit_ts, _) = key[len(level.agent) : -PLACE_BYTES], record_place(key)
            has_value = (
                level.since < commit_ts <= level.through
                and codec.decode_record_header(row)[0] not in _WITHOUT_VALUE
                and not mask.covers(name, commit_ts)
            )
            yield name, key[-PLACE_BYTES:], level.agent, len(row), has_value

    def _ever_had(
        self, own: LineageSegment, inherited: Sequence[LineageSegment]
    ) -> Generator[None, None, bool]:
        """Whether any generation wrote or inherited a selected key, whatever became of it."""
        if next(self._selected(Table.LATEST, own.agent), None) is not None:
            return True
        for level in inherited:
            for key, row in self._selected(Table.RECORDS, level.agent):
                if level.since < record_place(key)[0] <= level.through:
                    return True
                if self._due(len(row)):
                    yield
        return False

    def _selected(self, table: Table, agent: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The rows of the selected keys; marks sort before all keys, and are left out."""
        start = agent + (self._prefix or b"\x01")
        return iter(self._rows.forward(table, start, agent + self._prefix))


def _merge_source(key: str) -> str | None:
    return (
        merged_agent(key.removeprefix(system_records.LABEL))
        if key.startswith(system_records.LABEL)
        else None
    )
