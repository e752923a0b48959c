"""Finds versions of keys: the last one at any commit_ts, for one key or all keys of an agent.

The `LATEST` row of a key has its last version. If that is later than the commit_ts wanted, one seek
in the records finds the right one. Forks are searched level by level (lineage.py). The result is a
`Place`: the key of the record and everything but its value.

Long walks yield None now and then, so that other calls can run.
"""

from __future__ import annotations

import heapq
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING

from statehouse_server.core import codec
from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.codec import TRIMMED
from statehouse_server.core.keys import (
    Table,
    last_name,
    latest_key,
    record_key,
    record_place,
    terminated,
)
from statehouse_server.core.model import Kind, Record
from statehouse_server.storage.mvcc.lineage import next_removal
from statehouse_server.storage.mvcc.tombstone_skip import TombstoneSkipper
from statehouse_server.storage.mvcc.trims import trimmed_state
from statehouse_server.storage.table_rows import YIELD_AFTER_ROWS, MissingRowError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse_server.core.codec import Latest
    from statehouse_server.storage.integrity.verified_reads import ReadVerifier
    from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
    from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
    from statehouse_server.storage.mvcc.tombstone_ranges import TombstoneRangeCache
    from statehouse_server.storage.table_rows import Row, Rows

Place = tuple[bytes, "Latest", bytes | None]
"""The prefix of the record's key, its version, and its row if it was read."""

_TOMBSTONE = Kind.TOMBSTONE.value
# A seek costs about as much as reading this many rows.
_DELETED_MAX = 8

_Candidate = tuple[bytes, int, bytes, "Latest", "LineageSegment"]
"""The key without its agent, number of the level, row key, last version, the level."""


