"""Encodes what trimming leaves behind: compacted ranges, watermarks and sweep progress."""

from struct import Struct as Packed
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from statehouse_server.core import codec
from statehouse_server.core.codec import (
    HASH_BYTES,
    RECORD_HEADER_BYTES,
    TRIMMED,
    CodecError,
    decoded,
)
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.model import Submission
from statehouse_server.core.view import StoredRows

_COMPACTED_FORMAT: Final = b"\x00"
"""A format byte that no event uses."""
_COMPACTED_RANGE: Final = Packed(">32s1sQQ32s")
_PAIR: Final = Packed(">QQ")
_TRIPLE: Final = Packed(">QQQ")
TRIM: Final = codec.encode_submission(Submission(0, 0, b"", trims=True))
"""The command that makes a log entry run a trim step."""

SWEEP: Final = b"\xff"
"""The key of the `Sweep`; no namespace's key begins with it."""
EVERYTHING: Final = b"\xfe"
"""The key of the `TrimWatermark` of all namespaces together."""
FREEING: Final = b"\xfd"
"""The key of the row key at which the next step continues to free a removed agent's keys."""
INDEXING: Final = b"\xfc"
"""The key of the row key at which the next step continues to index the pins of forks."""


class CompactedRange(NamedTuple):
    """Consecutive trimmed events, stored as one row under the last one's key."""

    hash: bytes
    """The hash of the last event."""
    first: int
    last: int
    committed_at_us: int
    """The timestamp of the last event."""
    previous_hash: bytes
    """The hash of the event before the first."""


def encode_compacted_range(compacted: CompactedRange) -> bytes:
    return _COMPACTED_RANGE.pack(
        compacted.hash,
        _COMPACTED_FORMAT,
        compacted.first,
        compacted.committed_at_us,
        compacted.previous_hash,
    )


def is_compacted_range(row: bytes) -> bool:
    """Whether a row of `Table.EVENTS` is a compacted range."""
    return row[HASH_BYTES : HASH_BYTES + 1] == _COMPACTED_FORMAT


def decode_compacted_range(row_key: bytes, row: bytes) -> CompactedRange:
    if len(row) != _COMPACTED_RANGE.size:
        raise CodecError(f"malformed compacted range row: {len(row)} bytes")
    row_hash, _, first, committed_at_us, previous_hash = _COMPACTED_RANGE.unpack(row)
    return CompactedRange(
        row_hash, first, int.from_bytes(row_key, "big"), committed_at_us, previous_hash
    )


def compacted_range_at(rows: StoredRows, commit_ts: int) -> CompactedRange | None:
    """Returns the compacted range that contains a commit, or None."""
    row = rows.first(Table.EVENTS, u64(commit_ts))
    if row is None or not is_compacted_range(row[1]):
        return None
    compacted = decode_compacted_range(*row)
    return compacted if compacted.first <= commit_ts else None


# -- Records


def trimmed_record(row: bytes, *, with_digest: bool) -> bytes:
    """Returns the row that replaces a trimmed record.

    Set `with_digest` if its event is kept, so that the record can still be verified against it.
    """
    header = bytes([row[0] | TRIMMED]) + row[1:RECORD_HEADER_BYTES]
    return header + codec.record_summary(row)[RECORD_HEADER_BYTES:] if with_digest else header


def is_trimmed(row: bytes) -> bool:
    """Whether the version of a record row was trimmed."""
    return bool(row[0] & TRIMMED)


def is_trimmed_with_event(row: bytes) -> bool:
    """Whether the version was trimmed together with its event."""
    return bool(row[0] & TRIMMED) and len(row) == RECORD_HEADER_BYTES


# -- Progress


class TrimWatermark(NamedTuple):
    """How far the history of a namespace or an agent is trimmed."""

    events: int = 0
    """The last event that was trimmed or lost a value."""
    state: int = 0
    """The commit_ts from which the state is complete at every point."""
    freed: int = 0
    """For an agent, the removal before which trimmed keys may have no marker; see freeing.py."""


def encode_watermark(watermark: TrimWatermark) -> bytes:
    return _TRIPLE.pack(*watermark) if watermark.freed else _PAIR.pack(*watermark[:2])


def watermark_of(rows: StoredRows, scope: bytes) -> TrimWatermark:
    """Returns the watermark of an agent or namespace, given its key."""
    row = rows.get(Table.TRIMMED, scope)
    if row is None:
        return TrimWatermark()
    return TrimWatermark(*(_PAIR if len(row) == _PAIR.size else _TRIPLE).unpack(row))


class LastTrimmed(NamedTuple):
    """The last trimmed version of a key; earlier versions are usually trimmed too."""

    version: int = -1
    commit_ts: int = 0


def encode_last(last: LastTrimmed) -> bytes:
    return _PAIR.pack(*last)


def last_trimmed(rows: StoredRows, key: bytes) -> LastTrimmed:
    row = rows.get(Table.TRIMMED, key)
    return LastTrimmed() if row is None else LastTrimmed(*_PAIR.unpack(row))


class Sweep(Struct, frozen=True, array_like=True, gc=False):
    """Progress of the repeated scan over all events for history to trim."""

    through: int = 0
    """The last event examined; 0 if the next sweep has not started."""
    kept: int = 0
    """The number of events that the current or last sweep kept."""
    ended_through: int = 0
    """The last event that the previous sweep examined."""
    ended_at_us: int = 0
    removed: int = 0
    """Rows deleted or shortened by all sweeps so far."""


encode_sweep = msgpack.Encoder().encode
_decode_sweep = msgpack.Decoder(Sweep).decode


def sweep_of(rows: StoredRows) -> Sweep:
    row = rows.get(Table.TRIMMED, SWEEP)
    return Sweep() if row is None else decoded(_decode_sweep, row, "sweep row")
