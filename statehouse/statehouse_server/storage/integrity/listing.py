"""Checks the tables by which reads find keys: a key that is not listed would seem never written."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import EVERYTHING, is_trimmed, watermark_of
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    agent_of,
    names,
    record_key,
    record_place,
)
from statehouse_server.core.model import Kind
from statehouse_server.storage.mvcc.lineage import next_removal

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.storage.table_rows import Row, Rows

_TOMBSTONE = Kind.TOMBSTONE.value
_END = b"\xff"


class Listing:
    """The listed keys with one prefix; walked along with their records, in the same order."""

    def __init__(self, rows: Rows, prefix: bytes, last: int, *, is_dense: bool) -> None:
        """last: later commits do not count. is_dense: no version of a key may be missing."""
        self._rows = rows
        self._last = last
        self._is_dense = is_dense
        self._latest = rows.forward(Table.LATEST, prefix, prefix)
        self._live = rows.forward(Table.LIVE, prefix, prefix)
        self._next_latest = self._next_live = (b"", b"")
        self._key = b""
        self._version = self._commit_ts = 0

    def fault(self, record: bytes, row: bytes) -> str:
        """What is wrong with the next record, which has this row; "" if nothing is."""
        key = record[:-PLACE_BYTES]
        if key == self._key and not self._is_dense:
            return ""
        commit_ts, version = record_place(record)
        before, self._version = self._version, version
        later_ts, self._commit_ts = self._commit_ts, commit_ts
        if key == self._key:
            # Versions leap where the agent was removed; values of it may be erased after that.
            if version == before - 1 or (
                0 < next_removal(self._rows, agent_of(key), commit_ts) < later_ts
            ):
                return ""
            return f"version {before - 1} of key {names(key)[-1]!r} is missing"
        self._key = key
        self._next_latest = _skip(self._latest, self._next_latest, key)
        self._next_live = _skip(self._live, self._next_live, key)
        kind, time_us = codec.decode_record_header(row)
        if (
            self._next_latest == (key, codec.encode_latest(version, commit_ts, kind, time_us))
            and (self._next_live[0] == key) == (kind != _TOMBSTONE)
        ) or self._is_listed(key):
            return ""
        return f"version {version} of key {names(key)[-1]!r} is not listed as its last one"

    def _is_listed(self, key: bytes) -> bool:
        """Looks again, as commits go on during the walk."""
        is_live = self._rows.get(Table.LIVE, key) is not None
        row = self._rows.get(Table.LATEST, key)
        if row is None:
            return False
        version, commit_ts, kind, _ = codec.decode_latest(row)
        if commit_ts > self._last:
            return True
        if is_live != (kind != _TOMBSTONE):
            return False
        found = self._rows.first(Table.RECORDS, record_key(key, self._last))
        place = record_key(key, commit_ts, version)
        if found is not None and found[0] == place and not is_trimmed(found[1]):
            # The last value of an agent that was removed may be erased: it is listed as it was.
            return codec.decode_record_header(codec.record_summary(found[1]))[0] == kind
        # Only of a key that was deleted, or whose agent was removed, the last record is trimmed.
        return watermark_of(self._rows, EVERYTHING).events > 0 and (
            kind == _TOMBSTONE or next_removal(self._rows, agent_of(key), commit_ts) > 0
        )


def _skip(walk: Iterator[Row], row: Row, key: bytes) -> Row:
    """The first row at or behind the key."""
    while row[0] < key:
        row = next(walk, (_END, b""))
    return row
