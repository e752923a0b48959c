"""Decodes requests, rejecting those that would expand enormously in memory.

An empty nested message is two bytes on the wire and a hundred when decoded, so 4 MiB of them would
exhaust a node's memory.
"""

from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from statehouse_server.core import limits
from statehouse_server.core.errors import RequestError, invalid_argument, too_large

_UNCHECKED_BYTES_MAX = 2 * limits.REQUEST_FIELDS_MAX
"""A request of this size cannot have too many fields, since each takes at least two bytes."""
_VARINT_BYTES_MAX = 10
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_STRUCT = "google.protobuf.Struct"


def decoded(kind: type[Message], payload: bytes) -> Any:
    """Decode a message. Rejects invalid bytes, and too many fields."""
    try:
        if len(payload) > _UNCHECKED_BYTES_MAX:
            _count(payload, 0, len(payload), _nested_message_fields(kind.DESCRIPTOR), 0)
        return kind.FromString(payload)
    except RequestError:
        raise
    except Exception:  # protobuf raises several types for invalid bytes
        raise invalid_argument(f"the request is not a valid {kind.DESCRIPTOR.full_name}") from None


@cache
def _nested_message_fields(kind: Descriptor) -> dict[int, Any]:
    """Map the numbers of message-typed fields to the same mapping for their own type."""
    return {
        field.number: _nested_message_fields(field.message_type)
        for field in kind.fields
        # Values of the v1 protocol may have any number of fields.
        if field.message_type is not None and field.message_type.full_name != _STRUCT
    }


def _count(data: bytes, offset: int, end: int, messages: dict[int, Any], count: int) -> int:
    """Add the number of fields between two offsets to `count`."""
    while offset < end:
        count += 1
        if count > limits.REQUEST_FIELDS_MAX:
            raise _too_many()
        tag, offset = _varint(data, offset)
        kind = tag & 7
        if kind == _BYTES:
            size_bytes, offset = _varint(data, offset)
            inner = messages.get(tag >> 3)
            if inner is not None:
                count = _count(data, offset, offset + size_bytes, inner, count)
            offset += size_bytes
        elif kind == _VARINT:
            _, offset = _varint(data, offset)
        elif kind in (_FIXED32, _FIXED64):
            offset += 4 if kind == _FIXED32 else 8
        else:
            raise ValueError("groups are not used")
    return count


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset`, and the offset after it."""
    number = 0
    for index in range(_VARINT_BYTES_MAX):
        byte = data[offset + index]
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, offset + index + 1
    raise ValueError("varint is too long")


def _too_many() -> RequestError:
    maximum = limits.REQUEST_FIELDS_MAX
    return too_large(
        "request_fields_max",
        maximum + 1,
        f"the request has more than request_fields_max = {maximum} fields; split it",
    )
