"""Reads the TTLs of values and leases.

These rows are updated in place, so they show the current state regardless of a view's commit_ts.
"""

import heapq
from collections.abc import Iterator
from itertools import chain, groupby, islice

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.fork_timers import FORK_KEY
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.apply.timers import (
    LeaseRow,
    decode_expiry,
    decode_lease,
    decode_ttl,
    expiry_key,
)
from statehouse_server.core.keys import Table, agent_key, escaped, terminated, u64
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

    def is_dated_after(self, expiration: Expiration, time_us: int) -> bool:
        """Whether a TTL, or a step of a fork's job, was scheduled when the clock was later."""
        if expiration.key.endswith(FORK_KEY):
            return expiration.number > time_us
        row = self._rows.get(Table.TTLS, expiration.key)
        return decode_ttl(row).is_dated_after(time_us) if row else False

    def leases(self, scope: bytes = b"") -> Iterator[tuple[bytes, LeaseRow]]:
        """Yields the key and row of each held lease whose key starts with `scope`."""
        for key, row in self._rows.forward(Table.LEASES, scope, scope):
            yield key, decode_lease(row)

    def lease_keys_since(self, commit_ts: int, scope: bytes) -> Iterator[bytes]:
        """Returns, in order, keys that include those of all leases that were held at a commit.

        The table lacks the leases that have ended since, so the later events supply those. They
        are read now, while there are few, and after the table's iterator has taken its snapshot.
        """
        held = (key for key, _ in self.leases(scope))
        first = list(islice(held, 1))
        changed = sorted(self._leases_changed_after(commit_ts, scope))
        return (key for key, _ in groupby(heapq.merge(chain(first, held), changed)))

    def _leases_changed_after(self, commit_ts: int, scope: bytes) -> Iterator[bytes]:
        for _, row in self._rows.forward(Table.EVENTS, u64(commit_ts + 1), b""):
            if is_compacted_range(row):
                continue
            for operation in codec.decode_event(row).operations:
                agent = agent_key(operation.namespace, operation.agent_id)
                if not agent.startswith(scope):
                    continue
                if operation.key.startswith(system_records.LEASE):
                    yield agent + terminated(operation.key)
                elif operation.key in (system_records.REMOVED, system_records.ERASED):
                    # These end leases that their events do not name.
                    prefix = agent + escaped(system_records.LEASE)
                    yield from (key for key, _ in self._rows.forward(Table.LATEST, prefix, prefix))

    def lease(self, key: bytes) -> LeaseRow | None:
        """Returns the last renewal of a lease; None if it is not held."""
        row = self._rows.get(Table.LEASES, key)
        return None if row is None else decode_lease(row)
