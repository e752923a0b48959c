"""The index of a search without a query: the values under one prefix, newest first."""

import sys
from bisect import bisect_left, insort
from typing import Final, NamedTuple

from statehouse._values.codec import Encoded

_ENTRY_BYTES: Final = 300
"""The measured memory of one value's entries and small objects."""


class StoredValue(NamedTuple):
    """A version of a key, without its attachment. These sort in the order of `recent_keys`."""

    negated_time_us: int
    key: str
    commit_ts: int
    value: Encoded | None
    """None for a delete."""


class ValueIndex:
    """Holds the latest value of each key. One thread may read it while another changes it."""

    def __init__(self) -> None:
        self.size_bytes = 0
        """An estimate of its memory."""
        self._by_key: dict[str, StoredValue] = {}
        self._newest_first: list[StoredValue] = []

    def apply(self, change: StoredValue) -> None:
        """Replace a key with a later version."""
        if (earlier := self._by_key.pop(change.key, None)) is not None:
            del self._newest_first[bisect_left(self._newest_first, earlier)]
            self.size_bytes -= _size_bytes(earlier)
        if change.value is not None:
            self._by_key[change.key] = change
            insort(self._newest_first, change)
            self.size_bytes += _size_bytes(change)

    def newest(self, limit: int | None = None) -> list[StoredValue]:
        """Return the most recently written values, or all of them, in a new list."""
        return self._newest_first[:limit]


def _size_bytes(stored: StoredValue) -> int:
    data = stored.value.data if stored.value else b""
    return _ENTRY_BYTES + sys.getsizeof(stored.key) + len(data)
