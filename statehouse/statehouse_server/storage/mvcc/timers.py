"""Reads the TTLs of values and leases.

These rows are updated in place, so they show the current state regardless of a view's commit_ts.
"""

from collections.abc import Iterator

from statehouse_server.core.apply.timers import LeaseRow, decode_expiry, decode_lease, expiry_key
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Expiration
from statehouse_server.storage.table_rows import Rows


class StoredTimers:
    """The expiries and leases of a store."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    def expiries(self) -> Iterator[Expiration]:
        """Yields the values with a TTL, the next to expire first."""
        return (expiration for expiration, _ in self.expiries_with_users())

    def expiries_with_users(
        self, after: Expiration | None = None
    ) -> Iterator[tuple[Expiration, str]]:
        """Like `expiries`, with the user who set each TTL; empty if unknown."""
        # The `number` of an expiration is its due time in microseconds.
        start = b"" if after is None else expiry_key(after.number, after.key) + b"\x00"
        for key, row in self._rows.forward(Table.EXPIRIES, start, b""):
            yield Expiration(key[8:], int.from_bytes(key[:8], "big")), decode_expiry(row)[1]

    def leases(self, scope: bytes = b"") -> Iterator[tuple[bytes, LeaseRow]]:
        """Yields the key and row of each held lease whose key starts with `scope`."""
        for key, row in self._rows.forward(Table.LEASES, scope, scope):
            yield key, decode_lease(row)

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns the last renewal of a lease; None if it is not held."""
        row = self._rows.get(Table.LEASES, key)
        return None if row is None else decode_lease(row)
