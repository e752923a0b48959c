"""Log entries, lazy views of the log, and a bounded entry cache."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, overload

APPLICATION: Final = b"\x00"
"""The first byte of an entry for the state machine."""


class LogEntry(NamedTuple):
    """A log entry, with its fields in pysyncobj's order."""

    payload: bytes
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    term: int


class LogView(Sequence[LogEntry]):
    """A range of log entries that are read on access.

    A view is invalid after the log is truncated, compacted or reset: it would read the new content.
    """

    __slots__ = ("_indexes", "_read")

    def __init__(self, read: Callable[[int], LogEntry], indexes: range) -> None:
        self._read = read
        self._indexes = indexes

    def __len__(self) -> int:
        return len(self._indexes)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> LogView: ...

    def __getitem__(self, item: int | slice) -> LogEntry | LogView:
        if isinstance(item, slice):
            return LogView(self._read, self._indexes[item])
        return self._read(self._indexes[item])

    def __iter__(self) -> Iterator[LogEntry]:
        return map(self._read, self._indexes)

    def __repr__(self) -> str:
        return f"LogView({self._indexes!r})"


_ENTRY_OVERHEAD_BYTES = 256
"""Approximate memory overhead of a cached entry, beyond its payload."""


class EntryCache:
    """An LRU cache of entries by index, limited to `bytes_max`."""

    __slots__ = ("_bytes", "_bytes_max", "_entries")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: OrderedDict[int, LogEntry] = OrderedDict()
        """Least recently used first."""

    def get(self, index: int) -> LogEntry | None:
        entry = self._entries.get(index)
        if entry is not None:
            self._entries.move_to_end(index)
        return entry

    def put(self, entry: LogEntry) -> None:
        self._remove(entry.index)
        self._entries[entry.index] = entry
        self._bytes += len(entry.payload) + _ENTRY_OVERHEAD_BYTES
        while self._bytes > self._bytes_max:
            self._remove(next(iter(self._entries)))

    def keep(self, indexes: range) -> None:
        """Evict every entry outside `indexes`."""
        for index in [index for index in self._entries if index not in indexes]:
            self._remove(index)

    def _remove(self, index: int) -> None:
        entry = self._entries.pop(index, None)
        if entry is not None:
            self._bytes -= len(entry.payload) + _ENTRY_OVERHEAD_BYTES
