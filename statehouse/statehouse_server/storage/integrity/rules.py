"""Decides whether a retention rule can account for missing history.

Rule changes are events in the hash chain, and the last one for each scope is never trimmed, even
for a deleted rule. So a rule cannot be forged without the permission to set it. After a restore to
a point before a rule that trimmed the remaining history, that rule is recorded again as deleted.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import (
    decode_compacted_range,
    is_compacted_range,
)
from statehouse_server.core.codec import GENESIS, HASH_BYTES, CodecError, event_hash
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    decode_record_suffix,
    last_name,
    names,
    namespace_of,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Rule
from statehouse_server.storage.table_rows import Rows

_RULES = terminated(system_records.RULES)
_TOMBSTONE = Kind.TOMBSTONE.value


class Rules:
    """All rules that were ever set, by scope."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._cache: dict[bytes, list[Rule]] = {}

    @cached_property
    def is_any(self) -> bool:
        """Whether any rule was ever set."""
        namespaces = self._rows.forward(Table.NAMESPACES, b"", b"")
        return any(self._of(namespace) for namespace, _ in namespaces)

    def may_trim(self, record: bytes) -> bool:
        """Whether any rule ever covered the key of a record."""
        key = record[:-SUFFIX_BYTES]
        if self._has_rule(key):
            return True
        # A rule may have been set, and have trimmed, since the rules were cached.
        self._cache.pop(namespace_of(key), None)
        return self._has_rule(key)

    def _has_rule(self, key: bytes) -> bool:
        _, agent_id, name = names(key)
        return any(rule.applies_to(agent_id, name) for rule in self._of(namespace_of(key)))

    def _of(self, namespace: bytes) -> list[Rule]:
        if namespace not in self._cache:
            self._cache[namespace] = list(self._read(namespace + _RULES))
        return self._cache[namespace]

    def _read(self, prefix: bytes) -> Iterator[Rule]:
        for key, _ in self._rows.forward(Table.RECORDS, prefix, prefix):
            name = last_name(key[:-SUFFIX_BYTES], len(prefix))
            if self._has_event(name, decode_record_suffix(key)[0]):
                yield system_records.rule_of(name, _TOMBSTONE, b"")

    def _has_event(self, name: str, commit_ts: int) -> bool:
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        if row is None or is_compacted_range(row) or not self._fits(row, commit_ts):
            return False
        with suppress(CodecError):
            operations = codec.decode_event(row).operations
            return (system_records.RULES, name) in [
                (row_operation.agent_id, row_operation.key) for row_operation in operations
            ]
        return False

    def _fits(self, row: bytes, commit_ts: int) -> bool:
        """Whether an event links to both its neighbors in the hash chain."""
        row_hash, before = row[:HASH_BYTES], GENESIS
        if commit_ts > 1:
            before = (self._rows.get(Table.EVENTS, u64(commit_ts - 1)) or b"")[:HASH_BYTES]
        if event_hash(before, row[HASH_BYTES:]) != row_hash:
            return False
        after = self._rows.first(Table.EVENTS, u64(commit_ts + 1))
        if after is None:
            return True
        if is_compacted_range(after[1]):
            return decode_compacted_range(*after).previous_hash == row_hash
        return event_hash(row_hash, after[1][HASH_BYTES:]) == after[1][:HASH_BYTES]
