"""Declares how views read tables, and how long walks yield and fail."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from statehouse_server.core.apply.retention.watermarks import compacted_range_at, is_compacted_range
from statehouse_server.core.codec import decode_latest
from statehouse_server.core.keys import Table, u64

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Final

    from statehouse_server.core.codec import Head, Latest

_RECEIPT_GROUPS: Final = Table.RECEIPT_GROUPS

REPLACE_MEMBER: Final = (
    "remove this member and add a new one with another data directory; if it is the only one, "
    "restore a backup"
)
"""The remedy for a damaged store: the other members have its data."""


class StoreOpenError(Exception):
    """The store cannot be opened; the text names the files, the reason and the remedy."""


class StoreFailedError(Exception):
    """A read or write of the database failed, so the node must stop.

    Nothing is retried: the next start opens the database again and replays the journal.
    """


class MissingRowError(StoreFailedError):
    """A row is missing that another row refers to."""


YIELD_AFTER_ROWS: Final = 256
"""The rows after which a walk without results yields None, so that other calls can run."""

YIELD_AFTER_BYTES: Final = 1024 * 1024
"""The bytes of values after which it does: hashing or parsing them takes milliseconds."""


class YieldPoint:
    """Counts the rows of a walk since it last yielded."""

    __slots__ = ("_bytes", "_rows")

    def __init__(self) -> None:
        self._rows = self._bytes = 0

    def due(self, size_bytes: int = 0) -> bool:
        """Counts a row; returns whether the walk must yield None now."""
        self._rows += 1
        self._bytes += size_bytes
        if self._rows < YIELD_AFTER_ROWS and self._bytes < YIELD_AFTER_BYTES:
            return False
        self.reset()
        return True

    def reset(self) -> None:
        """Starts again after a result."""
        self._rows = self._bytes = 0


Row = tuple[bytes, bytes]
"""A key and its value."""


class Rows(Protocol):
    """Ordered tables. An iterator sees at least what was written before it was made."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        """One row."""

    def get_many(
        self, table: Table, keys: Iterable[bytes], backward: bool = False
    ) -> Iterator[bytes | None]:
        """Yields the row of each key; quick for keys that lie close together, in order."""

    def first(self, table: Table, key: bytes) -> Row | None:
        """The first row at or after `key`."""

    def last(self, table: Table, key: bytes) -> Row | None:
        """The last row at or before `key`."""

    def forward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        """Yields rows from `start` up while their keys start with `prefix`."""

    def batches(self, table: Table, start: bytes, prefix: bytes) -> Iterator[list[Row]]:
        """As `forward`, but yields lists of a few rows, which costs a third less.

        start: starts with `prefix`.
        """

    def backward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        """Yields rows from `start` down while their keys start with `prefix`."""


VERSIONS_MAX: Final = 16 * 1024
"""Versions in each of two generations, about 300 bytes each."""


class LastVersions:
    """Reads `Table.LATEST`, and remembers the versions that were written last.

    They are kept in two generations; a full one replaces the older one.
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
        """Remembers versions that were written to the database."""
        self._young.update(versions)
        if len(self._young) >= VERSIONS_MAX:
            self._old, self._young = self._young, {}


class QueuedRows:
    """Reads ahead in a table that grows at its end only, and is deleted from its beginning."""

    def __init__(self, rows: Rows, table: Table) -> None:
        self._rows = rows
        self._table = table
        self._ahead: deque[Row] = deque()

    def first(self, key: bytes) -> Row | None:
        """The first row at or after `key`; ask for ascending keys, and delete none behind them."""
        ahead = self._ahead
        while ahead and ahead[0][0] < key:
            ahead.popleft()
        if not ahead:
            ahead.extend(islice(self._rows.forward(self._table, key, b""), _ROWS_AHEAD))
        return ahead[0] if ahead else None


_ROWS_AHEAD: Final = 32


class EngineView:
    """The rows as the next apply finds them; remembers what most applies read."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = rows
        self._head = head
        self._last_versions = LastVersions(rows)
        self._receipt_groups = QueuedRows(rows, _RECEIPT_GROUPS)
        self.get, self.last, self.latest = rows.get, rows.last, self._last_versions.get

    def head(self) -> Head:
        return self._head

    def first(self, table: Table, key: bytes) -> Row | None:
        if table is _RECEIPT_GROUPS:
            return self._receipt_groups.first(key)
        return self._rows.first(table, key)

    def advance(self, head: Head, latest: dict[bytes, Latest]) -> None:
        """Notes what an apply has written."""
        self._head = head
        self._last_versions.update(latest)


NEAR_COMMITS: Final = 16
"""Events at most this many commits apart are mostly in one block."""


def rows_of(rows: Rows, numbers: Iterable[int], *, newest_first: bool) -> Iterator[bytes]:
    """Yields the rows of events by commit_ts, in ascending or (newest first) descending order.

    Leaves out those that were trimmed meanwhile; raises MissingRowError for another missing one.
    """
    key = b""
    near = rows.get_many(Table.EVENTS, iter(lambda: key, None), newest_first)
    before = -NEAR_COMMITS
    for commit_ts in numbers:
        key = u64(commit_ts)
        is_near = abs(commit_ts - before) <= NEAR_COMMITS
        row = next(near) if is_near else rows.get(Table.EVENTS, key)
        before = commit_ts
        if row is not None and not is_compacted_range(row):
            yield row
        elif compacted_range_at(rows, commit_ts) is None:
            raise lost(commit_ts)


def lost(commit_ts: int) -> MissingRowError:
    """The error for a missing event."""
    return MissingRowError(f"the event of commit_ts {commit_ts} is not in the database")
