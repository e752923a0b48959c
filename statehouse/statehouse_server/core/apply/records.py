"""Looks up key versions during a batch: first its own writes, then the stored rows.

Searching both keeps results independent of how log entries are batched.
"""

from bisect import bisect_left, bisect_right, insort

from statehouse_server.core import codec
from statehouse_server.core.codec import Latest
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.keys import SUFFIX_BYTES, Table, decode_record_suffix, names, record_key
from statehouse_server.core.view import Put, StoredRows

Version = tuple["Latest", bytes]
"""A version of a key and its record row."""


class Records:
    """The versions of all keys as of the last applied transaction."""

    def __init__(self, rows: StoredRows, stored_through: int, puts: list[Put]) -> None:
        """`stored_through` is the last stored commit_ts; the engine keeps appending to `puts`."""
        self._rows = rows
        self._stored_through = stored_through
        self._puts = puts
        self._batch_versions: dict[bytes, list[Version]] = {}
        """The new versions of each key, oldest first."""
        self._batch_keys: list[bytes] = []
        """The keys of `_batch_versions`, sorted."""
        self._puts_scanned = 0
        self._batch_rows: dict[bytes, bytes] = {}
        """By record key. Far cheaper to fill than `_batch_versions`, and more often needed."""
        self._puts_read = 0

    def at(self, key: bytes, commit_ts: int) -> Version | None:
        """Returns the last version of a key up to `commit_ts`, or None."""
        if commit_ts > self._stored_through:
            for version in reversed(self._new_versions(key)):
                if version[0][1] <= commit_ts:
                    return version
        row = self._rows.first(Table.RECORDS, record_key(key, commit_ts))
        if row is None or not row[0].startswith(key):
            return None
        return _version(*row)

    def row(self, key: bytes, commit_ts: int, version: int) -> bytes:
        """Returns the record row of a version that must exist."""
        row_key = record_key(key, commit_ts, version)
        if commit_ts > self._stored_through:
            unread, self._puts_read = self._puts[self._puts_read :], len(self._puts)
            self._batch_rows |= {key: row for table, key, row in unread if table == Table.RECORDS}
            row = self._batch_rows.get(row_key)
        else:
            row = self._rows.get(Table.RECORDS, row_key)
        if row is None:
            raise InvariantViolation(f"version {version} of key {names(key)} is not in the store")
        return row

    def last_key(self, end: bytes) -> bytes:
        """Returns the last key up to `end` that has a version, even a tombstone; empty for none.

        It may be another agent's, or the key of an agent itself.
        """
        self._scan_puts()
        stored = self._rows.last(Table.LATEST, end)
        count = bisect_right(self._batch_keys, end)
        return max(stored[0] if stored else b"", self._batch_keys[count - 1] if count else b"")

    def next_key(self, start: bytes) -> bytes:
        """Like `last_key`, but returns the first key from `start` on."""
        self._scan_puts()
        stored = self._rows.first(Table.LATEST, start)
        index = bisect_left(self._batch_keys, start)
        keys = [*self._batch_keys[index : index + 1], *(stored[:1] if stored else ())]
        return min(keys, default=b"")

    def _new_versions(self, key: bytes) -> list[Version]:
        self._scan_puts()
        return self._batch_versions.get(key, [])

    def _scan_puts(self) -> None:
        puts = self._puts
        for index in range(self._puts_scanned, len(puts)):
            table, row_key, row = puts[index]
            if table == Table.RECORDS:
                key = row_key[:-SUFFIX_BYTES]
                if key not in self._batch_versions:
                    insort(self._batch_keys, key)
                self._batch_versions.setdefault(key, []).append(_version(row_key, row))
        self._puts_scanned = len(puts)


def _version(row_key: bytes, row: bytes) -> Version:
    commit_ts, version = decode_record_suffix(row_key)
    kind, committed_at_us = codec.decode_record_header(row)
    return (version, commit_ts, kind, committed_at_us), row
