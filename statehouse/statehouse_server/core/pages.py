"""Pages: neighbouring live records that were verified, and what searches have derived from them.

A search handles a page as a few lists, which costs a fraction of handling each record. See
storage/pages.py for how they are read, and storage/page_pool.py for how they are kept.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import Struct

from statehouse_server.core.codec import attachment_of
from statehouse_server.core.keys import terminated
from statehouse_server.core.model import Record

_ROW_OVERHEAD_BYTES: Final = 400
"""The measured memory of a row's objects, apart from their contents."""
_PAGE_OVERHEAD_BYTES: Final = 2500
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


class _Derived(NamedTuple):
    value: Any
    size_bytes: int
    column: Column | None


class Page:
    """Rows in the order of their row keys. They never change."""

    def __init__(self, rows: list[PageRow]) -> None:
        self.rows = rows
        self.row_keys = [row.row_key for row in rows]
        self.stored_bytes = sum(
            [len(row.key) + len(row.value) + len(row.attachment) for row in rows]
        )
        overhead_bytes = _PAGE_OVERHEAD_BYTES + _ROW_OVERHEAD_BYTES * len(rows)
        self.size_bytes = overhead_bytes + self.stored_bytes + sum(map(len, self.row_keys))
        """An estimate of its memory, with all that was derived from it."""
        self._derived: dict[Hashable, _Derived] = {}

    def column(self, column: Column) -> list[Any]:
        """Returns a value for each row. Do not modify the list."""
        values: list[Any] | None = self.recall(column.name)
        if values is None:
            values = column.derive(self.rows)
            self.remember(column.name, values, column.size_bytes(self.rows, values), column)
        return values

    def recall(self, name: Hashable) -> Any:
        """Returns what `remember` was given, or None."""
        derived = self._derived.get(name)
        return None if derived is None else derived.value

    def remember(
        self, name: Hashable, value: Any, size_bytes: int, column: Column | None = None
    ) -> None:
        """Keeps something that was derived from these rows, for as long as the page is kept."""
        if name in self._derived:
            return
        if len(self._derived) == _DERIVED_MAX:
            self.size_bytes -= self._derived.pop(next(iter(self._derived))).size_bytes
        self._derived[name] = _Derived(value, size_bytes, column)
        self.size_bytes += size_bytes

    def replaced(self, changes: Mapping[bytes, PageRow | None]) -> "Page":
        """Returns a page with these rows instead, by row key; None deletes one.

        It takes over the columns, so that a write costs the next search one row and not a page.
        """
        earlier = dict(zip(self.row_keys, self.rows, strict=True))
        if all(earlier.get(row_key) == row for row_key, row in changes.items()):
            return self
        new_rows = [row for row in changes.values() if row is not None]
        rows = self.rows + new_rows
        unchanged = [n for n, row_key in enumerate(self.row_keys) if row_key not in changes]
        row_keys = self.row_keys + [row.row_key for row in new_rows]
        order = sorted([*unchanged, *range(len(self.rows), len(rows))], key=row_keys.__getitem__)
        page = Page(picked(rows, order))
        for name, (values, _, column) in self._derived.items():
            if column is not None:
                new_values = picked(values + column.derive(new_rows), order)
                page.remember(name, new_values, column.size_bytes(page.rows, new_values), column)
        return page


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
