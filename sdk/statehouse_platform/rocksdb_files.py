"""Verifies the checksums in RocksDB's files, without opening a database.

rocksdict does not expose `VerifyChecksum`, and reading rows is no substitute: it skips filters,
overwritten rows and cached blocks. A backup is also verified where there is no RocksDB.

A table (SST file) is a sequence of blocks, each followed by its compression type and a checksum,
and ends in a footer. The footer leads to the metaindex, which leads to the other blocks. They must
cover the file without a gap, so every byte is checked. This reads format_version 6 with XXH3
checksums, which every release has written; see table/format.cc in RocksDB's source.

The MANIFEST has 32 KiB blocks of records, each with a masked CRC-32C (4 bytes, little endian, over
type and content), length (2 bytes), type (1: full; 2 to 4: first, middle and last fragment) and
content. A block's tail that is too short for a header is filled with zeros.

The write-ahead log is not checked: a copy of it may end in a torn write, and RocksDB checks it at
every open. The other files hold no data.
"""

import io
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from struct import Struct
from typing import IO, Final, NamedTuple

import google_crc32c
from xxhash import xxh3_64_intdigest

MANIFEST_POINTER: Final = re.compile(rb"MANIFEST-\d+\n")
"""The content of the file CURRENT."""
RECORD_HEADER: Final = Struct("<IHB")
RECORD_TYPES: Final = range(1, 5)
_MANIFEST_BLOCK_BYTES: Final = 32 * 1024

_TABLE_NAME: Final = re.compile(r"\d+\.sst")
_FOOTER: Final = Struct("<B4xIII24xIQ")
_FOOTER_CHECKSUM: Final = slice(5, 9)
_TRAILER_BYTES: Final = 5
_MAGIC: Final = 0x88E241B785F4CFF7
_FORMAT_VERSION: Final = 6
_XXH3: Final = 4
_UNCOMPRESSED, _LZ4 = 0, 4
_PARTITIONED_INDEX: Final = (2).to_bytes(4, "little")
_MASK_32: Final = 0xFFFFFFFF


