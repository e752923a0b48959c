"""Attachments, and how vectors are stored in them.

A node versions, forks, expires and erases an attachment with its value. It looks into one only to
rank its vectors. `_shared/selection/attachments.py` has the format.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from statehouse._shared.selection.attachments import COMPONENT_BYTES as COMPONENT_BYTES
from statehouse._shared.selection.attachments import EMBEDDING_FIELD, vectors_in
from statehouse._shared.selection.attachments import fields_of as fields_of

COMPONENT_MAX: Final = 2**15 - 1
"""Each vector is scaled so that its largest component has this magnitude."""

UNKNOWN_MODEL: Final = ""
"""The model of imported vectors. As in their source, a search takes them for its own model's."""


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
        fields = {**fields, EMBEDDING_FIELD: (embedding.model, embedding.dims, embedding.data)}
    return msgspec.msgpack.encode(fields)


def embedding_of(attachment: bytes) -> Embedding | None:
    """Return the vectors in an attachment, if it has valid ones."""
    vectors = vectors_in(attachment)
    return None if vectors is None else Embedding(*vectors)
