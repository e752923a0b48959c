"""Checks that RocksDB's MANIFEST, the list of its files, is complete.

The MANIFEST is a log of edits. RocksDB mistakes some corruption, such as a wrong length, for a tail
torn by a crash, and deletes the files named after that offset. With a wrong record type some
versions hang. So every record is checked here first. An unreadable record followed by a readable
one is corruption. Otherwise it may be a torn write, and the caller checks whether data is missing.

Format: 32 KiB blocks of records, each with a masked CRC-32C (4 bytes, little endian, over type and
content), length (2 bytes), type (1: full; 2 to 4: first, middle and last fragment) and content. A
block's tail that is too short for a header is filled with zeros.
"""

import re
from pathlib import Path
from struct import Struct

import google_crc32c

from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreOpenError

_BLOCK_BYTES = 32 * 1024
_HEADER = Struct("<IHB")
_RECORD_TYPES = range(1, 5)
_MANIFEST_NAME = re.compile(rb"MANIFEST-\d+\n")


def manifest_is_complete(database: Path) -> bool:
    """Returns False if the last record is torn. Raises StoreOpenError on corruption."""
    file = _manifest(database)
    try:
        content = file.read_bytes()
    except OSError as error:
        raise _corrupt(file, f"it cannot be read: {error}") from error
    offset = 0
    while offset < len(content):
        length = _record_bytes(content, offset)
        if length is None:
            break
        offset += length
    if offset >= len(content) and content:
        return True
    if (
        len(content) - offset >= _HEADER.size
        and content[offset + _HEADER.size - 1] > _RECORD_TYPES[-1]
    ):
        raise _corrupt(file, f"the record at byte {offset} has an unknown type")
    for later in range(offset + 1, len(content)):
        if _is_record(content, later):
            raise _corrupt(file, f"the record at byte {offset} is invalid")
    return False


def _manifest(database: Path) -> Path:
    pointer = database / "CURRENT"
    try:
        name = pointer.read_bytes()
    except OSError as error:
        raise _corrupt(pointer, f"it cannot be read: {error}") from error
    if not _MANIFEST_NAME.fullmatch(name):
        raise _corrupt(pointer, "it names no manifest")
    return database / name.decode().strip()


def _record_bytes(content: bytes, offset: int) -> int | None:
    """Returns the size of the record at `offset`, or None if it is unreadable."""
    remaining = _BLOCK_BYTES - offset % _BLOCK_BYTES
    if remaining < _HEADER.size:
        rest = content[offset : offset + remaining]
        return remaining if rest == bytes(len(rest)) else None
    if not _is_record(content, offset):
        return None
    length: int = _HEADER.unpack_from(content, offset)[1]
    return _HEADER.size + length


def _is_record(content: bytes, offset: int) -> bool:
    block_end = min(len(content), offset - offset % _BLOCK_BYTES + _BLOCK_BYTES)
    if block_end - offset < _HEADER.size:
        return False
    header: tuple[int, int, int] = _HEADER.unpack_from(content, offset)
    checksum, length, kind = header
    end = offset + _HEADER.size + length
    if kind not in _RECORD_TYPES or end > block_end:
        return False
    # The checksum covers the type, the last byte of the header, and the content.
    return checksum == _masked(google_crc32c.value(content[offset + _HEADER.size - 1 : end]))


def _corrupt(file: Path, detail: str) -> StoreOpenError:
    return StoreOpenError(f"{file} is corrupt: {detail}; {REPLACE_MEMBER}")


def _masked(checksum: int) -> int:
    """Masks a checksum as RocksDB stores it."""
    return ((checksum >> 15 | checksum << 17) + 0xA282EAD8) & 0xFFFFFFFF
