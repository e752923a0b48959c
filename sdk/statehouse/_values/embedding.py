"""Attachments, and how vectors are stored in them.

An attachment is opaque to the node, which versions, forks, expires and erases it with its value.
Those that the SDK writes are MessagePack maps. The field "embedding" holds the model's name, the
number of dimensions and the vectors; integrations add fields of their own.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

COMPONENT_BYTES: Final = 2
COMPONENT_MAX: Final = 2**15 - 1
"""Each vector is scaled so that its largest component has this magnitude."""

UNKNOWN_MODEL: Final = ""
"""The model of imported vectors. As in their source, a search takes them for its own model's."""

_EMBEDDING: Final = "embedding"
_decode_fields = msgspec.msgpack.Decoder(dict[str, Any]).decode


@dataclass(frozen=True, slots=True)
class Embedding:
    """The vectors that one model computed for one value.

    Attributes:
        model: The name of the model, or empty if the vectors were imported without it.
        dims: The number of dimensions of each vector.
        data: One vector per text, as little-endian 16-bit integers. Magnitudes are not kept.
    """

    model: str
    dims: int
    data: bytes = field(repr=False)


class Attached:
    """A value with an attachment. Write it wherever a value is accepted.

    Attributes:
        value: The value, which is what reads return.
        attachment: At most 256 KiB that belong to this version, and are read as
            `StateResult.attachment`. A later write replaces them with its own, or with none.
    """

    __slots__ = ("attachment", "value")

    def __init__(self, value: Any, attachment: bytes) -> None:
        self.value = value
        self.attachment = attachment

    def __repr__(self) -> str:
        return f"Attached({self.value!r}, <{len(self.attachment)} bytes>)"


class Embedded(Attached):
    """A value whose attachment holds its vectors, from `Embedder.embed`.

    Attributes:
        embedding: Its vectors, or None if it has no text.
    """

    __slots__ = ("embedding",)

    def __init__(self, value: Any, embedding: Embedding | None) -> None:
        super().__init__(value, b"" if embedding is None else pack({}, embedding))
        self.embedding = embedding

    def __repr__(self) -> str:
        return f"Embedded({self.value!r}, {self.embedding!r})"


def pack(fields: Mapping[str, Any], embedding: Embedding | None = None) -> bytes:
    """Encode an attachment. `embedding` replaces the one in `fields`."""
    if embedding is not None:
        fields = {**fields, _EMBEDDING: (embedding.model, embedding.dims, embedding.data)}
    return msgspec.msgpack.encode(fields)


def fields_of(attachment: bytes) -> dict[str, Any] | None:
    """Reverse `pack`. None if the attachment has another format."""
    try:
        return _decode_fields(attachment) if attachment else {}
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError):
        return None


def embedding_of(attachment: bytes) -> Embedding | None:
    """Return the vectors in an attachment, if it has valid ones."""
    match (fields_of(attachment) or {}).get(_EMBEDDING):
        case [str(model), int(dims), bytes(data)] if dims > 0 and data:
            return None if len(data) % (dims * COMPONENT_BYTES) else Embedding(model, dims, data)
    return None
