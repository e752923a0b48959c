"""The vectors of a value, and how they are stored in the same record as the value.

They follow the JSON text as trailing whitespace, which every JSON parser ignores (RFC 8259,
section 2). The node therefore versions, forks, expires and erases them with the text, no reader of
any release sees them in the value, and a write of another value leaves none behind.

    <JSON text> <MARKER> <payload in base 4, with the digits space, tab, LF and CR>

The payload is the CRC-32 of the JSON text, the number of dimensions, the length of the model name
(little-endian, 4, 4 and 2 bytes), that name in UTF-8, and the vectors.
"""

import struct
import zlib
from dataclasses import dataclass, field
from typing import Any, Final

MARKER: Final = b"\r\t\r \r\r\t\n"
COMPONENT_BYTES: Final = 2

_DIGITS: Final = b" \t\n\r"
_TO_BASE_4: Final = bytes.maketrans(_DIGITS, b"0123")
_BYTE_DIGITS: Final = [
    bytes(_DIGITS[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(256)
]
_HEADER: Final = struct.Struct("<IIH")


@dataclass(frozen=True, slots=True)
class Embedding:
    """The vectors that one model computed for one value.

    Attributes:
        model: The name of the model.
        dims: The number of dimensions of each vector.
        data: One vector per text, as little-endian 16-bit integers. Magnitudes are not kept.
    """

    model: str
    dims: int
    data: bytes = field(repr=False)

    @property
    def stored_bytes(self) -> int:
        """What it adds to the size of a value."""
        return len(MARKER) + 4 * (_HEADER.size + len(self.model.encode()) + len(self.data))


class Embedded:
    """A value with its vectors, from `Embedder.embed`. Write it wherever a value is accepted.

    Attributes:
        value: The JSON value, which is what reads return.
        embedding: Its vectors, or None if it has no text.
    """

    __slots__ = ("embedding", "value")

    def __init__(self, value: Any, embedding: Embedding | None) -> None:
        self.value = value
        self.embedding = embedding

    def __repr__(self) -> str:
        return f"Embedded({self.value!r}, {self.embedding!r})"


def attach(text: bytes, embedding: Embedding) -> bytes:
    """Return JSON text followed by its vectors."""
    model = embedding.model.encode()
    payload = _HEADER.pack(zlib.crc32(text), embedding.dims, len(model)) + model + embedding.data
    return b"".join([text, MARKER, *map(_BYTE_DIGITS.__getitem__, payload)])


def detach(stored: bytes) -> tuple[bytes, Embedding | None]:
    """Reverse `attach`. Whitespace that is not an embedding of this text is left in place."""
    if not stored or stored[-1] not in _DIGITS:
        return stored, None
    text, _, digits = stored.partition(MARKER)
    try:
        payload = int(digits.translate(_TO_BASE_4), 4).to_bytes(len(digits) // 4)
        checksum, dims, model_bytes = _HEADER.unpack_from(payload)
        start = _HEADER.size + model_bytes
        model, data = payload[_HEADER.size : start].decode(), payload[start:]
    except (ValueError, OverflowError, struct.error):
        return stored, None
    has_complete_vectors = dims and data and not len(data) % (dims * COMPONENT_BYTES)
    if not has_complete_vectors or checksum != zlib.crc32(text):
        return stored, None
    return text, Embedding(model, dims, data)
