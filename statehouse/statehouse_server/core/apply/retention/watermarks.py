"""Encodes what stays where history was trimmed: folded events, and how far all this has come."""

from __future__ import annotations

from struct import Struct as Packed
from typing import TYPE_CHECKING, Final, NamedTuple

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

if TYPE_CHECKING:
    from statehouse_server.core.view import StoredRows


_FOLDED: Final = b"\x00"
"""No format of events."""
_FOLD: Final = Packed(">32s1sQQ32s")
_REACH: Final = Packed(">QQ")
TRIM: Final = codec.encode_submission(Submission(0, 0, b"", trims=True))
"""The command by which a leader lets a log entry trim history."""

SWEEP: Final = b"\xff"
"""The key of the `Sweep`; no namespace's key begins with it."""
EVERYTHING: Final = b"\xfe"
"""The key of the `TrimWatermark` of all namespaces together."""


class CompactedRange(NamedTuple):
    """Events that are no longer kept, one after the other; stored in place of the last one."""

    hash: bytes
    """Of the last event."""
    first: int
    last: int
    committed_at_us: int
    """Of the last event."""
    previous_hash: bytes
    """Of the event before the first."""


def encode_compacted_range(fold: CompactedRange) -> bytes:
    return _FOLD.pack(fold.hash, _FOLDED, fold.first, fold.committed_at_us, fold.previous_hash)


def is_compacted_range(row: bytes) -> bool:
    """Whether a row of `Table.EVENTS` stands for folded events."""
    return row[HASH_BYTES : HASH_BYTES + 1] == _FOLDED


def decode_compacted_range(row_key: bytes, row: bytes) -> CompactedRange:
    if len(row) != _FOLD.size:
        raise CodecError(f"malformed row of folded events: {len(row)} bytes")
    its_hash, _, first, committed_at_us, previous_hash = _FOLD.unpack(row)
    return CompactedRange(
        its_hash, first, int.from_bytes(row_key, "big"), committed_at_us, previous_hash
    )


def compacted_range_at(rows: StoredRows, commit_ts: int) -> CompactedRange | None:
    """Returns the fold that an event lies in, or None."""
    found = rows.first(Table.EVENTS, u64(commit_ts))
    if found is None or not is_compacted_range(found[1]):
        return None
    fold = decode_compacted_range(*found)
    return fold if fold.first <= commit_ts else None


# -- Records


def trimmed_record(row: bytes, *, with_digest: bool) -> bytes:
    """Returns what stays of a record row when its version is trimmed.

    with_digest: its event stays, so the record must still agree with it.
    """
    header = bytes([row[0] | TRIMMED]) + row[1:RECORD_HEADER_BYTES]
    return header + codec.record_summary(row)[RECORD_HEADER_BYTES:] if with_digest else header


def is_trimmed(row: bytes) -> bool:
    """Whether the version of a record row was trimmed."""
    return bool(row[0] & TRIMMED)


def is_bare(row: bytes) -> bool:
    """Whether the version was trimmed together with its event."""
    return bool(row[0] & TRIMMED) and len(row) == RECORD_HEADER_BYTES


# -- How far


class TrimWatermark(NamedTuple):
    """How far the history of a namespace or an agent is trimmed."""

    events: int = 0
    """The last event that is missing, or misses a value."""
    state: int = 0
    """The first commit_ts from which on the state is complete at every point."""


def encode_watermark(reach: TrimWatermark) -> bytes:
    return _REACH.pack(*reach)


def watermark_of(rows: StoredRows, scope: bytes) -> TrimWatermark:
    """Returns how far an agent or a namespace, by its key, is trimmed."""
    row = rows.get(Table.TRIMMED, scope)
    return TrimWatermark() if row is None else TrimWatermark(*_REACH.unpack(row))


class LastTrimmed(NamedTuple):
    """The last version of a key that was trimmed; those before it are mostly trimmed, too."""

    version: int = -1
    commit_ts: int = 0


def encode_last(last: LastTrimmed) -> bytes:
    return _REACH.pack(*last)


def last_trimmed(rows: StoredRows, key: bytes) -> LastTrimmed:
    row = rows.get(Table.TRIMMED, key)
    return LastTrimmed() if row is None else LastTrimmed(*_REACH.unpack(row))


class Sweep(Struct, frozen=True, array_like=True, gc=False):
    """The search through all events for what no rule keeps, again and again."""

    through: int = 0
    """The last event looked at; 0: the next search has not begun."""
    kept: int = 0
    """The events that this search, or the last one, has left."""
    ended_through: int = 0
    """How far the last search came."""
    ended_at_us: int = 0
    removed: int = 0
    """Rows removed or cut so far, by all searches."""


_encode_sweep = msgpack.Encoder().encode
_decode_sweep = msgpack.Decoder(Sweep).decode


def encode_sweep(sweep: Sweep) -> bytes:
    return _encode_sweep(sweep)


def sweep_of(rows: StoredRows) -> Sweep:
    row = rows.get(Table.TRIMMED, SWEEP)
    sweep: Sweep = Sweep() if row is None else decoded(_decode_sweep, row, "sweep row")
    return sweep
