"""Tells which records are the work of erasures: erased ones, and deletes without an event."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.erasure import done_key
from statehouse_server.core.erasures import StoredErasure, erasures_of
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    agent_of,
    number_of,
    record_key,
    record_place,
    terminated,
)
from statehouse_server.storage.mvcc.lineage import next_removal
from statehouse_server.storage.table_rows import MissingRowError

if TYPE_CHECKING:
    from statehouse_server.storage.table_rows import Rows

_ERASURE = terminated(system_records.ERASED)


class Erasures:
    """The erasures of all agents; reads those of an agent when they are needed."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._known: dict[bytes, list[StoredErasure]] = {}

    def account_for(self, key: bytes, row: bytes) -> bool:
        """Whether an erased record, or a delete, is the work of an erasure."""
        commit_ts, _ = record_place(key)
        agent = agent_of(key)
        name = key[len(agent) : -PLACE_BYTES]
        for erasure in self._of(agent):
            if name.startswith(erasure.prefix):
                if codec.is_erased(row) and commit_ts < erasure.before:
                    return True
                if not row[0] and commit_ts == erasure.commit_ts and name != _ERASURE:
                    return not self._spares(key, erasure)
        return False

    def _spares(self, key: bytes, erasure: StoredErasure) -> bool:
        """Whether the version before this delete was too new for the erasure."""
        if erasure.before >= erasure.commit_ts:
            return False
        found = self._rows.first(Table.RECORDS, key + b"\x00")
        if found is None or found[0][:-PLACE_BYTES] != key[:-PLACE_BYTES]:
            return False
        commit_ts, _ = record_place(found[0])
        removed_at = next_removal(self._rows, agent_of(key), commit_ts)
        return commit_ts >= erasure.before and not 0 < removed_at < erasure.commit_ts

    def _of(self, agent: bytes) -> list[StoredErasure]:
        if agent not in self._known:
            self._known[agent] = list(erasures_of(self._rows, agent))
        return self._known[agent]


def erased_prefixes(rows: Rows, after: int) -> set[bytes]:
    """Returns what the keys of the records start with that erasures after this commit changed."""
    prefixes, start = set(), done_key(after + 1)
    for key, agent in rows.forward(Table.ERASURES, start, start[:1]):
        place = record_key(agent + _ERASURE, number_of(key))
        found = rows.first(Table.RECORDS, place)
        if found is None or found[0][:-8] != place[:-8]:
            raise MissingRowError(f"the erasure of commit_ts {number_of(key)} has no record")
        prefixes.add(agent + system_records.erasure_of(codec.record_value(found[1])).stored_prefix)
    return prefixes
