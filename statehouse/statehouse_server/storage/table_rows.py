"""The read interface to tables, the store's errors, and caches for applying log entries."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Final, Protocol, TypeVar

from statehouse_server.core.apply.retention.watermarks import compacted_range_at, is_compacted_range
from statehouse_server.core.codec import Head, Latest, decode_latest, decode_record_header
from statehouse_server.core.keys import SUFFIX_BYTES, Table, decode_record_suffix, record_key, u64

_RESULT_EXPIRIES: Final = Table.RESULT_EXPIRIES

REPLACE_MEMBER: Final = (
    "remove this member and add a new one with another data directory; if it is the only one, "
    "restore a backup"
)
"""The advice for a corrupt store: the other members have its data."""


class StoreOpenError(Exception):
    """The store cannot be opened; the message names the files, the cause and the fix."""


class StoreFailedError(Exception):
    """A read or write of the database failed, so the node must stop.

    Nothing is retried: the next start opens the database again and replays the journal.
    """


class CorruptBlockError(StoreFailedError):
    """A read needs a block that does not match its checksum. The other blocks stay readable.

    A node survives this, unless it was applying a log entry or cannot do without the row.

    Attributes:
        problem: Names the file. Unlike the message, it has no path or key, so any user may see it.
    """

    def __init__(self, message: str, problem: str) -> None:
        super().__init__(message)
        self.problem = problem


class MissingRowError(StoreFailedError):
    """A row that another row refers to is missing."""


YIELD_AFTER_ROWS: Final = 256
"""A scan yields None after this many rows without a result, so that other calls can run."""

YIELD_AFTER_BYTES: Final = 1024 * 1024
"""It also yields after this many bytes of values, which take milliseconds to hash or parse."""


class YieldPoint:
    """Counts the rows that a scan has read since it last yielded."""

    __slots__ = ("_bytes", "_rows")

    def __init__(self) -> None:
        self._rows = self._bytes = 0

    def due(self, size_bytes: int = 0, rows: int = 1) -> bool:
        """Counts a row, or several; returns whether the scan must yield None now."""
        self._rows += rows
        self._bytes += size_bytes
        if self._rows < YIELD_AFTER_ROWS and self._bytes < YIELD_AFTER_BYTES:
            return False
        self.reset()
        return True

    def reset(self) -> None:
        """Resets the counters after a result."""
        self._rows = self._bytes = 0


Row = tuple[bytes, bytes]
"""A key and its value."""


class Rows(Protocol):
    """Read access to sorted tables. An iterator sees at least all writes before its creation."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Returns the value of a row, or None."""

    def get_many(
        self, table: Table, keys: Iterable[bytes], backward: bool = False
    ) -> Iterator[bytes | None]:
        """Yields the value of each key; fast for sorted keys that are close together."""

    def first(self, table: Table, key: bytes) -> Row | None:
        """The first row at or after `key`."""

    def last(self, table: Table, key: bytes) -> Row | None:
        """The last row at or before `key`."""

    def forward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        """Yields rows from `start` up while their keys start with `prefix`."""

    def batches(self, table: Table, start: bytes, prefix: bytes) -> Iterator[list[Row]]:
        """Like `forward`, but yields lists of a few rows, which costs a third less.

        `start` must start with `prefix`.
        """

    def backward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        """Yields rows from `start` down while their keys start with `prefix`."""

    def snapshot(self, table: Table) -> Callable[[bytes], Row | None]:
        """Returns a function like `first`, for the table as it is now."""


_Item = TypeVar("_Item")


