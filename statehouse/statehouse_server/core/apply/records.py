"""Finds versions of keys during an apply: those that it made, then the stored ones.

The result must not depend on how groups share an apply, so new rows are searched first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import codec
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.keys import PLACE_BYTES, Table, names, record_key, record_place

if TYPE_CHECKING:
    from statehouse_server.core.codec import Latest
    from statehouse_server.core.view import Put, StoredRows

Version = tuple["Latest", bytes]
"""A version of a key and its record row."""


class Records:
    """The versions of all keys as of the last transaction of an apply."""

    def __init__(self, rows: StoredRows, stored_through: int, puts: list[Put]) -> None:
        """stored_through: the last stored commit_ts. puts: the new rows; the engine adds more."""
        self._rows = rows
        self._stored_through = stored_through
        self._puts = puts
        self._made: dict[bytes, list[Version]] = {}
        """The new versions of each key, the oldest first."""
        self._looked_through = 0

    def at(self, key: bytes, commit_ts: int) -> Version | None:
        """Returns the last version of a key up to `commit_ts`; None: there is none."""
        if commit_ts > self._stored_through:
            for version in reversed(self._made_now(key)):
                if version[0][1] <= commit_ts:
                    return version
        row = self._rows.first(Table.RECORDS, record_key(key, commit_ts))
        if row is None or not row[0].startswith(key):
            return None
        return _version(*row)

    def row(self, key: bytes, commit_ts: int, version: int) -> bytes:
        """Returns the record row of a version that must be there."""
        if commit_ts > self._stored_through:
            # Mostly it is the last one; numbers leap where an agent was removed.
            made = reversed(self._made_now(key))
            row = next((row for latest, row in made if latest[0] == version), None)
        else:
            row = self._rows.get(Table.RECORDS, record_key(key, commit_ts, version))
        if row is None:
            raise InvariantViolation(f"version {version} of key {names(key)} is not in the store")
        return row

    def _made_now(self, key: bytes) -> list[Version]:
        puts = self._puts
        for place in range(self._looked_through, len(puts)):
            table, row_key, row = puts[place]
            if table == Table.RECORDS:
                made = self._made.setdefault(row_key[:-PLACE_BYTES], [])
                made.append(_version(row_key, row))
        self._looked_through = len(puts)
        return self._made.get(key, [])


def _version(row_key: bytes, row: bytes) -> Version:
    commit_ts, version = record_place(row_key)
    kind, committed_at_us = codec.decode_record_header(row)
    return (version, commit_ts, kind, committed_at_us), row
