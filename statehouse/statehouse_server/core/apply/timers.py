"""Tracks the TTLs of values and leases.

Nothing expires by a local clock alone. The leader proposes an expiration, and `apply` checks it: a
value must be unchanged and the log entry's timestamp past its TTL; a lease must not have been
renewed since.

A touch changes only the value's row in `TTLS`. Its row in `EXPIRIES` is moved when it becomes due,
so a value that is read often leaves no trail of deleted rows for the leader to seek past.
"""

from struct import Struct as Packed
from typing import NamedTuple

from statehouse_server.core.codec import decoded
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.view import Delete, LeaseChange, Put, View

_LEASE_ROW = Packed(">QQ")
_TTL_ROW = Packed(">QQQQ")


class TtlRow(NamedTuple):
    """The TTL of one version of a key."""

    commit_ts: int
    """The commit that wrote the version."""
    ttl_us: int
    due_us: int
    """When it expires."""
    scheduled_us: int
    """The time in the key of its row in `EXPIRIES`; at most `due_us`."""

    def restarted(self, time_us: int) -> "TtlRow":
        """Returns the row after a touch, which never shortens the TTL."""
        return self._replace(due_us=max(self.due_us, time_us + self.ttl_us))


def encode_ttl(ttl: TtlRow) -> bytes:
    return _TTL_ROW.pack(*ttl)


def decode_ttl(row: bytes) -> TtlRow:
    return TtlRow(*decoded(_TTL_ROW.unpack, row, "TTL row"))


class LeaseRow(NamedTuple):
    """When a lease was last renewed."""

    renewed_at: int
    """The log index of the renewal."""
    ttl_us: int
    user: str = ""
    """Who acquired it; empty if unknown."""
    renewed_at_us: int = 0
    """The timestamp of the renewal's log entry."""


def expiry_key(due_us: int, key: bytes) -> bytes:
    """The key of an expiry's row; `key` is that of the value."""
    return u64(due_us) + key


def decode_expiry(row: bytes) -> tuple[int, str]:
    """Returns the commit_ts of the write that set a TTL, and its user if known."""
    return int.from_bytes(row[:8], "big"), decoded(bytes.decode, row[8:], "expiry row")


def encode_lease(renewed_at: int, ttl_us: int, user: str = "", renewed_at_us: int = 0) -> bytes:
    return _LEASE_ROW.pack(renewed_at, ttl_us) + user.encode() + b"\0" + u64(renewed_at_us)


def decode_lease(row: bytes) -> LeaseRow:
    renewed_at, ttl_us = decoded(_LEASE_ROW.unpack_from, row, "lease row")
    encoded_user, _, renewed_at_us = row[_LEASE_ROW.size :].partition(b"\0")
    user = decoded(bytes.decode, encoded_user, "lease row")
    return LeaseRow(renewed_at, ttl_us, user, int.from_bytes(renewed_at_us, "big"))


class Timers:
    """The TTLs and leases as of the last applied transaction."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._rows: dict[tuple[Table, bytes], bytes | None] = {}
        """The changed rows; None if deleted."""

    def start_expiry(
        self, key: bytes, time_us: int, ttl_us: int, commit_ts: int, user: str
    ) -> None:
        """Schedules the value written by this commit to expire `ttl_us` after `time_us`."""
        due_us = time_us + ttl_us
        self._rows[Table.EXPIRIES, expiry_key(due_us, key)] = u64(commit_ts) + user.encode()
        self.set_ttl(key, TtlRow(commit_ts, ttl_us, due_us, due_us))

    def ttl(self, key: bytes) -> TtlRow | None:
        """Returns the last TTL of a key, which may belong to a version that was replaced."""
        row = self._row(Table.TTLS, key)
        return None if row is None else decode_ttl(row)

    def set_ttl(self, key: bytes, ttl: TtlRow) -> None:
        self._rows[Table.TTLS, key] = encode_ttl(ttl)

    def expire(self, key: bytes, scheduled_us: int, time_us: int) -> int | None:
        """Removes a TTL that is due; returns the commit_ts of the version that it belongs to."""
        row_key = Table.EXPIRIES, expiry_key(scheduled_us, key)
        row = self._row(*row_key)
        if row is None or time_us < scheduled_us:
            return None
        self._rows[row_key] = None
        ttl = self.ttl(key)
        if ttl is None or ttl.scheduled_us != scheduled_us:
            return None
        if time_us < ttl.due_us:
            self._rows[Table.EXPIRIES, expiry_key(ttl.due_us, key)] = row
            self.set_ttl(key, ttl._replace(scheduled_us=ttl.due_us))
            return None
        self._rows[Table.TTLS, key] = None
        return ttl.commit_ts

    def renew_lease(self, key: bytes, index: int, ttl_us: int, user: str, time_us: int) -> None:
        """Starts or renews a lease."""
        self._rows[Table.LEASES, key] = encode_lease(index, ttl_us, user, time_us)

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns the last renewal of a lease; None if it is not held."""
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
        row_key = table, key
        return self._rows[row_key] if row_key in self._rows else self._view.get(table, key)
