"""The manifest that stands for a large value in requests, responses and the hash chain.

`LargeValue` in common.proto defines its format.
"""

from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple

from statehouse._values import codec
from statehouse.errors import ProtocolError
from statehouse.limits import PART_BYTES_MAX

MAGIC: Final = b"\x89LARGE\r\n"
_HEADER: Final = Struct(">8sBQ")
_JSON, _BYTES = 1, 2
_DIGEST_BYTES: Final = 32


class Manifest(NamedTuple):
    """A large value's type and size, and the SHA-256 of each part."""

    is_json: bool
    size_bytes: int
    digests: list[bytes]


def split(data: bytes) -> list[memoryview]:
    """Return the parts of a value, without copying it."""
    view = memoryview(data)
    return [view[start : start + PART_BYTES_MAX] for start in range(0, len(data), PART_BYTES_MAX)]


def encode(data: bytes, is_json: bool) -> bytes:
    """Return the manifest of a value."""
    header = _HEADER.pack(MAGIC, _JSON if is_json else _BYTES, len(data))
    return header + b"".join([sha256(part).digest() for part in split(data)])


def decode(manifest: bytes) -> Manifest:
    """Decode a manifest, or raise ProtocolError."""
    if len(manifest) <= _HEADER.size or not manifest.startswith(MAGIC):
        raise ProtocolError("the node sent a large value in a format that this client cannot read")
    _, kind, size_bytes = _HEADER.unpack_from(manifest)
    starts = range(_HEADER.size, len(manifest), _DIGEST_BYTES)
    return Manifest(kind == _JSON, size_bytes, [manifest[at : at + _DIGEST_BYTES] for at in starts])


def is_valid_json(data: bytes) -> bool:
    """The node cannot check a large value, and a faulty writer must not stop everyone's replays."""
    try:
        codec.decode(data, True)
    except ProtocolError:
        return False
    return True
