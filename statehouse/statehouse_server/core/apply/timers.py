"""Tracks the TTLs of values and leases.

Nothing expires by a local clock alone. The leader proposes an expiration, and `apply` checks it: a
value must be unchanged and the log entry's timestamp past its TTL; a lease must not have been
renewed since.

A touch changes only the value's row in `TTLS`. Its row in `EXPIRIES` is moved when it becomes due,
so a value that is read often leaves no trail of deleted rows for the leader to seek past.

The log's time never decreases, so it stands still while the last commit is dated after the leader's
clock. TTLs then count by that clock. But either of the two may be wrong, and a clock that is behind
will jump when it is corrected. So a TTL that starts meanwhile is checked just before the clock
reaches the log's time. If the clock is past that time by then, it has jumped, and the TTL restarts.
"""

from bisect import bisect_left
from struct import Struct as Packed
from typing import Final, NamedTuple

from statehouse_server.core.codec import decoded
from statehouse_server.core.feature_levels import TTL_CLOCK_LEVEL
from statehouse_server.core.keys import Table, latest_key, u64
from statehouse_server.core.model import EventBody
from statehouse_server.core.view import Delete, LeaseChange, Put, View

CLOCK_DIFFERENCE_US_MAX: Final = 5_000_000
"""Two times agree if they are within this of each other. Changing it needs a feature level."""
ENDED: Final = b""
"""The row in `TTLS` of a key that once had a TTL; see fork_timers.py."""

_LEASE_ROW = Packed(">QQ")
_TTL_ROW = Packed(">QQQQ")
_TTL_ROW_WITH_LOG_TIME = Packed(">QQQQQ")


class Moment(NamedTuple):
    """A time as TTLs count it."""

    time_us: int
    ahead_us: int = 0
    """The log's time, if that was ahead of the clock; otherwise 0."""


class TtlRow(NamedTuple):
    """The TTL of one version of a key."""

    commit_ts: int
    """The commit that wrote the version or, if it is inherited, that made the fork."""
    ttl_us: int
    due_us: int
    """When it expires."""
    scheduled_us: int
    """The time in the key of its row in `EXPIRIES`; at most `due_us`."""
    ahead_us: int = 0
    """That of the `Moment` at which it started, while the clock is still in doubt."""

    @property
    def check_us(self) -> int:
        """The time at which the leader must look at it again."""
        if not self.ahead_us:
            return self.due_us
        return min(self.due_us, self.ahead_us - 2 * CLOCK_DIFFERENCE_US_MAX)

    def is_dated_after(self, time_us: int) -> bool:
        """Whether it started at a time that disagrees with this one, and is later."""
        return self.due_us - self.ttl_us > time_us + CLOCK_DIFFERENCE_US_MAX

    def restarted(self, now: Moment) -> "TtlRow":
        """Returns the row after a touch, which leaves the value at least its whole TTL."""
        due_us = now.time_us + self.ttl_us
        due_us = due_us if now.ahead_us else max(self.due_us, due_us)
        return self._replace(due_us=due_us, ahead_us=now.ahead_us)

    def corrected(self, now: Moment) -> "TtlRow":
        """Returns the row as it must be if the clock has jumped, or has turned out to be right."""
        if now.ahead_us and self.is_dated_after(now.time_us):
            return self.restarted(now)
        behind_us = self.ahead_us - now.time_us
        if not self.ahead_us or behind_us > 2 * CLOCK_DIFFERENCE_US_MAX:
            return self
        has_jumped = behind_us <= CLOCK_DIFFERENCE_US_MAX
        return self.restarted(now) if has_jumped else self._replace(ahead_us=0)


def encode_ttl(ttl: TtlRow) -> bytes:
    row = _TTL_ROW_WITH_LOG_TIME.pack(*ttl)
    return row if ttl.ahead_us else row[: _TTL_ROW.size]


def decode_ttl(row: bytes) -> TtlRow:
    layout = _TTL_ROW if len(row) == _TTL_ROW.size else _TTL_ROW_WITH_LOG_TIME
    return TtlRow(*decoded(layout.unpack, row, "TTL row"))


