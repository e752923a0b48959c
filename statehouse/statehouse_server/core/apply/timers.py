"""Keeps what ends by itself: values with a ttl, and leases that nobody renews.

Nothing ends by a clock alone. The leader asks for an end by a command, and `apply` grants it only
while the reason holds: the value is still the one that was to expire, and the entry's own time is
past that; the lease was not renewed since.
"""

from __future__ import annotations

from struct import Struct as Packed
from typing import TYPE_CHECKING, NamedTuple

from statehouse_server.core.keys import Table, u64

if TYPE_CHECKING:
    from statehouse_server.core.view import Delete, LeaseChange, Put, View

_LEASE = Packed(">QQ")


class LeaseRow(NamedTuple):
    """When a lease was last renewed."""

    renewed_at: int
    """The log index of the renewal."""
    ttl_us: int


def expiry_key(due_us: int, key: bytes) -> bytes:
    """The key of an expiry's row; `key` is that of the value."""
    return u64(due_us) + key


encode_lease = _LEASE.pack
"""renewed_at, ttl_us -> row."""


def decode_lease(row: bytes) -> LeaseRow:
    return LeaseRow(*_LEASE.unpack(row))


class Timers:
    """The expiries and leases as of the last transaction of an apply."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._rows: dict[tuple[Table, bytes], bytes | None] = {}
        """The changed rows; None: deleted."""

    def start_expiry(self, key: bytes, due_us: int, commit_ts: int) -> None:
        """Lets the value that this commit wrote end at `due_us`."""
        self._rows[Table.EXPIRIES, expiry_key(due_us, key)] = u64(commit_ts)

    def expire(self, key: bytes, due_us: int, time_us: int) -> int | None:
        """Ends an expiry that is due; returns the commit_ts whose value it was for."""
        place = Table.EXPIRIES, expiry_key(due_us, key)
        row = self._row(*place)
        if row is None or time_us < due_us:
            return None
        self._rows[place] = None
        return int.from_bytes(row, "big")

    def renew_lease(self, key: bytes, index: int, ttl_us: int) -> None:
        """Begins a lease, or lets it last for another ttl."""
        self._rows[Table.LEASES, key] = encode_lease(index, ttl_us)

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns when a lease was last renewed; None: nobody holds it."""
        row = self._row(Table.LEASES, key)
        return None if row is None else decode_lease(row)

    def end_lease(self, key: bytes) -> None:
        self._rows[Table.LEASES, key] = None

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> list[LeaseChange]:
        """Adds the changed rows; returns those of leases."""
        leases = []
        for (table, key), row in self._rows.items():
            if row is None:
                deletes.append((table, key))
            else:
                puts.append((table, key, row))
            if table is Table.LEASES:
                leases.append((key, row))
        return leases

    def _row(self, table: Table, key: bytes) -> bytes | None:
        place = table, key
        return self._rows[place] if place in self._rows else self._view.get(table, key)
