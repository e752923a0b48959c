"""Caches key ranges without values, because RocksDB scans over tombstones one by one.

Readers fill this per-node cache. The store reports each key that gains a value before any view can
see it, so a view never skips a live key.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from threading import Lock
from typing import Final

from statehouse_server.core.keys import terminated
from statehouse_server.core.system_records import FORK

_FORK: Final = terminated(FORK)
_GAPS_MAX: Final = 4096
_WRITES_KEPT: Final = 1024


class TombstoneRangeCache:
    """Gaps: ranges of row keys, exclusive at both ends, in which no key has a value."""

    def __init__(self, commit_ts: int = -1) -> None:
        """`commit_ts` is the store's last commit; -1 if unknown."""
        self._lock = Lock()
        self._ends: dict[bytes, bytes] = {}
        """The end of each gap, by its start."""
        self._starts: list[bytes] = []
        """Sorted; gaps do not overlap."""
        self._written: deque[bytes] = deque(maxlen=_WRITES_KEPT)
        self.writes = 0
        """The number of keys that gained a value; read it before scanning for a gap."""
        self._filled = (commit_ts, 0)

    def fill(self, keys: Sequence[bytes], commit_ts: int = -1) -> None:
        """Records that these keys gained a value in the commits up to `commit_ts`."""
        if not keys:
            self._filled = (commit_ts, self.writes)
            return
        with self._lock:
            for key in keys:
                self.writes += 1
                self._written.append(key)
                if key.endswith(_FORK):
                    self._invalidate(key[: -len(_FORK)])
                begin = self._before(key)
                if begin is not None and begin < key < self._ends[begin]:
                    end, self._ends[begin] = self._ends[begin], key
                    self._insert(key, end)
            self._filled = (commit_ts, self.writes)

    def writes_at(self, commit_ts: int) -> int | None:
        """Returns `writes` as of a commit; None if it is no longer the last commit."""
        filled_at, writes = self._filled
        return writes if filled_at == commit_ts else None

    def around(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Returns the gap that contains this key, if any."""
        with self._lock:
            begin = self._before(key)
            return None if begin is None or self._ends[begin] <= key else (begin, self._ends[begin])

    def add(self, begin: bytes, end: bytes, writes: int) -> None:
        """Records that no key between the two had a value when the counter was at `writes`."""
        with self._lock:
            since = self.writes - writes
            if since > len(self._written) or any(
                begin < key < end or (key.endswith(_FORK) and begin.startswith(key[: -len(_FORK)]))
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

    def _before(self, key: bytes) -> bytes | None:
        """Returns the start of the last gap that starts at or before the key."""
        index = bisect_right(self._starts, key)
        return self._starts[index - 1] if index else None

    def _drop(self, begin: bytes) -> None:
        del self._starts[bisect_right(self._starts, begin) - 1], self._ends[begin]
