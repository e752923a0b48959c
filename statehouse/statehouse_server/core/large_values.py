"""The stored form of values that are too large for one log entry, as in PostgreSQL's TOAST.

The record holds a manifest: the value's kind and size, and the SHA-256 of each part. It depends on
the value alone, so whatever compares or hashes records treats a large value like any other. The
parts are rows of their own. They belong to exactly one version, or to an open upload, and are
deleted with it. Their keys begin with that of the record, so an erasure compacts the same range in
both tables.
"""

from struct import Struct as Packed
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from statehouse_server.core import codec, limits
from statehouse_server.core.keys import SUFFIX_BYTES, Table, terminated
from statehouse_server.core.model import Kind
from statehouse_server.core.view import Delete, StoredRows

_MAGIC: Final = b"\x89LARGE\r\n"
_HEADER: Final = Packed(">8sBQ")
_LARGE: Final = Kind.LARGE.value

UPLOAD_ID_BYTES: Final = 14
VALUE_ID_BYTES: Final = UPLOAD_ID_BYTES + 2
"""A value id is the id of its upload, followed by its index in the upload."""
OPEN: Final = b"\xff"
"""The key prefix of open uploads in `Table.UPLOADS`. No record key starts with it."""
OPEN_BY_KEY: Final = b"\xfe"
"""Likewise for their index by key. The value of a row is the key of the open value."""
OPEN_TOTALS: Final = b"\xfd"
"""Likewise for the number and size of each user's open values."""


class Manifest(NamedTuple):
    """A decoded manifest; `kind` is JSON or BYTES."""

    kind: int
    size_bytes: int
    digests: list[bytes]

    def part_bytes(self, index: int) -> int:
        """Returns the size that a part must have."""
        return min(limits.PART_BYTES_MAX, self.size_bytes - index * limits.PART_BYTES_MAX)


def decode_manifest(data: bytes) -> Manifest:
    """Decodes a manifest. Raises CodecError."""
    if len(data) > _HEADER.size:
        magic, kind, size_bytes = _HEADER.unpack_from(data)
        parts = -(-size_bytes // limits.PART_BYTES_MAX)
        is_valid = magic == _MAGIC and kind in (Kind.JSON, Kind.BYTES)
        if is_valid and len(data) == _HEADER.size + parts * codec.HASH_BYTES:
            starts = range(_HEADER.size, len(data), codec.HASH_BYTES)
            return Manifest(kind, size_bytes, [data[at : at + codec.HASH_BYTES] for at in starts])
    raise codec.CodecError("malformed manifest of a large value")


def is_same_value(kind: int, value: bytes, other_kind: int, other: bytes) -> bool:
    """Compares two values. A short one is stored in parts if its transaction was too large."""
    if kind == other_kind:
        return value == other
    if kind == _LARGE:
        return value == single_part_manifest(other_kind, other)
    return other_kind == _LARGE and other == single_part_manifest(kind, value)


def single_part_manifest(kind: int, value: bytes) -> bytes:
    """Returns the manifest of a value that fits into one part."""
    return _HEADER.pack(_MAGIC, kind, len(value)) + codec.value_digest(value)


def manifest_of(row: bytes) -> Manifest | None:
    """Returns the manifest in a record row; None if it is small, erased or trimmed."""
    is_large = codec.decode_record_header(row)[0] == _LARGE
    return decode_manifest(codec.record_value(row)) if is_large else None


class PartAddress(NamedTuple):
    """One part of a version that an agent wrote or inherited."""

    namespace: str
    agent_id: str
    key: str
    commit_ts: int
    version: int
    part: int
    digest: bytes


def part_key(key: bytes, value_id: bytes, index: int) -> bytes:
    """The key of a part; `key` is as in `Table.LATEST`."""
    return key + value_id + index.to_bytes(2, "big")


def read_part(rows: StoredRows, record: bytes, index: int) -> bytes | None:
    """Reads a part of the version with this record key."""
    value_id = rows.get(Table.UPLOADS, record)
    if value_id is None:
        return None
    return rows.get(Table.PARTS, part_key(record[:-SUFFIX_BYTES], value_id, index))


def rows_of(rows: StoredRows, record: bytes, row: bytes) -> list[Delete]:
    """Returns the rows that must be deleted with the value of a record, if it is large."""
    manifest = manifest_of(row)
    value_id = None if manifest is None else rows.get(Table.UPLOADS, record)
    if manifest is None or value_id is None:
        return []
    key, indexes = record[:-SUFFIX_BYTES], range(len(manifest.digests))
    parts = [(Table.PARTS, part_key(key, value_id, index)) for index in indexes]
    return [(Table.UPLOADS, record), *parts]


class OpenValue(Struct, frozen=True, array_like=True, gc=False):
    """A value of an open upload."""

    key: bytes
    """As in `Table.LATEST`."""
    manifest: bytes
    active_at_us: int
    """When the upload began, or this value last received a part."""
    received: tuple[int, ...] = ()
    """The indexes of the parts so far."""


encode_open_value = msgpack.Encoder().encode
_decode_open_value = msgpack.Decoder(OpenValue).decode


def decode_open_value(row: bytes) -> OpenValue:
    return codec.decoded(_decode_open_value, row, "upload row")


def open_key(user: str, suffix: bytes = b"") -> bytes:
    """The key of an open value, given its id; with a shorter suffix, a prefix of such keys."""
    return OPEN + terminated(user) + suffix


def is_idle(active_at_us: int, now_us: int) -> bool:
    """Whether an upload that was last active then counts as abandoned."""
    return now_us - active_at_us > limits.UPLOAD_IDLE_US_MAX
