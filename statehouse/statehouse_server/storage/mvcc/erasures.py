"""Identifies the records that erasures produced: erased values, and their tombstones."""

from statehouse_server.core import codec, system_records
from statehouse_server.core.erasures import StoredErasure, done_key, erasures_of
from statehouse_server.core.generations import next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    decode_record_suffix,
    number_of,
    record_key,
    terminated,
)
from statehouse_server.storage.table_rows import MissingRowError, Rows

_ERASURE = terminated(system_records.ERASED)


class Erasures:
    """The erasures of all agents, loaded lazily per agent."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._cache: dict[bytes, list[StoredErasure]] = {}

    def account_for(self, key: bytes, row: bytes) -> bool:
        """Whether an erasure accounts for this erased record or tombstone."""
        commit_ts, _ = decode_record_suffix(key)
        agent = agent_of(key)
        name = key[len(agent) : -SUFFIX_BYTES]
        for erasure in self._of(agent):
            if name.startswith(erasure.prefix):
                if codec.is_erased(row) and commit_ts < erasure.before:
                    return True
                if not row[0] and commit_ts == erasure.commit_ts and name != _ERASURE:
                    return not self._excludes(key, erasure)
        return False

    def _excludes(self, key: bytes, erasure: StoredErasure) -> bool:
        """Whether the version before this delete was too new for the erasure."""
        if erasure.before >= erasure.commit_ts:
            return False
        entry = self._rows.first(Table.RECORDS, key + b"\x00")
        if entry is None or entry[0][:-SUFFIX_BYTES] != key[:-SUFFIX_BYTES]:
            return False
        commit_ts, _ = decode_record_suffix(entry[0])
        removed_at = next_removal(self._rows, agent_of(key), commit_ts)
        return commit_ts >= erasure.before and not 0 < removed_at < erasure.commit_ts

    def _of(self, agent: bytes) -> list[StoredErasure]:
        if agent not in self._cache:
            self._cache[agent] = list(erasures_of(self._rows, agent))
        return self._cache[agent]


def erased_prefixes(rows: Rows, after: int) -> set[bytes]:
    """Returns the record key prefixes that erasures after this commit_ts changed."""
    prefixes, start = set(), done_key(after + 1)
    for key, agent in rows.forward(Table.ERASURES, start, start[:1]):
        row_key = record_key(agent + _ERASURE, number_of(key))
        entry = rows.first(Table.RECORDS, row_key)
        if entry is None or entry[0][:-8] != row_key[:-8]:
            raise MissingRowError(f"the erasure of commit_ts {number_of(key)} has no record")
        prefixes.add(agent + system_records.erasure_of(codec.record_value(entry[1])).stored_prefix)
    return prefixes
