"""Verifies `LATEST` and `LIVE`, the indexes of keys, against the records.

A key that is missing from them would read as never written, and a row that says "deleted" would
hide a value. The three tables have the same order, so they are scanned in step. The scans do not
begin at the same instant, so a difference is only a reason to look that key up again.
"""

from collections.abc import Generator
from typing import Final

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    compacted_range_at,
    is_compacted_range,
    is_trimmed,
    watermark_of,
)
from statehouse_server.core.codec import Latest
from statehouse_server.core.generations import next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    decode_record_suffix,
    names,
    record_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.core.system_records import ERASED, REMOVED
from statehouse_server.storage.integrity.stored_head import is_past_head
from statehouse_server.storage.integrity.verified_agents import Fault
from statehouse_server.storage.table_rows import Rows, YieldPoint, long_scan

_TOMBSTONE: Final = Kind.TOMBSTONE.value
_REMOVAL_KEY: Final = terminated(REMOVED)
_AFTER_ALL_KEYS: Final = b"\xff"
_END: Final = (_AFTER_ALL_KEYS, b"")

LOOKUP_ROWS: Final = 16
"""Looking a key up counts as this many rows of a scan, because it may decode a whole event."""


class KeyIndexCheck:
    """Checks the indexes under one prefix, and the order of each key's versions.

    Pass each record to `accepts`, and to `examine` if it is not accepted. Then call `finish`.
    """

    def __init__(self, rows: Rows, prefix: bytes, through: int, last: int) -> None:
        """Begins both scans. `last` is the view's last commit, and reads see those up to `through`.

        The two differ for the ancestor of a fork.
        """
        self._rows = rows
        self._through = through
        self._last = last
        self._due = YieldPoint().due
        self._latest = long_scan(rows, Table.LATEST, prefix, prefix)
        self._live = long_scan(rows, Table.LIVE, prefix, prefix)
        self._next_latest = next(self._latest, _END)
        self._next_live = next(self._live, _END)[0]
        # Of the previous record. The versions of a key are scanned from the newest to the oldest.
        self._key = b""
        self._version = self._commit_ts = 0

    def accepts(self, record: bytes, row: bytes) -> bool:
        """Moves on to the next record and returns True, if it needs no lookup."""
        key = record[:-SUFFIX_BYTES]
        commit_ts, version = decode_record_suffix(record)
        if key == self._key:
            if not 0 < version == self._version - 1:
                return False
        elif commit_ts > self._last or not self._pass_rows_of(key, version, commit_ts, row):
            return False
        self._key, self._version, self._commit_ts = key, version, commit_ts
        return True

    def _pass_rows_of(self, key: bytes, version: int, commit_ts: int, row: bytes) -> bool:
        """Moves past the next row of each index, if those describe this newest record of a key."""
        if self._next_latest[0] != key and self._next_latest[0] == agent_of(key):
            self._next_latest = next(self._latest, _END)  # See event_index_check.py for this row.
        kind, time_us = codec.decode_record_header(row)
        if kind == codec.TRIMMED:
            return False
        if self._next_latest != (key, codec.encode_latest(version, commit_ts, kind, time_us)):
            return False
        if kind != _TOMBSTONE and self._next_live == key:
            self._next_live = next(self._live, _END)[0]
        elif kind != _TOMBSTONE or self._next_live <= key:
            return False
        self._next_latest = next(self._latest, _END)
        return True

    def examine(self, record: bytes, row: bytes) -> Generator[Pause, None, Fault | None]:
        """Moves on to a record that was not accepted, and decides about it by lookups."""
        key = record[:-SUFFIX_BYTES]
        commit_ts, version = decode_record_suffix(record)
        if key == self._key:
            if not self._may_skip_versions(commit_ts, version, row):
                return _fault(key, commit_ts, self._version - 1, "is missing")
        elif fault := (yield from self._pass_rows_without_records(key)):
            return fault
        elif is_past_head(self._rows, commit_ts, self._last):
            return _fault(key, self._last, version, "belongs to a commit that was never made")
        elif not is_indexed(self._rows, key, self._through):
            return _fault(key, min(commit_ts, self._last), version, "is not indexed as its latest")
        else:
            self._pass(key)
            if self._due(rows=LOOKUP_ROWS):
                yield
        self._key, self._version, self._commit_ts = key, version, commit_ts
        return None

    def finish(self) -> Generator[Pause, None, Fault | None]:
        """Checks the index rows after the last record."""
        return self._pass_rows_without_records(_AFTER_ALL_KEYS)

    def _may_skip_versions(self, commit_ts: int, version: int, row: bytes) -> bool:
        """Whether version numbers may have a gap between this record and the newer one."""
        if self._version <= 1:
            return False  # A read takes version 1 to mean that there is no older record.
        if is_trimmed(row) and version < self._version:
            return True
        # Numbers jump at the first write after a removal. Before that write, an erasure may have
        # added its own record in the removal's commit, or a tombstone for an inherited key.
        after = 0 if row[0] == _TOMBSTONE else commit_ts - 1
        removals = agent_of(self._key) + _REMOVAL_KEY
        removal = self._rows.first(Table.RECORDS, record_key(removals, self._commit_ts - 1))
        if removal is None or not removal[0].startswith(removals):
            return False
        return decode_record_suffix(removal[0])[0] > after

    def _pass_rows_without_records(self, end: bytes) -> Generator[Pause, None, Fault | None]:
        """Checks the index rows before a key. Only a concurrent write or trim explains one."""
        while (key := min(self._next_latest[0], self._next_live)) < end:
            if len(names(key)) == 2 and key != self._next_live:
                # The row of an agent. If it has records, event_index_check.py checks it.
                record = self._rows.first(Table.RECORDS, key)
                is_right = record is not None and record[0].startswith(key)
            else:
                is_right = is_indexed(self._rows, key, self._through)
            if not is_right:
                return Fault(self._last, f"{names(key)[-1]!r} is indexed, but was never written")
            self._pass(key)
            if self._due(rows=LOOKUP_ROWS):
                yield
        return None

    def _pass(self, key: bytes) -> None:
        if self._next_latest[0] == key:
            self._next_latest = next(self._latest, _END)
        if self._next_live == key:
            self._next_live = next(self._live, _END)[0]


