"""What the state machine (`Engine`) reads from a store, and the changes that it returns."""

from typing import NamedTuple, Protocol

from statehouse_server.core.codec import Head, Latest
from statehouse_server.core.keys import Table


class StoredRows(Protocol):
    """Read access to sorted tables."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Returns the value of a row, or None."""

    def first(self, table: Table, key: bytes) -> tuple[bytes, bytes] | None:
        """Returns the key and value of the first row at or after `key`."""

    def last(self, table: Table, key: bytes) -> tuple[bytes, bytes] | None:
        """Returns the key and value of the last row at or before `key`."""


class View(StoredRows, Protocol):
    """The stored state before a batch of log entries; it is constant while the batch is applied."""

    def head(self) -> Head:
        """Returns the head of the history."""

    def latest(self, key: bytes) -> Latest | None:
        """Returns a decoded row of `LATEST`."""


Put = tuple["Table", bytes, bytes]
Delete = tuple["Table", bytes]
LeaseChange = tuple[bytes, bytes | None]
"""The key of a renewed lease and its row; the row is None if it was released or expired."""


class Effects(NamedTuple):
    """The changes of a batch. Write them atomically, puts in order; no key is in both lists."""

    puts: list[Put]
    deletes: list[Delete]
    head: Head
    latest: dict[bytes, Latest]
    """The new rows of `LATEST`, decoded."""
    live: list[bytes]
    """Keys that gained a value."""
    leases: list[LeaseChange]
