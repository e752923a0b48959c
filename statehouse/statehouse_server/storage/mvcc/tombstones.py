"""Skips runs of deleted keys during a scan, because RocksDB scans over tombstones one by one.

Readers fill a per-node cache of key ranges without values. The store reports each key that gains a
value before any view can see it, so a view never skips a live key.

The `LIVE` table lists the keys that have a value now. A view may be older: keys deleted since then
still had a value in it, so the later events are searched for deletes. They are read after `LIVE`,
so that no delete is missed between the two reads.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice
from threading import Lock
from typing import Final

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import (
    compacted_range_at,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.keys import Table, agent_key, number_of, terminated, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import FORK
from statehouse_server.storage.mvcc.lineage import LineageSegment
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.table_rows import Rows, missing_event

_FORK_KEY: Final = terminated(FORK)
_GAPS_MAX: Final = 4096
_RECENT_WRITES_MAX: Final = 1024

_LATER_EVENTS_MAX = 256
"""A scan stops skipping once the agent has more events than this after the view."""
_EVENT_BYTES = 2048
"""An event counts once more for each this many bytes, since all are decoded without a pause."""


class TombstoneRangeCache:
    """Gaps: ranges of row keys, exclusive at both ends, in which no key has a value."""

    def __init__(self, commit_ts: int = -1) -> None:
        """`commit_ts` is the store's last commit; -1 if unknown."""
        self._lock = Lock()
        self._ends: dict[bytes, bytes] = {}
        """The end of each gap, by its start."""
        self._starts: list[bytes] = []
        """Sorted; gaps do not overlap."""
        self._written: deque[bytes] = deque(maxlen=_RECENT_WRITES_MAX)
        self.writes = 0
        """The number of keys that gained a value; read it before scanning for a gap."""
        self._last_fill = (commit_ts, 0)

    def fill(self, keys: Sequence[bytes], commit_ts: int = -1) -> None:
        """Records that these keys gained a value in the commits up to `commit_ts`."""
        if not keys:
            self._last_fill = (commit_ts, self.writes)
            return
        with self._lock:
            for key in keys:
                self.writes += 1
                self._written.append(key)
                if key.endswith(_FORK_KEY):
                    self._invalidate(key[: -len(_FORK_KEY)])
                begin = self._gap_start_before(key)
                if begin is not None and begin < key < self._ends[begin]:
                    end, self._ends[begin] = self._ends[begin], key
                    self._insert(key, end)
            self._last_fill = (commit_ts, self.writes)

    def writes_at(self, commit_ts: int) -> int | None:
        """Returns `writes` as of a commit; None if it is no longer the last commit."""
        filled_at, writes = self._last_fill
        return writes if filled_at == commit_ts else None

    def around(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Returns the gap that contains this key, if any."""
        with self._lock:
            begin = self._gap_start_before(key)
            return None if begin is None or self._ends[begin] <= key else (begin, self._ends[begin])

    def add(self, begin: bytes, end: bytes, writes: int) -> None:
        """Records that no key between the two had a value when the counter was at `writes`."""
        with self._lock:
            since = self.writes - writes
            if since > len(self._written) or any(
                begin < key < end
                or (key.endswith(_FORK_KEY) and begin.startswith(key[: -len(_FORK_KEY)]))
                for key in list(self._written)[len(self._written) - since :]
            ):
                return
            # Gaps that only touch are not merged: their common boundary may be a live key.
            while index := bisect_left(self._starts, end):
                existing_start = self._starts[index - 1]
                if self._ends[existing_start] <= begin:
                    break
                begin, end = min(begin, existing_start), max(end, self._ends[existing_start])
                self._drop(existing_start)
            self._insert(begin, end)

    def _insert(self, begin: bytes, end: bytes) -> None:
        if len(self._starts) == _GAPS_MAX:
            self._drop(self._starts[0])
        self._starts.insert(bisect_right(self._starts, begin), begin)
        self._ends[begin] = end

    def _invalidate(self, agent: bytes) -> None:
        """Drops an agent's gaps: as a fork it has values that were never written to it."""
        index = bisect_left(self._starts, agent)
        while index < len(self._starts) and self._starts[index].startswith(agent):
            self._drop(self._starts[index])

    def _gap_start_before(self, key: bytes) -> bytes | None:
        """Returns the start of the last gap that starts at or before the key."""
        index = bisect_right(self._starts, key)
        return self._starts[index - 1] if index else None

    def _drop(self, begin: bytes) -> None:
        del self._starts[bisect_right(self._starts, begin) - 1], self._ends[begin]


class TombstoneSkipper:
    """Skips deleted keys for one scan of an agent as of the segment's end."""

    def __init__(
        self,
        rows: Rows,
        tombstone_cache: TombstoneRangeCache,
        segment: LineageSegment,
        scan: PrefixScan,
        *,
        trims: bool,
    ) -> None:
        """`trims` indicates whether any history was trimmed."""
        self._rows = rows
        self._tombstone_cache = tombstone_cache
        self._agent = segment.agent
        self._scan = scan
        self._since = segment.through + 1
        self._writes = tombstone_cache.writes_at(segment.through)
        self._events = 0
        """The number of the agent's events after the view that have been read."""
        self._deleted: set[bytes] = set()
        # Events with deletes may have been trimmed.
        self._is_trimmed = trims and watermark_of(rows, segment.agent).events > segment.through

    def can_skip(self) -> bool:
        """Whether there are few enough later events for skipping to be cheaper than scanning."""
        if self._is_trimmed:
            return False
        self._read_later_events()
        return self._events <= _LATER_EVENTS_MAX

    def next_key(self, key: bytes) -> bytes | None:
        """Returns the next key after this deleted one that may have a value, or None.

        Returns the key itself if there are too many later events to skip.
        """
        live = self._next_live(key)
        if not self.can_skip():
            return key
        reverse = self._scan.reverse
        keys = [
            deleted for deleted in self._deleted if (deleted < key if reverse else deleted > key)
        ]
        if live is not None:
            keys.append(live)
        return (max if reverse else min)(keys, default=None)

    # -- For forks and reused names, where `LIVE` does not list all keys with a value

    def known_end(self, key: bytes) -> bytes | None:
        """Returns the next key that may have a value, according to earlier scans.

        The result may be the end of the scan range. Returns None if nothing is cached here.
        """
        gap = self._tombstone_cache.around(key)
        if gap is None or not self.can_skip():
            return None
        begin, end = gap
        if self._scan.reverse:
            # A gap may begin at the key itself.
            deleted_between = [deleted for deleted in self._deleted if begin < deleted < key]
            return max(deleted_between, default=begin if begin < key else None)
        return min([deleted for deleted in self._deleted if key < deleted < end], default=end)

    def remember(self, key: bytes, other: bytes) -> None:
        """Records that no key between these two, in either order, had a value in this view."""
        if self._writes is not None:
            self._tombstone_cache.add(min(key, other), max(key, other), self._writes)

    def _next_live(self, key: bytes) -> bytes | None:
        """Returns the next key that has a value now, and caches the gap before it."""
        reverse = self._scan.reverse
        writes = self._tombstone_cache.writes
        begin, end = self._tombstone_cache.around(key) or (key, key + b"\x00")
        start = begin if reverse else end
        lowest, highest = self._scan.bounds(self._agent)
        if (begin <= lowest) if reverse else (end >= highest):
            # Seeking beyond the scan range would cross the tombstones of other keys.
            return None
        row = next(self._scan.walk(self._rows, Table.LIVE, self._agent, start), None)
        live = None if row is None else row[0]
        if reverse:
            self._tombstone_cache.add(live or lowest, end, writes)
        else:
            self._tombstone_cache.add(begin, live or highest, writes)
        return live

    def _read_later_events(self) -> None:
        if self._events > _LATER_EVENTS_MAX:
            return
        start = self._agent + u64(self._since)
        walk = self._rows.forward(Table.AGENT_EVENTS, start, self._agent)
        for key, _ in islice(walk, _LATER_EVENTS_MAX + 1 - self._events):
            self._events += 1
            self._since = number_of(key) + 1
            row = self._rows.get(Table.EVENTS, key[-8:])
            if row is None or is_compacted_range(row):
                if compacted_range_at(self._rows, number_of(key)) is None:
                    raise missing_event(number_of(key))
                continue
            self._events += len(row) // _EVENT_BYTES
            if self._events > _LATER_EVENTS_MAX:
                return
            operations = codec.decode_event(row).operations
            if any(
                operation.key in (system_records.REMOVED, system_records.ERASED)
                for operation in operations
            ):
                # These operations delete keys that their events do not name.
                self._events = _LATER_EVENTS_MAX + 1
                return
            self._deleted.update(
                self._agent + terminated(operation.key)
                for operation in operations
                if operation.kind == Kind.TOMBSTONE
                and self._scan.includes(operation.key)
                and agent_key(operation.namespace, operation.agent_id) == self._agent
            )