def _fault(key: bytes, commit_ts: int, version: int, problem: str) -> Fault:
    return Fault(commit_ts, f"version {version} of key {names(key)[-1]!r} {problem}")


def is_indexed(rows: Rows, key: bytes, last: int) -> bool:
    """Checks a key's indexes against its records, with fresh reads, because commits continue."""
    row = rows.get(Table.LATEST, key)
    while not _is_latest(rows, key, row, last):
        # A commit, an erasure or retention may have changed the key between the reads.
        checked_row, row = row, rows.get(Table.LATEST, key)
        if row == checked_row:
            return False
    return True


def _is_latest(rows: Rows, key: bytes, row: bytes | None, last: int) -> bool:
    is_live = rows.get(Table.LIVE, key) is not None
    if row is None:
        # The key may have been freed, with all its records, since the scan began.
        record = rows.first(Table.RECORDS, key)
        has_record = record is not None and record[0].startswith(key)
        return not (has_record or is_live) and watermark_of(rows, agent_of(key)).freed > 0
    version, commit_ts, kind, time_us = latest = codec.decode_latest(row)
    newest = rows.first(Table.RECORDS, record_key(key, last))
    if newest is not None and not newest[0].startswith(key):
        newest = None
    if commit_ts > last:
        hides_records = version <= 1 and newest is not None
        return not hides_records and _was_written_later(rows, key, latest, last)
    if newest is None or is_live != (kind != _TOMBSTONE):
        return False
    if newest[0] == record_key(key, commit_ts, version):
        # A removed agent's last value may be erased or trimmed without changing its index rows.
        header = codec.record_summary(newest[1])[: codec.RECORD_HEADER_BYTES]
        is_same = header == codec.encode_record_header(kind, time_us)
        if not is_trimmed(newest[1]):
            return is_same
    else:
        # The marker of an earlier version then stands for this one.
        is_earlier = decode_record_suffix(newest[0]) < (commit_ts, version)
        is_same = is_earlier and compacted_range_at(rows, commit_ts) is not None
    # A restore to an earlier commit rebuilds the row from the marker, and so loses the kind.
    is_same = is_same or kind == codec.TRIMMED
    # The last version of a key, even a delete, is only trimmed after its agent's removal.
    return is_same and is_trimmed(newest[1]) and next_removal(rows, agent_of(key), commit_ts) > 0


def with_committed_kind(rows: Rows, key: bytes, latest: Latest) -> Latest:
    """Returns a `LATEST` row in the form in which the caller can compare it with its event.

    A restore to an earlier commit may rebuild the row of a removed agent's key from a trimmed
    record. The row then has the kind TRIMMED, so this takes the original kind from that record.
    """
    version, commit_ts, kind, time_us = latest
    if kind != codec.TRIMMED or not next_removal(rows, agent_of(key), commit_ts):
        return latest
    record = rows.get(Table.RECORDS, record_key(key, commit_ts, version))
    if record is None or not is_trimmed(record):
        return latest
    original_kind = codec.record_summary(record)[0]
    if original_kind == _TOMBSTONE:
        # A delete is only trimmed together with its event. If such a row could match an event, a
        # forged one would make a listing show a deleted key.
        return latest
    return version, commit_ts, original_kind, time_us


def _was_written_later(rows: Rows, key: bytes, latest: Latest, last: int) -> bool:
    """Whether a commit after `last` has written the version that a `LATEST` row describes."""
    version, commit_ts, kind, _ = with_committed_kind(rows, key, latest)
    if is_past_head(rows, commit_ts, last):
        return False
    event = rows.get(Table.EVENTS, u64(commit_ts))
    if event is None or is_compacted_range(event):
        return True  # It was trimmed since, so a later version has replaced the row.
    operations = codec.decode_event(event).operations
    namespace, agent_id, name = names(key)
    for operation in operations:
        if operation.agent_id != agent_id or operation.namespace != namespace:
            continue
        if (operation.key, operation.version, operation.kind) == (name, version, kind):
            return True
        if operation.key == ERASED and kind == _TOMBSTONE:
            # An erasure deletes keys that its event does not name.
            return rows.get(Table.RECORDS, record_key(key, commit_ts, version)) is not None
    return False