class Records:
    """The versions of all keys up to commit_ts `last`."""

    def __init__(self, rows: Rows, last: int, lineage: Lineage, gaps: TombstoneRangeCache) -> None:
        self._rows = rows
        self._last = last
        self._lineage = lineage
        self._gaps = gaps
        self.guard: ReadVerifier | None = None
        """Checks what is read, once it is set."""

    # -- One key

    def get(self, namespace: str, agent_id: str, key: str, at: int) -> Record | None:
        """Reads the last version at `at`, which may be a tombstone."""
        place = self.place(namespace, agent_id, key, at)
        return None if place is None else self.record(key, place)

    def place(self, namespace: str, agent_id: str, key: str, at: int) -> Place | None:
        """Finds the last version at `at`; RequestError if it was trimmed."""
        place = self.place_or_trimmed(namespace, agent_id, key, at)
        if place is not None and place[1][2] == TRIMMED:
            raise trimmed_state(self._rows, place[0])
        return place

    def place_or_trimmed(self, namespace: str, agent_id: str, key: str, at: int) -> Place | None:
        """As `place`, but returns what stands for a trimmed version, of kind TRIMMED."""
        prefix = latest_key(namespace, agent_id, key)
        place = self._last_place(prefix) if at == self._last else self.find(prefix, at)
        removed_at = version = 0
        if self._lineage.erasures:
            self._lineage.levels(namespace, agent_id, at)
        if self._lineage.removals:
            removed_at, version = self._lineage.removal(namespace, agent_id, at)
        if place is not None and place[1][1] > removed_at:
            return place
        for level in self._lineage.ancestors(namespace, agent_id, at):
            place = self.find(level.agent + terminated(key), level.through, level.since)
            if place is not None:
                return masked(place, level)
        # A removal deletes every key, also those that were never written.
        return (prefix, (version, removed_at, _TOMBSTONE, 0), None) if removed_at else None

    def version(
        self, namespace: str, agent_id: str, key: str, version: int, at: int
    ) -> Place | None:
        """Finds a version that the key had up to `at` by its number; RequestError if trimmed.

        Versions and their commit_ts grow together, so a binary search takes few seeks.
        """
        levels = self._lineage.last_levels(namespace, agent_id, at)
        for level in levels:
            prefix = level.agent + terminated(key)
            # A fork has no earlier life: its versions are its parent's.
            since = level.since if len(levels) > 1 else 0
            newest = self.find(prefix, level.through, since)
            if newest is not None:
                if not 1 <= version <= newest[1][0]:
                    if version and newest[1][2] == TRIMMED:
                        raise trimmed_state(self._rows, prefix)
                    return None
                found = self._version_of(prefix, version, newest[1][1], since)
                if found is not None:
                    return masked(found, level)
        return None

    def find(self, prefix: bytes, at: int, since: int = 0) -> Place | None:
        """Finds the last version at `at` on one level, if it is later than `since`.

        What stands for a trimmed version has the kind TRIMMED.
        """
        found = self._rows.first(Table.RECORDS, record_key(prefix, at))
        place = None
        if found is not None and found[0].startswith(prefix):
            place = _place(prefix, found)
        if self.guard is not None:
            self.guard.check_place(prefix, at, 0 if place is None else place[1][0])
        return place if place is not None and place[1][1] > since else None

    def check_gap(self, prefix: bytes, at: int) -> None:
        """Refuses a version at `at` that was cut out, if what is read is checked."""
        if self.guard is not None:
            self.find(prefix, at)

    def walk(self, prefix: bytes, first: int, last: int, newest_first: bool) -> Iterator[Place]:
        """Yields the versions of a key on one level, from first to last, inclusive.

        One that stands for trimmed versions may be earlier.
        """
        if newest_first:
            for found in self._rows.forward(Table.RECORDS, record_key(prefix, last), prefix):
                place = _place(prefix, found)
                if place[1][1] >= first or place[1][2] == TRIMMED:
                    yield place
                if place[1][1] < first:
                    return
        else:
            before = self.find(prefix, first - 1)
            if before is not None and before[1][2] == TRIMMED:
                yield before
            oldest = record_key(prefix, first, 0)
            for found in self._rows.backward(Table.RECORDS, oldest, prefix):
                place = _place(prefix, found)
                if place[1][1] > last:
                    return
                yield place

    def record(self, key: str, place: Place) -> Record:
        """Reads the value of a place; RequestError if it was trimmed."""
        prefix, (version, commit_ts, kind, committed_at_us), row = place
        if row is None and kind != _TOMBSTONE:
            row = self._rows.get(Table.RECORDS, record_key(prefix, commit_ts, version))
            if row is None or watermarks.is_trimmed(row):
                raise self._missing(key, prefix, commit_ts, version)
            kind, committed_at_us = codec.decode_record_header(row)
        if row is None or kind == _TOMBSTONE:
            erased = row is not None and codec.is_erased(row)
            return Record(key, kind, b"", version, commit_ts, committed_at_us, erased)
        if self.guard is not None:
            self.guard.check_value(record_key(prefix, commit_ts, version), row)
        return Record(key, kind, codec.record_value(row), version, commit_ts, committed_at_us)

    def record_or_trimmed(self, key: str, place: Place) -> Record:
        """As `record`, but returns one that says so if the version was trimmed."""
        _, (version, commit_ts, kind, committed_at_us), _ = place
        if kind == TRIMMED:
            return Record(key, 0, b"", version, commit_ts, committed_at_us, trimmed=True)
        return self.record(key, place)

    def _missing(self, key: str, prefix: bytes, commit_ts: int, version: int) -> Exception:
        """The error for a version without a value."""
        place = self.find(prefix, commit_ts)
        if place is not None and place[1][2] == TRIMMED:
            return trimmed_state(self._rows, prefix)
        if self.guard is not None:
            return self.guard.lost_value(prefix, commit_ts, version)
        return MissingRowError(f"version {version} of key {key!r} is not in the database")

    def _last_place(self, prefix: bytes) -> Place | None:
        row = self._rows.get(Table.LATEST, prefix)
        if row is None:
            return None
        latest = codec.decode_latest(row)
        return self._find_from(prefix, latest, self._last)

    def _find_from(self, prefix: bytes, latest: Latest, at: int, since: int = 0) -> Place | None:
        """As `find`, from the key's latest row, which mostly tells; RequestError if trimmed."""
        if latest[1] <= at:
            return (prefix, latest, None) if latest[1] > since else None
        place = self.find(prefix, at, since) if latest[0] > 1 else None
        if place is not None and place[1][2] == TRIMMED:
            raise trimmed_state(self._rows, prefix)
        return place

    def _version_of(self, prefix: bytes, version: int, high: int, since: int) -> Place | None:
        """Finds a version by its number on one level, after `since` and not later than `high`."""
        low = since + 1
        while low < high:
            middle = (low + high) // 2
            place = self.find(prefix, middle, since)
            if place is not None and place[1][0] >= version:
                high = place[1][1]
            else:
                low = middle + 1
        key = record_key(prefix, high, version)
        row = self._rows.get(Table.RECORDS, key)
        place = (
            _place(prefix, (key, row)) if row is not None else self.find(prefix, high - 1, since)
        )
        if place is not None and place[1][2] == TRIMMED:
            raise trimmed_state(self._rows, prefix)
        return None if row is None else place

    # -- The keys of an agent

    def live(
        self, namespace: str, agent_id: str, stretch: PrefixScan, at: int
    ) -> Iterator[tuple[str, Place] | None]:
        """Yields the keys of the stretch that hold a value at `at`, in its order."""
        levels = self._lineage.levels(namespace, agent_id, at)
        # `LIVE` lists neither what a fork inherits nor what a removal deleted.
        if len(levels) == 1 and not levels[0].since:
            places = self._places_of_one(levels[0], stretch)
        else:
            places = self._places_of_many(levels, stretch)
        may_be_erased = self._ended_levels(levels)
        barren = 0
        for name, place in places:
            if (
                place is not None
                and place[1][2] != _TOMBSTONE
                and not (may_be_erased and self._is_erased(place, may_be_erased))
            ):
                barren = 0
                yield last_name(name, 0), place
            else:
                barren += 1
                if barren % YIELD_AFTER_ROWS == 0:
                    yield None

    def _ended_levels(self, levels: list[LineageSegment]) -> tuple[bytes, ...]:
        """The agents that were removed since: `LATEST` does not tell what was erased of them.

        That may have been after this view was opened: an erasure does not wait for its end.
        """
        return tuple(
            level.agent for level in levels if next_removal(self._rows, level.agent, level.through)
        )

    def _is_erased(self, place: Place, agents: tuple[bytes, ...]) -> bool:
        """Whether a place that was found without its record belongs to these, and is erased."""
        prefix, (version, commit_ts, _, _), row = place
        if row is not None or not prefix.startswith(agents):
            return False
        row = self._rows.get(Table.RECORDS, record_key(prefix, commit_ts, version))
        return row is not None and codec.is_erased(row)

    def _places_of_one(
        self, level: LineageSegment, stretch: PrefixScan
    ) -> Iterator[tuple[bytes, Place | None]]:
        """Of an agent that is no fork; leaps over keys that were deleted before the level's end."""
        names_at, at, since = len(level.agent), level.through, level.since
        decode = codec.decode_latest
        leaps = TombstoneSkipper(self._rows, self._gaps, level, stretch, trims=self._lineage.trims)
        start: bytes | None = b""
        while start is not None:
            deleted = 0
            for key, row in stretch.walk(self._rows, Table.LATEST, level.agent, start):
                latest = decode(row)
                if since < latest[1] <= at and latest[2] != _TOMBSTONE:
                    deleted = 0
                    yield key[names_at:], (key, latest, None)
                    continue
                deleted = deleted + 1 if latest[1] <= at else 0
                if deleted == _DELETED_MAX and leaps.can_leap():
                    start = leaps.next_key(key)
                    break
                yield key[names_at:], self._find_from(key, latest, at, since)
            else:
                return

    def _places_of_many(
        self, levels: list[LineageSegment], stretch: PrefixScan
    ) -> Iterator[tuple[bytes, Place | None]]:
        """Of a fork, or after a removal; leaps over what an earlier walk found to hold no value."""
        own = levels[0].agent
        # Before the fork its state is the parent's, which changed since.
        can_leap = self._lineage.life(own, levels[0].through) is not None
        leaps = TombstoneSkipper(
            self._rows, self._gaps, levels[0], stretch, trims=self._lineage.trims
        )
        lowest, highest = stretch.bounds(own)
        first, last = (highest, lowest) if stretch.reverse else (lowest, highest)
        # No key between this one and the present one holds a value.
        live = own + terminated(stretch.after) if stretch.after else first
        start: bytes | None = b""
        deleted = 0
        while start is not None:
            begin, start, since_leap = start, None, 0
            for name, place in self._merged(levels, stretch, begin):
                yield name, place
                if place is not None and place[1][2] != _TOMBSTONE:
                    if deleted >= _DELETED_MAX:
                        leaps.remember(live, own + name)
                    deleted, since_leap, live = 0, 0, own + name
                    continue
                deleted += 1
                since_leap += 1
                if can_leap and since_leap % _DELETED_MAX == 0:
                    end = leaps.known_end(own + name)
                    if end is not None:
                        start = end[len(own) :]
                        break
        if deleted >= _DELETED_MAX:
            leaps.remember(live, last)

    def _merged(
        self, levels: list[LineageSegment], stretch: PrefixScan, start: bytes
    ) -> Iterator[tuple[bytes, Place | None]]:
        """Yields the last version of each name from `start` on; empty: from the first one."""
        walks = [
            self._candidates(number, level, stretch, start) for number, level in enumerate(levels)
        ]
        merged = heapq.merge(*walks, key=itemgetter(0), reverse=stretch.reverse)
        for name, candidates in groupby(merged, itemgetter(0)):
            # The nearest level first, in whatever direction the names go.
            yield name, self._nearest(sorted(candidates, key=itemgetter(1)))

    def _nearest(self, candidates: Iterable[_Candidate]) -> Place | None:
        for _, _, key, latest, level in candidates:
            place = self._find_from(key, latest, level.through, level.since)
            if place is not None:
                return masked(place, level)
        return None

    def _candidates(
        self, number: int, level: LineageSegment, stretch: PrefixScan, start: bytes
    ) -> Iterator[_Candidate]:
        names_at = len(level.agent)
        begin = level.agent + start if start else b""
        for key, row in stretch.walk(self._rows, Table.LATEST, level.agent, begin):
            yield key[names_at:], number, key, codec.decode_latest(row), level


def masked(place: Place, level: LineageSegment) -> Place:
    """Returns a place of this level as the reader sees it: erased, if the level's mask says so."""
    erased = level.mask.erased(place[0][len(level.agent) :], place[1]) if level.mask else None
    return place if erased is None else (place[0], *erased)


def _place(prefix: bytes, row: Row) -> Place:
    commit_ts, version = record_place(row[0])
    kind, committed_at_us = codec.decode_record_header(row[1])
    return prefix, (version, commit_ts, kind, committed_at_us), row[1]
