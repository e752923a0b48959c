"""Decodes the attachments that the SDK writes, for the node and the client.

They are MessagePack maps. The field "embedding" holds the model's name, the number of dimensions
and the vectors; integrations add fields of their own.
"""

from typing import Any, Final

import msgspec

COMPONENT_BYTES: Final = 2
EMBEDDING_FIELD: Final = "embedding"

_decode_fields = msgspec.msgpack.Decoder(dict[str, Any]).decode


def fields_of(attachment: bytes) -> dict[str, Any] | None:
    """Return the fields of an attachment, or None if it has another format."""
    try:
        return _decode_fields(attachment) if attachment else {}
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError):
        return None


def vectors_in(attachment: bytes) -> tuple[str, int, bytes] | None:
    """Return the model, the dimensions and the data of an attachment's vectors, if valid."""
    field = (fields_of(attachment) or {}).get(EMBEDDING_FIELD)
    # A node calls this for each record that it ranks, and `match` is many times slower.
    if type(field) is not list or len(field) != 3:
        return None
    model, dims, data = field
    if type(model) is not str or type(dims) is not int or type(data) is not bytes:
        return None
    has_whole_vectors = dims > 0 and data and len(data) % (dims * COMPONENT_BYTES) == 0
    return (model, dims, data) if has_whole_vectors else None
