"""Reads what ends by itself: values with a ttl, and leases.

These rows change in place: they say what holds now, whatever the commit_ts of a view.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core.apply.timers import decode_lease
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Expiration

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.apply.timers import LeaseRow
    from statehouse_server.storage.table_rows import Rows


class StoredTimers:
    """The expiries and leases of a store."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    def expiries(self) -> Iterator[Expiration]:
        """Yields the values with a ttl, the next to end first."""
        for key, _ in self._rows.forward(Table.EXPIRIES, b"", b""):
            yield Expiration(key[8:], int.from_bytes(key[:8], "big"))

    def leases(self, scope: bytes = b"") -> Iterator[tuple[bytes, LeaseRow]]:
        """Yields the keys of the leases that are held; scope: how their keys begin."""
        for key, row in self._rows.forward(Table.LEASES, scope, scope):
            yield key, decode_lease(row)

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns when a lease was last renewed; None: nobody holds it."""
        row = self._rows.get(Table.LEASES, key)
        return None if row is None else decode_lease(row)
