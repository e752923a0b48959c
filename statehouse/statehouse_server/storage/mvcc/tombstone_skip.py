"""Leaps over deleted keys to the next one that holds a value, so that they cost nothing.

The `LIVE` table lists the keys that hold a value now. A view is of an earlier moment: what was
deleted since held a value then, so the events since are looked through for that. They are looked up
after `LIVE` was, so that no deletion falls between the two.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import is_compacted_range, watermark_of
from statehouse_server.core.keys import Table, agent_key, number_of, terminated, u64
from statehouse_server.core.model import Kind
from statehouse_server.storage.mvcc.trims import require_compacted

if TYPE_CHECKING:
    from statehouse_server.storage.mvcc.lineage import LineageSegment
    from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
    from statehouse_server.storage.mvcc.tombstone_ranges import TombstoneRangeCache
    from statehouse_server.storage.table_rows import Rows

_EVENTS_SINCE_MAX = 256
"""Events of the agent since the moment asked about, beyond which a walk leaps no more."""


class TombstoneSkipper:
    """Those of one walk over an agent's keys as they were at the level's end."""

    def __init__(
        self,
        rows: Rows,
        gaps: TombstoneRangeCache,
        level: LineageSegment,
        stretch: PrefixScan,
        *,
        trims: bool,
    ) -> None:
        """trims: whether any history was trimmed."""
        self._rows = rows
        self._gaps = gaps
        self._agent = level.agent
        self._stretch = stretch
        self._since = level.through + 1
        self._writes = gaps.writes_at(level.through)
        self._events = 0
        self._deleted: set[bytes] = set()
        # Events that deleted something may be gone.
        self._is_trimmed = trims and watermark_of(rows, level.agent).events > level.through

    def can_leap(self) -> bool:
        """Whether so little has happened since that a leap is cheaper than a walk."""
        if self._is_trimmed:
            return False
        self._look_at_events()
        return self._events <= _EVENTS_SINCE_MAX

    def next_key(self, key: bytes) -> bytes | None:
        """The next key of the stretch behind this deleted one that may hold a value.

        The key itself, when too much has happened meanwhile to leap; None: there is none.
        """
        live = self._next_live(key)
        if not self.can_leap():
            return key
        reverse = self._stretch.reverse
        keys = [one for one in self._deleted if (one < key if reverse else one > key)]
        if live is not None:
            keys.append(live)
        return (max if reverse else min)(keys, default=None)

    # -- Where `LIVE` does not list all keys that hold a value

    def known_end(self, key: bytes) -> bytes | None:
        """The next key behind this deleted one that may hold a value, as earlier walks found it.

        None: they have not been here. It may be the end of the stretch.
        """
        gap = self._gaps.around(key)
        if gap is None or not self.can_leap():
            return None
        begin, end = gap
        if self._stretch.reverse:
            # A gap may begin at the key itself.
            nearer = [one for one in self._deleted if begin < one < key]
            return max(nearer, default=begin if begin < key else None)
        return min([one for one in self._deleted if key < one < end], default=end)

    def remember(self, one: bytes, other: bytes) -> None:
        """No key between these two, whichever comes first, held a value at the level's end."""
        if self._writes is not None:
            self._gaps.add(min(one, other), max(one, other), self._writes)

    def _next_live(self, key: bytes) -> bytes | None:
        """The next key that holds a value now; remembers that none before it does."""
        reverse = self._stretch.reverse
        writes = self._gaps.writes
        begin, end = self._gaps.around(key) or (key, key + b"\x00")
        start = begin if reverse else end
        lowest, highest = self._stretch.bounds(self._agent)
        if (begin <= lowest) if reverse else (end >= highest):
            # A look beyond the stretch would walk over what others have deleted.
            return None
        row = next(self._stretch.walk(self._rows, Table.LIVE, self._agent, start), None)
        live = None if row is None else row[0]
        if reverse:
            self._gaps.add(live or lowest, end, writes)
        else:
            self._gaps.add(begin, live or highest, writes)
        return live

    def _look_at_events(self) -> None:
        start = self._agent + u64(self._since)
        walk = self._rows.forward(Table.AGENT_EVENTS, start, self._agent)
        for key, _ in islice(walk, _EVENTS_SINCE_MAX + 1 - self._events):
            self._events += 1
            self._since = number_of(key) + 1
            row = self._rows.get(Table.EVENTS, key[-8:])
            if row is None or is_compacted_range(row):
                require_compacted(self._rows, number_of(key))
                continue
            operations = codec.decode_event(row).operations
            if any(
                one.key in (system_records.REMOVED, system_records.ERASED) for one in operations
            ):
                # They delete keys that their events do not name.
                self._events = _EVENTS_SINCE_MAX + 1
                return
            self._deleted.update(
                self._agent + terminated(one.key)
                for one in operations
                if one.kind == Kind.TOMBSTONE
                and self._stretch.holds(one.key)
                and agent_key(one.namespace, one.agent_id) == self._agent
            )
