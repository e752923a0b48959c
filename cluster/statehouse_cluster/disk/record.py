"""Encodes log entries as checksummed records, and tells a torn record from a damaged one.

It knows neither files nor segments. The errors of the whole journal live here, too.
"""

from __future__ import annotations

import struct
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

if TYPE_CHECKING:
    from pathlib import Path


WITHOUT_JOURNAL = (
    "Replace this member: remove it from its cluster and add a new one with another data "
    "directory. If it is the only one, this saves its state, where DIR is its data directory: "
    "`statehoused recover --from DIR --without-log --new-cluster --data NEW`"
)
"""What to do when only the journal is lost or damaged."""


class JournalCorruptError(Exception):
    """The disk does not hold what was written to it; `offset` is in bytes, `what` in words."""

    def __init__(self, path: Path, offset: int, what: str) -> None:
        super().__init__(
            f"the journal is damaged: {path}, byte {offset}: {what}. Nothing was repaired: votes "
            f"and acknowledgements may rest on what is lost. {WITHOUT_JOURNAL}"
        )
        self.path = path
        self.offset = offset
        self.what = what


class JournalFailedError(Exception):
    """The journal failed before, or was closed, and takes no more calls."""

    def __init__(self, directory: Path, cause: BaseException | None) -> None:
        why = (
            "it was closed"
            if cause is None
            else f"of an earlier error, {cause!r}: nobody can say what of the last write is on the "
            "disk. Stop this process; the next start reads what is there"
        )
        super().__init__(f"the journal in {directory} cannot be used, because {why}")


SECTOR_BYTES = 512
"""The unit that a disk writes wholly or not at all."""

PAYLOAD_BYTES_MAX = 1 << 30
"""Bytes of one entry's payload; far above the limit of a peer message."""

_ZERO_SECTOR = bytes(SECTOR_BYTES)
_MARK = b"\xb5Shj"
_HEADER_END = b"\x9d"
_TRAILER = b"\xd3"
_FIELDS = struct.Struct("<4sIIQQQI")
"""Mark, payload bytes, all-zero sectors, index, term, first index of batch, payload CRC."""
_HEADER = struct.Struct("<4sIIQQQIIc")
"""The fields, their CRC, the header's end."""

HEADER_BYTES = _HEADER.size


class Fault(Enum):
    """Why some bytes are no record."""

    PAST_END = "runs past the end of the file"
    UNWRITTEN = "has a sector that was never written"
    DAMAGED = "does not match its checksum"


class Record(NamedTuple):
    """A whole record: its entry's position, and where payload and record lie in the buffer."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    term: int
    batch: int
    """The first index of the batch that it was written with."""
    payload_start: int
    payload_stop: int
    stop: int


def encode_record(
    payload: bytes, index: int, term: int, *, batch: int, offset: int, seed: int
) -> bytes:
    """The bytes of a record that will lie at `offset` of a segment with checksum seed `seed`."""
    zero_sectors = 0
    if _ZERO_SECTOR in payload:
        shape = _MARK.ljust(HEADER_BYTES, _HEADER_END) + payload + _TRAILER
        zero_sectors = _zero_sectors(shape, offset, 0, len(shape))
    fields = _FIELDS.pack(_MARK, len(payload), zero_sectors, index, term, batch, crc32(payload))
    checksum = crc32(fields, _start_value(seed, offset))
    return b"".join((fields, checksum.to_bytes(4, "little"), _HEADER_END, payload, _TRAILER))


def read_record(buffer: bytes, start: int, *, offset: int, seed: int) -> Record | Fault:
    """The record at `start` of a buffer whose first byte lies at `offset` of its segment.

    PAST_END means damage only if `buffer` reaches to the end of the segment.
    """
    if len(buffer) - start < HEADER_BYTES:
        return Fault.PAST_END
    header = _HEADER.unpack_from(buffer, start)
    mark, payload_bytes, zero_sectors, index, term, batch, payload_crc, header_crc, end = header
    fields = buffer[start : start + _FIELDS.size]
    if (
        header_crc != crc32(fields, _start_value(seed, offset + start))
        or mark != _MARK
        or end != _HEADER_END
    ):
        return _verdict_on_header(buffer, start, offset)
    payload_start = start + HEADER_BYTES
    payload_stop = payload_start + payload_bytes
    stop = payload_stop + len(_TRAILER)
    if stop > len(buffer):
        return Fault.PAST_END
    if (
        crc32(buffer[payload_start:payload_stop]) != payload_crc
        or buffer[payload_stop:stop] != _TRAILER
    ):
        missing = _zero_sectors(buffer, offset, start, stop) > zero_sectors
        return Fault.UNWRITTEN if missing else Fault.DAMAGED
    return Record(index, term, batch, payload_start, payload_stop, stop)


def later_batch(buffer: bytes, start: int, *, offset: int, seed: int, index: int) -> Record | None:
    """The first whole record behind `start` of a batch that began behind the entry `index`."""
    place = buffer.find(_MARK, start)
    while place >= 0:
        record = read_record(buffer, place, offset=offset, seed=seed)
        if isinstance(record, Record) and record.batch > index:
            return record
        place = buffer.find(_MARK, place + 1)
    return None


def _start_value(seed: int, offset: int) -> int:
    return (seed + offset) & 0xFFFFFFFF


def _verdict_on_header(buffer: bytes, start: int, offset: int) -> Fault:
    """UNWRITTEN if a whole sector of the header is zeros: a crash cut it.

    Whatever followed in that sector belongs to the same batch and is missing as well.
    """
    first = (offset + start) // SECTOR_BYTES
    last = (offset + start + HEADER_BYTES - 1) // SECTOR_BYTES
    for sector in range(first, last + 1):
        left = max(start, sector * SECTOR_BYTES - offset)
        right = min((sector + 1) * SECTOR_BYTES - offset, len(buffer))
        if not any(buffer[left:right]):
            return Fault.UNWRITTEN
    return Fault.DAMAGED


def _zero_sectors(buffer: bytes, offset: int, start: int, stop: int) -> int:
    """In how many sectors buffer[start:stop] holds only zeros."""
    count = 0
    left = start
    while left < stop:
        right = min(left + SECTOR_BYTES - (offset + left) % SECTOR_BYTES, stop)
        count += buffer[left:right] == bytes(right - left)
        left = right
    return count
