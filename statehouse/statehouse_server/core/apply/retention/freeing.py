"""Frees the rows that the trimmed keys of a removed agent leave behind.

A trimmed key keeps a marker and its index rows, so that a historical read can tell it from a key
that never existed. Once nothing needs any point before an agent's removal, one number says the same
for all its keys: `TrimWatermark.freed`. Before that commit, a key without a record reads as
trimmed.

A key is freed with all its records or not at all, so the keys that remain read as they did before.
"""

from typing import Final

from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.apply.retention.policy import is_never_trimmed
from statehouse_server.core.erasures import done_key
from statehouse_server.core.keys import Table, decode_record_suffix, last_name
from statehouse_server.core.view import Delete, StoredRows

_INDEXES: Final = (Table.LATEST, Table.LIVE, Table.TRIMMED)
_EFFECTS: Final = "effects/"
"""The key prefix of the SDK's effect records."""


def is_never_freed(key: str) -> bool:
    """Whether a key, or each key with this prefix, keeps at least its markers."""
    # Under a reused name, only its marker tells an effect that has run from a new one.
    return is_never_trimmed(key) or key.startswith(_EFFECTS)


class Freeing:
    """One step's work on the keys of an agent whose history has expired up to a removal."""

    def __init__(self, rows: StoredRows, commits: Commits, agent: bytes, removed_at: int) -> None:
        self.deletes: list[Delete] = []
        self.examined = 0
        """The number of records that were read."""
        self._rows = rows
        self._commits = commits
        self._agent = agent
        self._removed_at = removed_at

    def run(self, start: bytes, budget: int) -> bytes:
        """Frees the keys from the row key `start` on; returns where to resume, or empty if done."""
        if not start.startswith(self._agent):
            start = self._agent + b"\x00"
        while (row := self._rows.first(Table.LATEST, start)) and row[0].startswith(self._agent):
            if self.examined >= budget:
                return start
            key = row[0]
            if records := self._unneeded_records(key):
                self.deletes += [(Table.RECORDS, record) for record in records]
                self.deletes += [(table, key) for table in _INDEXES]
            start = key + b"\x00"
        return b""

    def _unneeded_records(self, key: bytes) -> list[bytes]:
        """Returns the row keys of all records of a key, or none if one of them must stay."""
        self.examined += 1
        name = last_name(key, len(self._agent))
        # The step's own log entry may have written the key, under the reused name.
        if is_never_freed(name) or key in self._commits.written:
            return []
        records, start = list[bytes](), key
        while (row := self._rows.first(Table.RECORDS, start)) and row[0].startswith(key):
            commit_ts, _ = decode_record_suffix(row[0])
            if commit_ts > self._removed_at or self._is_in_event(commit_ts, row[1]):
                return []
            self.examined += bool(records)
            records.append(row[0])
            start = row[0] + b"\x00"
        return records

    def _is_in_event(self, commit_ts: int, record: bytes) -> bool:
        """Whether a remaining event lists the record. That of an erasure lists no tombstones."""
        return not watermarks.is_trimmed_with_event(record) and (
            self._rows.get(Table.ERASURES, done_key(commit_ts)) is None
        )
