"""Reads the notes of events; see core/notes.py."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from statehouse_server.core import codec, notes, system_records
from statehouse_server.core.apply.retention.watermarks import compacted_range_at
from statehouse_server.core.codec import HASH_BYTES, SALT_BYTES
from statehouse_server.core.keys import Table, number_of, u64
from statehouse_server.core.model import ErasureProof, EventBody, Metadata, NoteProof
from statehouse_server.storage.event_values import Match, key_of_record
from statehouse_server.storage.table_rows import MissingRowError, Rows


def note_row(rows: Rows, commit_ts: int) -> bytes | None:
    """Reads the row of a note that its event lists; None if the event was trimmed meanwhile."""
    row = rows.get(notes.TABLE, notes.key_of(commit_ts))
    if row is None and compacted_range_at(rows, commit_ts) is None:
        raise MissingRowError(f"the note of commit_ts {commit_ts} is not in the database")
    return row


def note_rows(rows: Rows, matches: Sequence[Match]) -> Iterable[bytes | None]:
    """Reads the notes of those events that have one, in order. None stands for a missing one."""
    prefix = notes.PREFIX
    keys = [prefix + u64(body.commit_ts) for _, body, _ in matches if body.note_digest]
    if len(keys) < 2:
        return [rows.get(notes.TABLE, key) for key in keys]
    return rows.get_many(notes.TABLE, keys, backward=keys[0] > keys[1])


def metadata_of(rows: Rows, body: EventBody) -> Metadata:
    """Reads all metadata of an event, as far as it is left."""
    row = note_row(rows, body.commit_ts) if body.note_digest else None
    return body.metadata if row is None else notes.joined(body.metadata, row)


@dataclass(frozen=True, slots=True)
class NoteErasure:
    """The erasure that the row of an erased note names."""

    event_row: bytes
    body: EventBody
    record: bytes
    """The row of its system record."""

    @classmethod
    def read(cls, rows: Rows, row: bytes) -> "NoteErasure":
        """Raises MissingRowError or CodecError if there is no such erasure."""
        event_row = rows.get(Table.EVENTS, row)
        if event_row is not None:
            body = codec.decode_event(event_row)
            if body.operations and body.operations[0].key == system_records.ERASED:
                key = key_of_record(body.operations[0], body.commit_ts)
                if (record := rows.get(Table.RECORDS, key)) is not None:
                    return cls(event_row, body, record)
        raise MissingRowError(f"a note is erased, but commit_ts {number_of(row)} is no erasure")

    def covers(self, body: EventBody) -> bool:
        value = codec.record_value(self.record)
        erasure = system_records.decode_stored(system_records.erasure_of, value)
        return notes.is_covered(body, self.body, erasure)


def proof_of(rows: Rows, row: bytes) -> NoteProof:
    """Returns what a reader needs to check a note against its event."""
    if not notes.is_erased(row):
        return NoteProof(row[:SALT_BYTES])
    erasure = NoteErasure.read(rows, row)
    # Trimmed events leave the hash of their last one under its key.
    previous = rows.get(Table.EVENTS, u64(erasure.body.commit_ts - 1)) or b""
    value, salt = codec.record_value(erasure.record), codec.record_salt(erasure.record)
    canonical = erasure.event_row[HASH_BYTES:]
    return NoteProof(erasure=ErasureProof(previous[:HASH_BYTES], canonical, value, salt))
