"""Verifies the key indexes, `LATEST` and `LIVE`: an unindexed key would read as never written."""

from collections.abc import Iterator

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import EVERYTHING, is_trimmed, watermark_of
from statehouse_server.core.generations import next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    decode_record_suffix,
    names,
    record_key,
)
from statehouse_server.core.model import Kind
from statehouse_server.storage.table_rows import Row, Rows

_TOMBSTONE = Kind.TOMBSTONE.value
_END = b"\xff"


class KeyIndexCheck:
    """Checks the indexes under one prefix, scanned in step with the records."""

    def __init__(self, rows: Rows, prefix: bytes, last: int, *, is_dense: bool) -> None:
        """Commits after `last` are ignored. With `is_dense`, versions must be consecutive."""
        self._rows = rows
        self._last = last
        self._is_dense = is_dense
        self._latest = rows.forward(Table.LATEST, prefix, prefix)
        self._live = rows.forward(Table.LIVE, prefix, prefix)
        self._next_latest = self._next_live = (b"", b"")
        self._key = b""
        self._version = self._commit_ts = 0

    def fault(self, record: bytes, row: bytes) -> str:
        """Checks the next record; returns an error message, or "" if it is consistent."""
        key = record[:-SUFFIX_BYTES]
        if key == self._key and not self._is_dense:
            return ""
        commit_ts, version = decode_record_suffix(record)
        before, self._version = self._version, version
        later_ts, self._commit_ts = self._commit_ts, commit_ts
        if key == self._key:
            # Versions skip numbers at a removal, and an erasure may follow that.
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
        return f"version {version} of key {names(key)[-1]!r} is not indexed as its latest"

    def _is_listed(self, key: bytes) -> bool:
        """Checks again with fresh reads, because commits continue during the scan."""
        is_live = self._rows.get(Table.LIVE, key) is not None
        row = self._rows.get(Table.LATEST, key)
        if row is None:
            return False
        version, commit_ts, kind, _ = codec.decode_latest(row)
        if commit_ts > self._last:
            return True
        if is_live != (kind != _TOMBSTONE):
            return False
        entry = self._rows.first(Table.RECORDS, record_key(key, self._last))
        expected_key = record_key(key, commit_ts, version)
        if entry is not None and entry[0] == expected_key and not is_trimmed(entry[1]):
            # A removed agent's last value may be erased without changing its index rows.
            return codec.decode_record_header(codec.record_summary(entry[1]))[0] == kind
        # A latest record is only trimmed if its key was deleted or its agent removed.
        return watermark_of(self._rows, EVERYTHING).events > 0 and (
            kind == _TOMBSTONE or next_removal(self._rows, agent_of(key), commit_ts) > 0
        )


def _skip(walk: Iterator[Row], row: Row, key: bytes) -> Row:
    """Advances to the first row at or after `key`."""
    while row[0] < key:
        row = next(walk, (_END, b""))
    return row
