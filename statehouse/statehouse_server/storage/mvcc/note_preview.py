"""Counts the notes of the commits that an erasure would cover, by what becomes of them."""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass

from statehouse._shared.replicated.notes import ErasableAgents

from statehouse_server.core import codec, notes, system_records
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.keys import (
    Table,
    agent_key,
    decode_record_suffix,
    number_of,
    terminated,
    u64,
)
from statehouse_server.core.model import EventBody, EventOperationRow, Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.event_values import key_of_record
from statehouse_server.storage.table_rows import Rows, YieldPoint


@dataclass(slots=True)
class NoteCounts:
    """The fields of `ErasureReach` that count notes."""

    note_count: int = 0
    shared_note_count: int = 0
    denied_note_count: int = 0
    old_note_count: int = 0


class NotePreview:
    """The notes under one key prefix, in the commits before `before`."""

    def __init__(
        self, rows: Rows, namespace: str, prefix: bytes, before: int, erasable: ErasableAgents
    ) -> None:
        self._rows = rows
        self._namespace = namespace
        self._prefix = prefix
        self._before = before
        self._erasable = erasable
        self._due = YieldPoint().due

    def count(self, agent_id: str) -> Generator[Pause, None, NoteCounts]:
        """Counts those of an agent's own commits. Inherited ones stay with the ancestor."""
        counts = NoteCounts()
        for commit_ts in self._commits(agent_key(self._namespace, agent_id)):
            row = None if commit_ts is None else self._rows.get(Table.EVENTS, u64(commit_ts))
            if row is not None and not is_compacted_range(row):
                yield from self._add(counts, codec.decode_event(row), agent_id)
            if commit_ts is None or self._due(len(row or b"")):
                yield
        return counts

    def _commits(self, agent: bytes) -> Iterator[int | Pause]:
        if not self._prefix:
            for key, _ in self._rows.forward(Table.AGENT_EVENTS, agent, agent):
                if number_of(key) >= self._before:
                    return
                yield number_of(key)
            return
        seen = set()
        start = agent + self._prefix
        for key, row in self._rows.forward(Table.RECORDS, start, start):
            commit_ts, _ = decode_record_suffix(key)
            if commit_ts < self._before and commit_ts not in seen:
                seen.add(commit_ts)
                yield commit_ts
            if self._due(len(row)):
                yield None

    def _add(self, counts: NoteCounts, body: EventBody, agent_id: str) -> Iterable[Pause]:
        fate = notes.fate_of(body, self._namespace, self._erasable)
        if fate == "old":
            _, note = notes.split(body.metadata)
            counts.old_note_count += bool(note)
            return
        row = body.note_digest and self._rows.get(notes.TABLE, notes.key_of(body.commit_ts))
        if not row or notes.is_erased(row):
            return
        if fate == "denied":
            counts.denied_note_count += 1
            return
        counts.note_count += 1
        for operation in body.operations:
            if self._survives(operation, body.commit_ts, agent_id):
                counts.shared_note_count += 1
                return
            if self._due():
                yield None

    def _survives(self, row: EventOperationRow, commit_ts: int, agent_id: str) -> bool:
        """Whether an operation wrote a value that is still there after the erasure."""
        if row.kind == Kind.TOMBSTONE or system_records.is_system_record(row.agent_id, row.key):
            return False
        if row.agent_id == agent_id and terminated(row.key).startswith(self._prefix):
            return False
        record = self._rows.get(Table.RECORDS, key_of_record(row, commit_ts))
        return record is not None and codec.decode_record_header(record)[0] == row.kind
