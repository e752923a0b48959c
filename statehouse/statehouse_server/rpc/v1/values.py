"""Converts v1 values (google.protobuf.Struct) to stored JSON and back. No I/O.

A Struct has only doubles. Integral values below 2**53 are stored as integers, others as floats.
When reading, a value that a Struct cannot represent exactly is rejected, never altered: it must be
an object, its numbers must fit doubles, and its nesting must be within the parsers' limit.
"""

import math
from contextlib import suppress
from typing import Any

import msgspec
from google.protobuf import struct_pb2
from google.protobuf.struct_pb2 import Struct

from statehouse_server.core.errors import RequestError, invalid_argument
from statehouse_server.core.model import Kind

_INTEGER_MAX = 2**53

NESTING_MAX = 28
"""Levels of objects and lists. Protobuf parsers allow 100 nested messages, and an object takes
three."""

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode


def json_of(value: Struct) -> bytes:
    """Convert a Struct to JSON. Rejects NaN and infinities."""
    return _encode(_object(value, "value"))


def _object(struct: Struct, path: str) -> dict[str, object]:
    # A Struct has no order: sorting makes equal Structs equal bytes.
    return {name: _plain(item, f"{path}.{name}") for name, item in sorted(struct.fields.items())}


def _plain(message: struct_pb2.Value, path: str) -> object:
    kind = message.WhichOneof("kind")
    if kind == "number_value":
        return _number(message.number_value, path)
    if kind == "struct_value":
        return _object(message.struct_value, path)
    if kind == "list_value":
        values = message.list_value.values
        return [_plain(item, f"{path}[{index}]") for index, item in enumerate(values)]
    if kind == "string_value":
        return message.string_value
    if kind == "bool_value":
        return message.bool_value
    return None


def _number(number: float, path: str) -> int | float:
    if not math.isfinite(number):
        raise invalid_argument(
            f"{path[:200]} is {number}, which is not valid in JSON: store a string or null"
        )
    is_integer = abs(number) < _INTEGER_MAX and number.is_integer()
    # Negative zero stays a float: an integer would lose its sign.
    if is_integer and not (number == 0 and math.copysign(1, number) < 0):
        return int(number)
    return number


def struct_of(kind: int, value: bytes, key: str) -> Struct:
    """Convert a stored value to a Struct, or raise if that would lose information."""
    if kind == Kind.LARGE:
        raise _unsupported(key, "a large value, which is stored in parts")
    if kind != Kind.JSON:
        raise _unsupported(key, "raw bytes")
    plain = _decode(value)
    if not isinstance(plain, dict):
        raise _unsupported(key, "a value that is not a JSON object")
    struct = struct_pb2.Struct()
    _fill_object(struct, plain, key, 1)
    return struct


def _fill_object(struct: Struct, plain: dict[str, Any], key: str, depth: int) -> None:
    if depth > NESTING_MAX:
        raise _unsupported(key, f"a value nested more than {NESTING_MAX} levels deep")
    for name, item in plain.items():
        _fill(struct.fields[name], item, key, depth)


def _fill(message: struct_pb2.Value, item: object, key: str, depth: int) -> None:
    if item is None:
        message.null_value = struct_pb2.NULL_VALUE
    elif isinstance(item, bool):
        message.bool_value = item
    elif isinstance(item, str):
        message.string_value = item
    elif isinstance(item, int | float):
        message.number_value = _double(item, key)
    elif isinstance(item, dict):
        message.struct_value.SetInParent()
        _fill_object(message.struct_value, item, key, depth + 1)
    elif isinstance(item, list):
        _fill_list(message.list_value, item, key, depth + 1)


def _fill_list(message: struct_pb2.ListValue, items: list[Any], key: str, depth: int) -> None:
    if depth > NESTING_MAX:
        raise _unsupported(key, f"a value nested more than {NESTING_MAX} levels deep")
    message.SetInParent()
    for item in items:
        _fill(message.values.add(), item, key, depth)


def _double(number: float, key: str) -> float:
    with suppress(OverflowError):
        if (double := float(number)) == number:
            return double
    raise _unsupported(key, "an integer no double can hold")


def _unsupported(key: str, description: str) -> RequestError:
    return invalid_argument(
        f'key "{key[:200]}" holds {description}, which the v1 protocol cannot carry; '
        "read it through statehouse.v2"
    )
