"""Declares how the engine reads a store, and the changes it returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from statehouse_server.core.codec import Head, Latest
    from statehouse_server.core.keys import Table


class StoredRows(Protocol):
    """Ordered tables."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        """One row."""

    def first(self, table: Table, key: bytes) -> tuple[bytes, bytes] | None:
        """The first row at or after `key`: its key and value."""

    def last(self, table: Table, key: bytes) -> tuple[bytes, bytes] | None:
        """The last row at or before `key`: its key and value."""


class View(StoredRows, Protocol):
    """The stored state before an apply, unchanged while the apply runs."""

    def head(self) -> Head:
        """The end of history."""

    def latest(self, key: bytes) -> Latest | None:
        """A row of `LATEST`, decoded."""


Put = tuple["Table", bytes, bytes]
Delete = tuple["Table", bytes]
LeaseChange = tuple[bytes, bytes | None]
"""The key of a lease that was renewed, and its row; None: it has ended."""


class Effects(NamedTuple):
    """The changes of an apply: write them in one batch, puts in order; no key is in both lists."""

    puts: list[Put]
    deletes: list[Delete]
    head: Head
    latest: dict[bytes, Latest]
    """The new rows of `LATEST`, decoded."""
    live: list[bytes]
    """Keys that came to hold a value."""
    leases: list[LeaseChange]