class CorruptFileError(Exception):
    """A database file does not match its own checksums."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name} is corrupt: {detail}")
        self.detail = detail


class _InvalidError(Exception):
    """Says what is wrong with a file whose name the raiser does not know."""


def check_file(path: Path, *, is_growing: bool = False) -> None:
    """Check a database file. Raises CorruptFileError or OSError.

    With `is_growing`, a MANIFEST may end in a record that is still being written.
    """
    # Unbuffered: each block's read lets other threads run.
    with path.open("rb", buffering=0) as file:
        check_content(path.name, file, is_growing=is_growing)


def check_content(name: str, file: IO[bytes], *, is_growing: bool = False) -> None:
    """Like `check_file`, for a seekable file with the content of the database file `name`."""
    file.seek(0)
    try:
        if _TABLE_NAME.fullmatch(name):
            _Table(file).check()
        elif name == "CURRENT" and not MANIFEST_POINTER.fullmatch(file.read()):
            raise _InvalidError("it names no manifest")
        elif name.startswith("MANIFEST-"):
            _check_manifest(file.read(), is_growing)
    except _InvalidError as error:
        raise CorruptFileError(name, str(error)) from None


# -- The MANIFEST


def _check_manifest(content: bytes, is_growing: bool) -> None:
    offset = valid_manifest_bytes(content)
    is_complete = bool(content) and offset == len(content)
    if not (is_complete or (is_growing and _is_unfinished(content, offset))):
        raise _InvalidError(f"the record at byte {offset} is invalid")


def _is_unfinished(content: bytes, offset: int) -> bool:
    """Whether the record at this offset reaches beyond the end, and no other one follows it."""
    if len(content) - offset < RECORD_HEADER.size:
        return True
    length: int = RECORD_HEADER.unpack_from(content, offset)[1]
    return offset + RECORD_HEADER.size + length > len(content) and not has_record_after(
        content, offset
    )


def has_record_after(content: bytes, offset: int) -> bool:
    """Whether a valid record starts anywhere after this offset of a MANIFEST."""
    return any(is_record(content, later) for later in range(offset + 1, len(content)))


def valid_manifest_bytes(content: bytes) -> int:
    """Return the offset of the first unreadable record, or the length of `content`."""
    offset = 0
    while offset < len(content):
        remaining = _MANIFEST_BLOCK_BYTES - offset % _MANIFEST_BLOCK_BYTES
        if remaining < RECORD_HEADER.size and not any(content[offset : offset + remaining]):
            offset += remaining
        elif is_record(content, offset):
            offset += RECORD_HEADER.size + RECORD_HEADER.unpack_from(content, offset)[1]
        else:
            return offset
    return len(content)


def is_record(content: bytes, offset: int) -> bool:
    """Whether a record with a valid checksum starts at this offset of a MANIFEST."""
    block_end = min(len(content), offset - offset % _MANIFEST_BLOCK_BYTES + _MANIFEST_BLOCK_BYTES)
    if block_end - offset < RECORD_HEADER.size:
        return False
    header: tuple[int, int, int] = RECORD_HEADER.unpack_from(content, offset)
    checksum, length, kind = header
    end = offset + RECORD_HEADER.size + length
    if kind not in RECORD_TYPES or end > block_end:
        return False
    # The checksum covers the type, the last byte of the header, and the content.
    return checksum == record_checksum(content[offset + RECORD_HEADER.size - 1 : end])


def record_checksum(data: bytes) -> int:
    """Return the CRC-32C of `data`, masked as RocksDB stores it."""
    checksum: int = google_crc32c.value(data)
    return ((checksum >> 15 | checksum << 17) + 0xA282EAD8) & _MASK_32


# -- Tables


class _Handle(NamedTuple):
    """Where a block is. Its size excludes the trailer."""

    offset: int
    size_bytes: int

    @property
    def end(self) -> int:
        return self.offset + self.size_bytes + _TRAILER_BYTES


class _Table:
    """An SST file. No block is parsed before its checksum has been verified."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._footer_offset = file.seek(0, io.SEEK_END) - _FOOTER.size
        self._context = 0
        """Makes checksums depend on the file and the offset, which detects misplaced blocks."""
        self._checked_bytes = 0

    def check(self) -> None:
        try:
            self._check_blocks(self._read_footer())
        except (LookupError, ValueError):
            raise _InvalidError("a block has an unknown format") from None
        if self._checked_bytes != self._footer_offset:
            raise _InvalidError("its blocks do not add up to its size")

    def _read_footer(self) -> _Handle:
        """Verify the footer, and return the handle of the metaindex, which precedes it."""
        if self._footer_offset < 0:
            raise _InvalidError("it is truncated")
        self._file.seek(self._footer_offset)
        footer = bytearray(self._file.read(_FOOTER.size))
        kind, checksum, self._context, size_bytes, version, magic = _FOOTER.unpack(footer)
        if (kind, version, magic) != (_XXH3, _FORMAT_VERSION, _MAGIC):
            raise _InvalidError("it is truncated, or its footer has an unknown format")
        footer[_FOOTER_CHECKSUM] = bytes(4)
        if checksum != self._checksum(memoryview(footer), self._footer_offset):
            raise _InvalidError("its footer does not match its checksum")
        return _Handle(self._footer_offset - _TRAILER_BYTES - size_bytes, size_bytes)

    def _check_blocks(self, metaindex: _Handle) -> None:
        handles = {name: _handle_at(value, 0)[0] for name, value in _rows(self._load(metaindex))}
        properties = dict(_rows(self._load(handles.pop(b"rocksdb.properties"))))
        is_partitioned = properties[b"rocksdb.block.based.table.index.type"] == _PARTITIONED_INDEX
        self._check_tree(handles.pop(b"rocksdb.index"), depth=2 if is_partitioned else 1)
        for name, handle in handles.items():
            self._check_tree(handle, depth=1 if name.startswith(b"partitionedfilter.") else 0)

    def _check_tree(self, handle: _Handle, depth: int) -> None:
        """Check a block, and the blocks below it if it is an index with `depth` levels."""
        if not depth:
            self._read(handle)
            return
        for child in _handles(self._load(handle)):
            self._check_tree(child, depth - 1)

    def _read(self, handle: _Handle) -> memoryview:
        """Verify a block, and return it, followed by its compression type."""
        if handle.offset < 0 or handle.size_bytes < 0 or handle.end > self._footer_offset:
            raise _InvalidError("a block lies outside the file")
        self._file.seek(handle.offset)
        data = memoryview(self._file.read(handle.size_bytes + _TRAILER_BYTES))
        block, checksum = data[:-4], int.from_bytes(data[-4:], "little")
        if checksum != self._checksum(block, handle.offset):
            raise _InvalidError(f"the block at byte {handle.offset} does not match its checksum")
        self._checked_bytes += len(data)
        return block

    def _load(self, handle: _Handle) -> bytes:
        """Verify a block, and return its uncompressed content."""
        block = self._read(handle)
        return _DECOMPRESSORS[block[-1]](bytes(block[:-1]))

    def _checksum(self, data: memoryview, offset: int) -> int:
        checksum = xxh3_64_intdigest(data[:-1]) ^ data[-1] * 0x6B9083D9
        modifier = self._context ^ (offset + (offset >> 32)) if self._context else 0
        return (checksum + modifier) & _MASK_32


