"""Remembers where no key holds a value, for RocksDB walks over deleted rows one by one.

It is a cache of one node, filled by readers. The store tells it each key that came to hold a value
before a view can see that key, so a view never leaps over one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from threading import Lock
from typing import TYPE_CHECKING, Final

from statehouse_server.core.keys import terminated
from statehouse_server.core.system_records import FORK

if TYPE_CHECKING:
    from collections.abc import Sequence

_FORK: Final = terminated(FORK)
_GAPS_MAX: Final = 4096
_WRITES_KEPT: Final = 1024


class TombstoneRangeCache:
    """Stretches of row keys, both ends excluded, in which no key holds a value."""

    def __init__(self, commit_ts: int = -1) -> None:
        """commit_ts: the last one of the store that this begins with; -1: unknown."""
        self._lock = Lock()
        self._ends: dict[bytes, bytes] = {}
        """By where they begin."""
        self._begins: list[bytes] = []
        """In order; gaps do not overlap."""
        self._written: deque[bytes] = deque(maxlen=_WRITES_KEPT)
        self.writes = 0
        """How many keys came to hold a value; ask before looking for a gap."""
        self._filled = (commit_ts, 0)

    def fill(self, keys: Sequence[bytes], commit_ts: int = -1) -> None:
        """These keys hold a value from now on; commit_ts: the last one applied with them."""
        if not keys:
            self._filled = (commit_ts, self.writes)
            return
        with self._lock:
            for key in keys:
                self.writes += 1
                self._written.append(key)
                if key.endswith(_FORK):
                    self._forget(key[: -len(_FORK)])
                begin = self._before(key)
                if begin is not None and begin < key < self._ends[begin]:
                    end, self._ends[begin] = self._ends[begin], key
                    self._insert(key, end)
            self._filled = (commit_ts, self.writes)

    def writes_at(self, commit_ts: int) -> int | None:
        """How many writes there were at a commit; None: it is not the last one any more."""
        filled_at, writes = self._filled
        return writes if filled_at == commit_ts else None

    def around(self, key: bytes) -> tuple[bytes, bytes] | None:
        """The gap that this key lies in."""
        with self._lock:
            begin = self._before(key)
            return None if begin is None or self._ends[begin] <= key else (begin, self._ends[begin])

    def add(self, begin: bytes, end: bytes, writes: int) -> None:
        """Notes that no key between the two held a value after this number of writes."""
        with self._lock:
            since = self.writes - writes
            if since > len(self._written) or any(
                begin < key < end or (key.endswith(_FORK) and begin.startswith(key[: -len(_FORK)]))
                for key in list(self._written)[len(self._written) - since :]
            ):
                return
            # Two that only touch stay apart: a live key may lie where they do.
            while place := bisect_left(self._begins, end):
                known = self._begins[place - 1]
                if self._ends[known] <= begin:
                    break
                begin, end = min(begin, known), max(end, self._ends[known])
                self._drop(known)
            self._insert(begin, end)

    def _insert(self, begin: bytes, end: bytes) -> None:
        if len(self._begins) == _GAPS_MAX:
            self._drop(self._begins[0])
        self._begins.insert(bisect_right(self._begins, begin), begin)
        self._ends[begin] = end

    def _forget(self, agent: bytes) -> None:
        """Drops the gaps of an agent: as a fork it has values that were never written to it."""
        place = bisect_left(self._begins, agent)
        while place < len(self._begins) and self._begins[place].startswith(agent):
            self._drop(self._begins[place])

    def _before(self, key: bytes) -> bytes | None:
        """Where the last gap begins that begins before the key."""
        place = bisect_right(self._begins, key)
        return self._begins[place - 1] if place else None

    def _drop(self, begin: bytes) -> None:
        del self._begins[bisect_right(self._begins, begin) - 1], self._ends[begin]