def ttls_of(event: EventBody) -> dict[bytes, int]:
    """Returns the TTL of each key that an event left with one."""
    skipped, ttls_us = 0, {}
    for action in event.actions:
        skipped += action.skipped is not None
        if action.ttl_us and action.skipped is None:
            ttls_us[action.index - skipped] = action.ttl_us
    if not ttls_us:
        return {}
    # The last write to a key decides.
    last = {
        (row.namespace, row.agent_id, row.key): index for index, row in enumerate(event.operations)
    }
    return {latest_key(*name): ttls_us[index] for name, index in last.items() if index in ttls_us}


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
        self._started_keys: list[bytes] = []
        """The keys whose TTL started in this batch."""
        self._clock_us = self._time_us = self._level = 0

    def begin_entry(self, clock_us: int, time_us: int, level: int) -> None:
        """Sets the leader's clock, the log's time and the feature level of the next changes."""
        self._clock_us, self._time_us, self._level = clock_us, time_us, level

    @property
    def now(self) -> Moment:
        """The time of the current log entry."""
        is_ahead = self._time_us - self._clock_us > CLOCK_DIFFERENCE_US_MAX
        if is_ahead and self._level >= TTL_CLOCK_LEVEL:
            return Moment(self._clock_us, self._time_us)
        return Moment(self._time_us)

    def start_expiry(
        self, key: bytes, ttl_us: int, commit_ts: int, user: str, start: Moment
    ) -> TtlRow:
        """Schedules a value to expire `ttl_us` after `start`."""
        due_us = start.time_us + ttl_us
        ttl = TtlRow(commit_ts, ttl_us, due_us, due_us, start.ahead_us)
        if start.ahead_us:
            ttl = ttl._replace(scheduled_us=ttl.check_us)
        expiry = u64(commit_ts) + user.encode()
        self._rows[Table.EXPIRIES, expiry_key(ttl.scheduled_us, key)] = expiry
        self._rows[Table.TTLS, key] = encode_ttl(ttl)
        self._started_keys.append(key)
        return ttl

    def ttl(self, key: bytes) -> TtlRow | None:
        """Returns the last TTL of a key, which may belong to a version that was replaced."""
        row = self.row(Table.TTLS, key)
        return decode_ttl(row) if row else None

    def set_ttl(self, key: bytes, ttl: TtlRow) -> None:
        """Changes a running TTL, and brings its check forward if it needs an earlier one."""
        if ttl.check_us < ttl.scheduled_us:
            self._reschedule(key, ttl)
        else:
            self._rows[Table.TTLS, key] = encode_ttl(ttl)

    def expire(self, key: bytes, scheduled_us: int) -> int | None:
        """Removes a TTL that is due, and returns its `commit_ts`."""
        row_key, now = (Table.EXPIRIES, expiry_key(scheduled_us, key)), self.now
        if self.row(*row_key) is None:
            return None
        ttl, is_early = self.ttl(key), now.time_us < scheduled_us
        if ttl is None or ttl.scheduled_us != scheduled_us:
            if not is_early:
                self._rows[row_key] = None
            return None
        ttl = ttl.corrected(now)
        if is_early:
            self.set_ttl(key, ttl)
        elif now.time_us < ttl.due_us:
            self._reschedule(key, ttl)
        else:
            self._rows[row_key] = self._rows[Table.TTLS, key] = None
            return ttl.commit_ts
        return None

    def _reschedule(self, key: bytes, ttl: TtlRow) -> None:
        old_key = Table.EXPIRIES, expiry_key(ttl.scheduled_us, key)
        expiry, self._rows[old_key] = self.row(*old_key), None
        self._rows[Table.EXPIRIES, expiry_key(ttl.check_us, key)] = expiry
        self._rows[Table.TTLS, key] = encode_ttl(ttl._replace(scheduled_us=ttl.check_us))

    def free(self, key: bytes) -> None:
        """Forgets that a key once had a TTL."""
        if self.row(Table.TTLS, key) == ENDED:
            self._rows[Table.TTLS, key] = None

    def next_key(self, start: bytes) -> bytes:
        """Returns the first key from `start` on that has a row in `TTLS`; empty for none."""
        stored = self._view.first(Table.TTLS, start)
        while stored and self._is_deleted(stored[0]):
            stored = self._view.first(Table.TTLS, stored[0] + b"\x00")
        started = self._started_keys
        started.sort()
        index = bisect_left(started, start)
        while index < len(started) and self._is_deleted(started[index]):
            index += 1
        return min([*started[index : index + 1], *(stored[:1] if stored else ())], default=b"")

    def _is_deleted(self, key: bytes) -> bool:
        return self._rows.get((Table.TTLS, key), ENDED) is None

    def renew_lease(self, key: bytes, index: int, ttl_us: int, user: str, time_us: int) -> None:
        """Starts or renews a lease."""
        self._rows[Table.LEASES, key] = encode_lease(index, ttl_us, user, time_us)

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns the last renewal of a lease; None if it is not held."""
        row = self.row(Table.LEASES, key)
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

    def set_row(self, table: Table, key: bytes, row: bytes | None) -> None:
        self._rows[table, key] = row

    def row(self, table: Table, key: bytes) -> bytes | None:
        row_key = table, key
        return self._rows[row_key] if row_key in self._rows else self._view.get(table, key)