def _rows_end(block: bytes) -> int:
    """A block ends with the offsets of its restart points, and their count."""
    return len(block) - 4 * (int.from_bytes(block[-4:], "little") + 1)


def _rows(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a block. A key omits what it shares with the previous one."""
    position, end, key = 0, _rows_end(block), b""
    while position < end:
        shared_bytes, position = _varint_at(block, position)
        key_bytes, position = _varint_at(block, position)
        value_bytes, position = _varint_at(block, position)
        key = key[:shared_bytes] + block[position : position + key_bytes]
        position += key_bytes + value_bytes
        yield key, block[position - value_bytes : position]


def _handles(block: bytes) -> Iterator[_Handle]:
    """Yield the values of an index block. A row that shares a key prefix has only a size delta."""
    position, end, handle = 0, _rows_end(block), _Handle(0, 0)
    while position < end:
        shared_bytes, position = _varint_at(block, position)
        key_bytes, position = _varint_at(block, position)
        if shared_bytes:
            zigzag, position = _varint_at(block, position + key_bytes)
            handle = _Handle(handle.end, handle.size_bytes + (zigzag >> 1 ^ -(zigzag & 1)))
        else:
            handle, position = _handle_at(block, position + key_bytes)
        yield handle


def _handle_at(data: bytes, position: int) -> tuple[_Handle, int]:
    offset, position = _varint_at(data, position)
    size_bytes, position = _varint_at(data, position)
    return _Handle(offset, size_bytes), position


def _varint_at(data: bytes, position: int) -> tuple[int, int]:
    """Return a base-128 number and the position after it."""
    number = 0
    for shift in range(0, 64, 7):
        byte = data[position]
        number |= (byte & 0x7F) << shift
        position += 1
        if byte < 0x80:
            return number, position
    raise ValueError("a number is too long")


# Only index blocks are decompressed, which is too little to justify another native library.


def _decompress_lz4(data: bytes) -> bytes:
    """See doc/lz4_Block_format.md in LZ4's source. RocksDB puts the uncompressed size first."""
    out = bytearray()
    _, position = _varint_at(data, 0)
    while True:
        token = data[position]
        length, position = _lz4_length(data, position + 1, token >> 4)
        out += data[position : position + length]
        position += length
        if position >= len(data):
            return bytes(out)
        distance = data[position] | data[position + 1] << 8
        length, position = _lz4_length(data, position + 2, token & 15)
        _repeat(out, distance, length + 4)


def _lz4_length(data: bytes, position: int, length: int) -> tuple[int, int]:
    is_continued = length == 15
    while is_continued:
        length += data[position]
        is_continued = data[position] == 255
        position += 1
    return length, position


def _repeat(out: bytearray, distance: int, length: int) -> None:
    """Append `length` bytes that start `distance` bytes back, and may overlap the new ones."""
    if not 0 < distance <= len(out):
        raise ValueError("a match starts before the data")
    start = len(out) - distance
    out += (out[start : start + length] * -(-length // distance))[:length]


_DECOMPRESSORS: Final[dict[int, Callable[[bytes], bytes]]] = {
    _UNCOMPRESSED: bytes,
    _LZ4: _decompress_lz4,
}
