"""Pages: neighbouring live records that were verified, and what searches have derived from them.

A search handles a page as a few lists, which costs a fraction of handling each record. See
storage/pages.py for how they are read, and storage/page_pool.py for how they are kept.
"""

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from statehouse_server.core.codec import attachment_of
from statehouse_server.core.keys import terminated
from statehouse_server.core.model import Record

_ROW_OVERHEAD_BYTES: Final = 400
"""The measured memory of a row's objects, apart from their contents."""
_PAGE_OVERHEAD_BYTES: Final = 1000
NEW_ROW: Final = -1
_DERIVED_MAX: Final = 12
"""Columns and indexes of one page. The oldest makes room for a new one."""


class Scope(NamedTuple):
    """The keys with a prefix, in one agent or in all agents with a prefix."""

    namespace: str
    agent_id: str
    prefix: str = ""
    is_agent_prefix: bool = False
    is_whole_key: bool = False
    delimiter: str = ""
    """If given, the rows have no values, and their keys are cut off as in a listing."""


class PageRow(Struct, frozen=True, gc=False):
    """A live record. Unlike a `Record`'s value, nothing in it costs the garbage collector time."""

    row_key: bytes
    """As in `Table.LATEST`."""
    key: str
    kind: int = 0
    value: bytes = b""
    attachment: bytes = b""
    version: int = 0
    commit_ts: int = 0
    committed_at_us: int = 0

    @classmethod
    def of(cls, agent: bytes, record: Record) -> "PageRow":
        """Converts a record of the agent with this row key."""
        key, value = record.key, record.value
        return cls(
            agent + terminated(key),
            key,
            record.kind,
            value[:],  # Plain bytes.
            attachment_of(value),
            record.version,
            record.commit_ts,
            record.committed_at_us,
        )

    def record(self) -> Record:
        """Reverses `of`, except for the attachment."""
        times = self.commit_ts, self.committed_at_us
        return Record(self.key, self.kind, self.value, self.version, *times)

    @property
    def stored_bytes(self) -> int:
        return len(self.key) + len(self.value) + len(self.attachment)


class Column(NamedTuple):
    """Something that is derived from each row alone."""

    name: Hashable
    """Columns with the same name have the same values."""
    derive: Callable[[Sequence[PageRow]], list[Any]]
    size_bytes: Callable[[Sequence[PageRow], list[Any]], int]
    """Estimates the memory of the values."""


class Index(Protocol):
    """Something that is derived from all rows of a page, and can be mended after a write."""

    @property
    def size_bytes(self) -> int: ...

    def carried_over(self, origins: list[int]) -> "Index":
        """Returns it for a page whose rows had these indexes; NEW_ROW for one that was written."""


class _Derived(NamedTuple):
    value: Any
    size_bytes: int
    column: Column | None = None
    is_index: bool = False


class Page:
    """Rows in the order of their row keys. They never change."""

    def __init__(self, rows: list[PageRow], stored_bytes: int | None = None) -> None:
        self.rows = rows
        self.row_keys = [row.row_key for row in rows]
        if stored_bytes is None:
            stored_bytes = sum(
                [len(row.key) + len(row.value) + len(row.attachment) for row in rows]
            )
        self.stored_bytes = stored_bytes
        overhead_bytes = _PAGE_OVERHEAD_BYTES + _ROW_OVERHEAD_BYTES * len(rows)
        self.size_bytes = overhead_bytes + self.stored_bytes + sum(map(len, self.row_keys))
        """An estimate of its memory, with all that was derived from it."""
        self._derived: dict[Hashable, _Derived] = {}

    def column(self, column: Column) -> list[Any]:
        """Returns a value for each row. Do not modify the list."""
        values: list[Any] | None = self.recall(column.name)
        if values is None:
            values = column.derive(self.rows)
            self._keep_column(column, values)
        return values

    def recall(self, name: Hashable) -> Any:
        """Returns what `remember` was given, or None."""
        derived = self._derived.get(name)
        return None if derived is None else derived.value

    def remember(self, name: Hashable, value: Any, size_bytes: int) -> None:
        """Keeps something that was derived from these rows, until one of them is replaced."""
        self._keep(name, _Derived(value, size_bytes))

    def remember_index(self, name: Hashable, index: Index) -> None:
        self._keep(name, _Derived(index, index.size_bytes, is_index=True))

    def _keep_column(self, column: Column, values: list[Any]) -> None:
        self._keep(column.name, _Derived(values, column.size_bytes(self.rows, values), column))

    def _keep(self, name: Hashable, derived: _Derived) -> None:
        if name in self._derived:
            self.size_bytes -= self._derived.pop(name).size_bytes
        elif len(self._derived) == _DERIVED_MAX:
            self.size_bytes -= self._derived.pop(next(iter(self._derived))).size_bytes
        self._derived[name] = derived
        self.size_bytes += derived.size_bytes

    def replaced(self, changes: Mapping[bytes, PageRow | None]) -> "Page":
        """Returns a page with these rows instead, by row key; None deletes one.

        It takes over columns and indexes, so that a write costs the next search one row.
        """
        origins, new_rows = list(range(len(self.rows))), []
        stored_bytes = self.stored_bytes
        # From the last to the first, so that the earlier rows keep their indexes.
        for row_key, row in sorted(changes.items(), reverse=True):
            index = bisect_left(self.row_keys, row_key)
            is_replaced = self.row_keys[index : index + 1] == [row_key]
            if is_replaced and self.rows[index] == row:
                continue
            origins[index : index + is_replaced] = [] if row is None else [NEW_ROW]
            if is_replaced:
                stored_bytes -= self.rows[index].stored_bytes
            if row is not None:
                stored_bytes += row.stored_bytes
                new_rows.append(row)
        if not new_rows and len(origins) == len(self.rows):
            return self
        new_rows.reverse()
        page = Page(_merged(origins, self.rows, new_rows), stored_bytes)
        for name, (value, _, column, is_index) in self._derived.items():
            if column is not None:
                page._keep_column(column, _merged(origins, value, column.derive(new_rows)))
            elif is_index:
                page.remember_index(name, value.carried_over(origins))
        return page

    def adopt(self, other: "Page") -> None:
        """Takes over what was derived from another version of this page."""
        changes = dict.fromkeys(other.row_keys) | dict(zip(self.row_keys, self.rows, strict=True))
        for name, derived in other.replaced(changes)._derived.items():
            self._keep(name, derived)


def _merged(origins: list[int], values: list[Any], new_values: list[Any]) -> list[Any]:
    new = iter(new_values)
    return [next(new) if origin == NEW_ROW else values[origin] for origin in origins]


def picked(values: Sequence[Any], indexes: Iterable[int]) -> list[Any]:
    """Returns the values at these indexes."""
    if type(indexes) is range and type(values) is list:
        return values[indexes.start : indexes.stop]
    return [values[index] for index in indexes]


class Span(NamedTuple):
    """The rows of a page that are in the scope of a read."""

    page: Page
    indexes: range
    is_pooled: bool = False
    """Whether the next read will find the page, with what was derived from it."""


class AgentScan(NamedTuple):
    """The keys of one agent that follow `after`. A reader may know a shorter way than pages."""

    scope: Scope
    after: str = ""
