"""Finds the keys of many small agents with two iterators, since a scan of each would open several.

It only knows agents that were never forked or removed, and whose few keys in the scope have had
their present values since the point of the read. Any other agent needs `Records.live`.
"""

from typing import Final

from statehouse_server.core.codec import decode_latest
from statehouse_server.core.generations import AgentGeneration, decode_agent
from statehouse_server.core.keys import Table, escaped, last_name, terminated
from statehouse_server.core.model import Kind
from statehouse_server.core.pages import Scope
from statehouse_server.storage.mvcc.bulk_reads import KeyEntry
from statehouse_server.storage.mvcc.lineage import FORK_OR_REMOVAL
from statehouse_server.storage.table_rows import Rows

_KEYS_MAX: Final = 8
_TOMBSTONE: Final = Kind.TOMBSTONE.value
_AFTER_SYSTEM_RECORDS: Final = b"\x01"
_END: Final = b"\xff", b""


class PlainAgents:
    """Takes agents in ascending order. Drop it before a pause: its iterators keep erased values."""

    def __init__(self, rows: Rows, scope: Scope, at: int) -> None:
        self._first_latest = rows.snapshot(Table.LATEST)
        self._first_record = rows.snapshot(Table.RECORDS)
        self._is_whole_key = scope.is_whole_key
        self._name = terminated(scope.prefix) if scope.is_whole_key else escaped(scope.prefix)
        self._at = at

    def entries(self, agent: bytes, agent_row: bytes) -> list[KeyEntry] | None:
        """Returns an agent's keys in the scope, or None if it needs a scan."""
        generation = decode_agent(agent_row)
        began_at = generation.first_commit_ts
        is_plain = generation == AgentGeneration(began_at) and 0 < began_at <= self._at
        # No hash covers the agent's row, so its records must agree.
        return self._keys_of(agent) if is_plain and not self._was_forked_or_removed(agent) else None

    def _was_forked_or_removed(self, agent: bytes) -> bool:
        for name in sorted(FORK_OR_REMOVAL):
            record, _ = self._first_record(agent + name) or _END
            if record.startswith(agent + name):
                return True
            if record >= agent + _AFTER_SYSTEM_RECORDS:
                break
        return False

    def _keys_of(self, agent: bytes) -> list[KeyEntry] | None:
        entries: list[KeyEntry] = []
        prefix, start = agent + self._name, agent + (self._name or _AFTER_SYSTEM_RECORDS)
        while (row := self._first_latest(start) or _END)[0].startswith(prefix):
            row_key, latest = row[0], decode_latest(row[1])
            _, commit_ts, kind, _ = latest
            if commit_ts > self._at or kind == _TOMBSTONE or len(entries) == _KEYS_MAX:
                return None
            entries.append((last_name(row_key, len(agent)), (row_key, latest, None)))
            if self._is_whole_key:
                break
            start = row_key + b"\0"
        return entries
