"""Checks that RocksDB's list of its files, the MANIFEST, is complete.

The MANIFEST is a log of edits. RocksDB takes some damage in it, a wrong length for example, for the
end of a log that a crash cut short. It then forgets the files named after that place and deletes
them. With a wrong record type it hangs in some versions. So every record is checked here first. An
unreadable record is damage if a readable one follows it. Otherwise a crash may have torn it, and
the caller looks whether data is missing.

Format: blocks of 32 KiB with records of masked CRC-32C (4 bytes, little endian, over type and
content), length (2), type (1: whole, 2 to 4: first, middle and last part), content; the last bytes
of a block, too few for a header, are zeros.
"""

from __future__ import annotations

import re
from struct import Struct
from typing import TYPE_CHECKING

import google_crc32c

from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreOpenError

if TYPE_CHECKING:
    from pathlib import Path

_BLOCK_BYTES = 32 * 1024
_HEADER = Struct("<IHB")
_TYPES = range(1, 5)
_NAME = re.compile(rb"MANIFEST-\d+\n")


def manifest_is_whole(database: Path) -> bool:
    """Whether all records are readable; False if only the end is not. StoreOpenError: damage."""
    file = _manifest(database)
    try:
        content = file.read_bytes()
    except OSError as error:
        raise _damaged(file, f"it cannot be read: {error}") from error
    place = 0
    while place < len(content):
        length = _record_bytes(content, place)
        if length is None:
            break
        place += length
    if place >= len(content) and content:
        return True
    if len(content) - place >= _HEADER.size and content[place + _HEADER.size - 1] > _TYPES[-1]:
        raise _damaged(file, f"the record at byte {place} has an unknown type")
    for later in range(place + 1, len(content)):
        if _is_record(content, later):
            raise _damaged(file, f"the record at byte {place} is damaged")
    return False


def _manifest(database: Path) -> Path:
    pointer = database / "CURRENT"
    try:
        name = pointer.read_bytes()
    except OSError as error:
        raise _damaged(pointer, f"it cannot be read: {error}") from error
    if not _NAME.fullmatch(name):
        raise _damaged(pointer, "it names no manifest")
    return database / name.decode().strip()


def _record_bytes(content: bytes, place: int) -> int | None:
    """Returns the size of the record here, or None if it is not readable."""
    left = _BLOCK_BYTES - place % _BLOCK_BYTES
    if left < _HEADER.size:
        rest = content[place : place + left]
        return left if rest == bytes(len(rest)) else None
    if not _is_record(content, place):
        return None
    length: int = _HEADER.unpack_from(content, place)[1]
    return _HEADER.size + length


def _is_record(content: bytes, place: int) -> bool:
    block_end = min(len(content), place - place % _BLOCK_BYTES + _BLOCK_BYTES)
    if block_end - place < _HEADER.size:
        return False
    header: tuple[int, int, int] = _HEADER.unpack_from(content, place)
    checksum, length, kind = header
    end = place + _HEADER.size + length
    if kind not in _TYPES or end > block_end:
        return False
    # The checksum covers the type, the last byte of the header, and the content.
    return checksum == _masked(google_crc32c.value(content[place + _HEADER.size - 1 : end]))


def _damaged(file: Path, what: str) -> StoreOpenError:
    return StoreOpenError(f"{file} is damaged: {what}; {REPLACE_MEMBER}")


def _masked(checksum: int) -> int:
    """Masks a checksum as RocksDB stores it."""
    return ((checksum >> 15 | checksum << 17) + 0xA282EAD8) & 0xFFFFFFFF
