"""In-memory tables that can roll back their most recent writes.

They implement `table_rows.Rows`. Batches are atomic, and those written since the last `sync` can be
rolled back newest first, as a power loss does to a write-ahead log. The rows are opaque.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence

from statehouse_server.core.keys import Table
from statehouse_server.core.view import Delete, Put

Row = tuple[bytes, bytes]
Undo = list[tuple["_Table", bytes, bytes | None]]

_INSORT_MAX = 64
"""Up to this many new keys are inserted one by one. More are appended and sorted."""


class MemoryRows:
    """The tables of one store."""

    def __init__(self) -> None:
        self._tables = [_Table() for _ in Table]
        self._undo: list[Undo] = []
        """The previous values that each unsynced batch replaced."""

    @property
    def unsynced(self) -> int:
        """The number of batches that can be rolled back."""
        return len(self._undo)

    def write(self, puts: Sequence[Put], deletes: Sequence[Delete]) -> None:
        undo: Undo = []
        for number, key, value in puts:
            table = self._tables[number]
            undo.append((table, key, table.rows.get(key)))
            table.put(key, value)
        for number, key in deletes:
            table = self._tables[number]
            undo.append((table, key, table.rows.get(key)))
            table.delete(key)
        self._undo.append(undo)

    def sync(self) -> None:
        self._undo.clear()

    def roll_back(self, batches: int) -> None:
        """Undo the most recent `batches` batches."""
        for _ in range(batches):
            for table, key, before in reversed(self._undo.pop()):
                if before is None:
                    table.delete(key)
                else:
                    table.put(key, before)

    def copy(self) -> list[dict[bytes, bytes]]:
        """Return all rows, table by table."""
        return [dict(table.rows) for table in self._tables]

    def replace(self, tables: Iterable[dict[bytes, bytes]]) -> None:
        """Replace all rows, durably."""
        self._tables = [_Table(dict(rows)) for rows in tables]
        self._undo.clear()

    def differs_in(self, other: MemoryRows) -> list[str]:
        """Return the names of the tables that differ."""
        pairs = zip(Table, self._tables, other._tables, strict=True)
        return [table.name for table, ours, theirs in pairs if ours.rows != theirs.rows]

    # -- The `Rows` interface

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._tables[table].rows.get(key)

    def get_many(
        self, table: Table, keys: Iterable[bytes], backward: bool = False
    ) -> Iterator[bytes | None]:
        return map(self._tables[table].rows.get, keys)

    def first(self, table: Table, key: bytes) -> Row | None:
        return next(self.forward(table, key, b""), None)

    def last(self, table: Table, key: bytes) -> Row | None:
        return next(self.backward(table, key, b""), None)

    def forward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        rows = self._tables[table]
        keys = rows.order()
        for index in range(bisect_left(keys, start), len(keys)):
            key = keys[index]
            if not key.startswith(prefix):
                return
            if key in rows.rows:
                yield key, rows.rows[key]

    def batches(self, table: Table, start: bytes, prefix: bytes) -> Iterator[list[Row]]:
        return ([row] for row in self.forward(table, start, prefix))

    def backward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        rows = self._tables[table]
        keys = rows.order()
        for index in range(bisect_right(keys, start) - 1, -1, -1):
            key = keys[index]
            if not key.startswith(prefix):
                return
            if key in rows.rows:
                yield key, rows.rows[key]

    def snapshot(self, table: Table) -> Callable[[bytes], Row | None]:
        rows = sorted(self._tables[table].rows.items())
        return lambda key: next(iter(rows[bisect_left(rows, (key,)) :]), None)


class _Table:
    """One table. Its keys are sorted lazily."""

    def __init__(self, rows: dict[bytes, bytes] | None = None) -> None:
        self.rows = {} if rows is None else rows
        self._sorted: list[bytes] = []
        """Also contains deleted keys, which readers skip."""
        self._new = list(self.rows)
        self._deleted: set[bytes] = set()

    def put(self, key: bytes, value: bytes) -> None:
        if key not in self.rows:
            if key in self._deleted:
                self._deleted.discard(key)
            else:
                self._new.append(key)
        self.rows[key] = value

    def delete(self, key: bytes) -> None:
        if self.rows.pop(key, None) is not None:
            self._deleted.add(key)

    def order(self) -> list[bytes]:
        new, self._new = self._new, []
        if len(new) > _INSORT_MAX:
            self._sorted.extend(new)
            self._sorted.sort()
        else:
            for key in new:
                insort(self._sorted, key)
        return self._sorted
