"""Encodes log entries as checksummed records, and distinguishes torn writes from corruption.

No I/O. The journal's exceptions are defined here too.
"""

import struct
from enum import Enum
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

LOST_JOURNAL_ADVICE = (
    "Replace this member: remove it from the cluster and add a new one with a new data directory. "
    "If it is the only member, or a majority is affected, recover the most recent state instead "
    "(DIR is its data directory): "
    "`statehoused recover --from DIR --without-log --new-cluster --data NEW`"
)
"""What to do when only the journal is lost or corrupt."""


class JournalCorruptError(Exception):
    """The journal does not contain what was written to it. `offset` is in bytes."""

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(
            f"the journal is corrupt: {path}, byte {offset}: {reason}. Nothing was repaired, "
            f"because the lost data may have been acknowledged. {LOST_JOURNAL_ADVICE}"
        )
        self.path = path
        self.offset = offset
        self.reason = reason


class FileLostError(Exception):
    """Another program has deleted or changed a file in use. The call has changed nothing."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path} was deleted or changed while it was in use")


class JournalFailedError(Exception):
    """The journal was used after an earlier error, or after it was closed."""

    def __init__(self, directory: Path, cause: BaseException | None) -> None:
        reason = (
            "it was closed"
            if cause is None
            else f"of an earlier error, {cause!r}: the last write may be incomplete. Stop this "
            "process; the next start recovers from what is on disk"
        )
        super().__init__(f"the journal in {directory} cannot be used, because {reason}")


SECTOR_BYTES = 512
"""The unit that a disk writes atomically."""

PAYLOAD_BYTES_MAX = 1 << 30
"""Maximum size of an entry's payload; far above the size limit of a peer message."""

_ZERO_SECTOR = bytes(SECTOR_BYTES)
_MAGIC = b"\xb5Shj"
_HEADER_END = b"\x9d"
_TRAILER = b"\xd3"
_FIELDS = struct.Struct("<4sIIQQQI")
"""Magic, payload size, number of all-zero sectors, index, term, batch start index, payload CRC."""
_HEADER = struct.Struct("<4sIIQQQIIc")
"""The fields, their CRC, and the end-of-header byte."""

HEADER_BYTES = _HEADER.size


class Fault(Enum):
    """Why a record could not be read."""

    PAST_END = "runs past the end of the file"
    UNWRITTEN = "has a sector that was never written"
    CORRUPT = "does not match its checksum"


class Record(NamedTuple):
    """A valid record: its entry's index and term, and its offsets in the buffer."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    term: int
    batch: int
    """The first index of the batch in which it was written."""
    payload_start: int
    payload_stop: int
    stop: int


def encode_record(
    payload: bytes, index: int, term: int, *, batch: int, offset: int, seed: int
) -> bytes:
    """Encode a record to be written at `offset` in a segment whose checksum seed is `seed`."""
    zero_sectors = 0
    if _ZERO_SECTOR in payload:
        layout = _MAGIC.ljust(HEADER_BYTES, _HEADER_END) + payload + _TRAILER
        zero_sectors = _zero_sectors(layout, offset, 0, len(layout))
    fields = _FIELDS.pack(_MAGIC, len(payload), zero_sectors, index, term, batch, crc32(payload))
    checksum = crc32(fields, _crc_seed(seed, offset))
    return b"".join((fields, checksum.to_bytes(4, "little"), _HEADER_END, payload, _TRAILER))


def read_record(buffer: bytes, start: int, *, offset: int, seed: int) -> Record | Fault:
    """Read the record at `start` in a buffer that was read from `offset` in its segment.

    PAST_END indicates a truncated record only if `buffer` extends to the end of the segment.
    """
    if len(buffer) - start < HEADER_BYTES:
        return Fault.PAST_END
    header = _HEADER.unpack_from(buffer, start)
    magic, payload_bytes, zero_sectors, index, term, batch, payload_crc, header_crc, end = header
    fields = buffer[start : start + _FIELDS.size]
    if (
        header_crc != crc32(fields, _crc_seed(seed, offset + start))
        or magic != _MAGIC
        or end != _HEADER_END
    ):
        return _classify_header(buffer, start, offset)
    payload_start = start + HEADER_BYTES
    payload_stop = payload_start + payload_bytes
    stop = payload_stop + len(_TRAILER)
    if stop > len(buffer):
        return Fault.PAST_END
    if (
        crc32(buffer[payload_start:payload_stop]) != payload_crc
        or buffer[payload_stop:stop] != _TRAILER
    ):
        has_unwritten_sector = _zero_sectors(buffer, offset, start, stop) > zero_sectors
        return Fault.UNWRITTEN if has_unwritten_sector else Fault.CORRUPT
    return Record(index, term, batch, payload_start, payload_stop, stop)


def later_batch(buffer: bytes, start: int, *, offset: int, seed: int, index: int) -> Record | None:
    """Return the first valid record from `start` on whose batch began after entry `index`."""
    candidate = buffer.find(_MAGIC, start)
    while candidate >= 0:
        record = read_record(buffer, candidate, offset=offset, seed=seed)
        if isinstance(record, Record) and record.batch > index:
            return record
        candidate = buffer.find(_MAGIC, candidate + 1)
    return None


def _crc_seed(seed: int, offset: int) -> int:
    return (seed + offset) & 0xFFFFFFFF


def _classify_header(buffer: bytes, start: int, offset: int) -> Fault:
    """Classify an invalid header: UNWRITTEN if one of its sectors is all zeros, else CORRUPT.

    The rest of a torn sector belongs to the same batch, so it must be zeros as well.
    """
    first = (offset + start) // SECTOR_BYTES
    last = (offset + start + HEADER_BYTES - 1) // SECTOR_BYTES
    for sector in range(first, last + 1):
        slice_start = max(start, sector * SECTOR_BYTES - offset)
        slice_stop = min((sector + 1) * SECTOR_BYTES - offset, len(buffer))
        if not any(buffer[slice_start:slice_stop]):
            return Fault.UNWRITTEN
    return Fault.CORRUPT


def _zero_sectors(buffer: bytes, offset: int, start: int, stop: int) -> int:
    """Count the sectors in which buffer[start:stop] contains only zeros."""
    count = 0
    slice_start = start
    while slice_start < stop:
        slice_stop = min(slice_start + SECTOR_BYTES - (offset + slice_start) % SECTOR_BYTES, stop)
        count += buffer[slice_start:slice_stop] == bytes(slice_stop - slice_start)
        slice_start = slice_stop
    return count
