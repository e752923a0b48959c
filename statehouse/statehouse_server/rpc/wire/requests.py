"""Decodes requests, but none that takes far more memory decoded than it has bytes. Pure.

An empty message within a message takes two bytes, and a hundred when it is decoded: 4 MiB of them
would fill a node.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from statehouse_server.core import limits
from statehouse_server.core.errors import LimitExceeded, Reason, RequestError

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

_SMALL_BYTES = 2 * limits.REQUEST_FIELDS_MAX
"""A field takes two bytes at least."""
_VARINT_BYTES_MAX = 10
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_STRUCT = "google.protobuf.Struct"


def decoded(kind: type[Message], payload: bytes) -> Any:
    """The message; refuses bytes that are none, and too many fields."""
    try:
        if len(payload) > _SMALL_BYTES:
            _count(payload, 0, len(payload), _messages_in(kind.DESCRIPTOR), 0)
        return kind.FromString(payload)
    except RequestError:
        raise
    except Exception:  # protobuf raises several types for invalid bytes
        raise RequestError(
            Reason.INVALID_ARGUMENT, f"the request is not a valid {kind.DESCRIPTOR.full_name}"
        ) from None


@cache
def _messages_in(kind: Descriptor) -> dict[int, Any]:
    """The numbers of the fields that hold messages, each with the same of its own message."""
    return {
        field.number: _messages_in(field.message_type)
        for field in kind.fields
        # Values of the v1 protocol may have any number of fields.
        if field.message_type is not None and field.message_type.full_name != _STRUCT
    }


def _count(data: bytes, place: int, end: int, messages: dict[int, Any], count: int) -> int:
    """Adds the number of fields between two places to `count`."""
    while place < end:
        count += 1
        if count > limits.REQUEST_FIELDS_MAX:
            raise _too_many()
        tag, place = _varint(data, place)
        kind = tag & 7
        if kind == _BYTES:
            size_bytes, place = _varint(data, place)
            inner = messages.get(tag >> 3)
            if inner is not None:
                count = _count(data, place, place + size_bytes, inner, count)
            place += size_bytes
        elif kind == _VARINT:
            _, place = _varint(data, place)
        elif kind in (_FIXED32, _FIXED64):
            place += 4 if kind == _FIXED32 else 8
        else:
            raise ValueError("groups are not used")
    return count


def _varint(data: bytes, place: int) -> tuple[int, int]:
    """The number at a place, and the place behind it."""
    number = 0
    for index in range(_VARINT_BYTES_MAX):
        byte = data[place + index]
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, place + index + 1
    raise ValueError("a number is too long")


def _too_many() -> RequestError:
    most = limits.REQUEST_FIELDS_MAX
    return RequestError(
        Reason.TOO_LARGE,
        f"the request has more than request_fields_max = {most} fields; split it",
        limit=LimitExceeded("request_fields_max", most, most + 1),
    )