def long_scan(rows: Rows, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
    """Like `Rows.forward`, but reads a few rows ahead, which costs less."""
    return chain.from_iterable(rows.batches(table, start, prefix))


def started(scan: Iterator[_Item]) -> Iterator[_Item]:
    """Begins a lazy scan now, so that it sees the rows as they are now."""
    return chain(list(islice(scan, 1)), scan)


VERSIONS_MAX: Final = 16 * 1024
"""Entries in each half of the cache, about 300 bytes each."""


class LastVersions:
    """A cache of recently written rows of `Table.LATEST`.

    It has a young and an old half; when the young half is full, it replaces the old one.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._young: dict[bytes, Latest] = {}
        self._old: dict[bytes, Latest] = {}

    def get(self, key: bytes) -> Latest | None:
        """The last version of a key, or None."""
        latest = self._young.get(key)
        if latest is not None:
            return latest
        latest = self._old.get(key)
        if latest is not None:
            self.update({key: latest})
            return latest
        row = self._rows.get(Table.LATEST, key)
        return None if row is None else decode_latest(row)

    def update(self, versions: dict[bytes, Latest]) -> None:
        """Caches versions that were written to the database."""
        self._young.update(versions)
        if len(self._young) >= VERSIONS_MAX:
            self._old, self._young = self._young, {}


class QueuedRows:
    """Reads ahead in a table that is used as a queue: appended at the end, deleted in order."""

    def __init__(self, rows: Rows, table: Table) -> None:
        self._rows = rows
        self._table = table
        self._prefetched: deque[Row] = deque()

    def first(self, key: bytes) -> Row | None:
        """Returns the first row at or after `key`. Keys must ascend; delete no later rows."""
        prefetched = self._prefetched
        while prefetched and prefetched[0][0] < key:
            prefetched.popleft()
        if not prefetched:
            prefetched.extend(islice(self._rows.forward(self._table, key, b""), _ROWS_AHEAD))
        return prefetched[0] if prefetched else None


_ROWS_AHEAD: Final = 32


class EngineView:
    """The state that the next batch of log entries is applied to, with caches for common reads."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = rows
        self._head = head
        self._last_versions = LastVersions(rows)
        self._result_expiries = QueuedRows(rows, _RESULT_EXPIRIES)
        self.get, self.last, self.latest = rows.get, rows.last, self._last_versions.get

    def head(self) -> Head:
        return self._head

    def first(self, table: Table, key: bytes) -> Row | None:
        if table is _RESULT_EXPIRIES:
            return self._result_expiries.first(key)
        return self._rows.first(table, key)

    def advance(self, head: Head, latest: dict[bytes, Latest]) -> None:
        """Updates the caches with what a batch has written."""
        self._head = head
        self._last_versions.update(latest)


class DryRunView:
    """Lets a reader run the engine's checks at `head`, while later commits are being applied."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._head = head
        self.get, self.first, self.last = rows.get, rows.first, rows.last

    def head(self) -> Head:
        return self._head

    def latest(self, key: bytes) -> Latest | None:
        """The last version of a key up to the head. The engine takes a later one for corruption."""
        row = self.get(Table.LATEST, key)
        latest = None if row is None else decode_latest(row)
        if latest is None or latest[1] <= self._head.commit_ts:
            return latest
        record = self.first(Table.RECORDS, record_key(key, self._head.commit_ts))
        if record is None or record[0][:-SUFFIX_BYTES] != key:
            return None
        commit_ts, version = decode_record_suffix(record[0])
        return version, commit_ts, *decode_record_header(record[1])


NEAR_COMMITS: Final = 16
"""Events at most this many commits apart are usually in one block."""


def rows_of(rows: Rows, numbers: Iterable[int], *, newest_first: bool) -> Iterator[bytes]:
    """Yields the event rows of these commit_ts, which must ascend, or descend if `newest_first`.

    Skips events that were trimmed meanwhile; raises MissingRowError for any other missing event.
    """
    key = b""
    nearby_rows = rows.get_many(Table.EVENTS, iter(lambda: key, None), newest_first)
    previous = -NEAR_COMMITS
    for commit_ts in numbers:
        key = u64(commit_ts)
        is_near = abs(commit_ts - previous) <= NEAR_COMMITS
        row = next(nearby_rows) if is_near else rows.get(Table.EVENTS, key)
        previous = commit_ts
        if row is not None and not is_compacted_range(row):
            yield row
        elif compacted_range_at(rows, commit_ts) is None:
            raise missing_event(commit_ts)


def missing_event(commit_ts: int) -> MissingRowError:
    """Returns the error for a missing event."""
    return MissingRowError(f"the event of commit_ts {commit_ts} is not in the database")
