"""Lossless encoding and decoding of stored values.

JSON values are None, bool, int, float, str, list, and dict with str keys, nested up to
JSON_DEPTH_MAX levels. Tuples and subclasses such as OrderedDict or StrEnum are stored and read back
as the base JSON type. Integers are exact up to INTEGER_DIGITS_MAX digits, and floats round-trip.
Raw values are bytes, bytearray or memoryview, at the top level only. Typed values, such as models
and datetimes, are stored in the JSON form that `converter` gives them. Everything else is rejected
with its path: nothing is rounded, renamed or dropped.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from statehouse._values import converter, embedding
from statehouse._values.numbers import exact_float
from statehouse.errors import InvalidRequestError, InvalidValueError, ProtocolError, TooLargeError
from statehouse.limits import (
    ATTACHMENT_BYTES_MAX,
    INTEGER_DIGITS_MAX,
    JSON_DEPTH_MAX,
    VALUE_BYTES_MAX,
)

JsonValue = None | bool | int | float | str | list["JsonValue"] | dict[str, "JsonValue"]
"""A JSON value, as it is read."""


@dataclass(frozen=True, slots=True, eq=False)
class Preview:
    """The beginning of a value that is longer than the read's `preview_bytes`.

    Attributes:
        start: The first part of its JSON text or bytes.
        size_bytes: The size of the entire value.
    """

    start: str | bytes
    size_bytes: int

    def __str__(self) -> str:
        return f"{self.start!s}... ({self.size_bytes} bytes)"


StateValue = JsonValue | bytes | Preview
"""Any value, as it is read."""


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


_BYTES_TYPES: Final = (bytes, bytearray, memoryview)

# Built once, because that takes longer than decoding a short value.
_DECODER = json.JSONDecoder(parse_constant=_reject_constant)
_new_encoder = partial(json.JSONEncoder, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_ENCODER = _new_encoder()
_PLAIN_ENCODER = msgspec.json.Encoder()
"""Produces the same text for plain values, ten times faster."""
# An integer with fewer bits has fewer than INTEGER_DIGITS_MAX digits.
_SAFE_INTEGER_BITS = 14_000


class Encoded(NamedTuple):
    """A value as it is stored: the bytes, and whether they are JSON text."""

    data: bytes
    is_json: bool
    attachment: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.data) + len(self.attachment)

    def decoded(self) -> StateValue:
        return decode(self.data, self.is_json)


UNKNOWN: Final = Encoded(b"", True)
"""A placeholder for a value that is computed at commit time. JSON text is never empty."""


def parse_json(text: str) -> JsonValue:
    """Parse JSON text that a user entered.

    Raises:
        ValueError: It is not valid JSON, an object has a duplicate key, or a number would be
            rounded (InexactNumberError).
    """
    value: JsonValue = json.loads(
        text,
        object_pairs_hook=_without_duplicates,
        parse_constant=_reject_constant,
        parse_float=exact_float,
    )
    return value


def _without_duplicates(pairs: list[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("an object has a duplicate key")
    return fields


def encode(value: Any) -> Encoded:
    """Encode a value for storage.

    Raises:
        InvalidValueError: The value cannot be stored exactly.
        TooLargeError: The encoding exceeds VALUE_BYTES_MAX.
    """
    if isinstance(value, _BYTES_TYPES):
        return _check_size(Encoded(bytes(value), False))
    is_plain = _is_plain(value, _PLAIN_LEVELS)
    if not is_plain and isinstance(value, embedding.Attached):
        return _encode_attached(value)
    encoder = _ENCODER
    if not is_plain and (converted := _check(_Node(value))):
        encoder = _new_encoder(default=lambda part: converted[id(part)])
    try:
        data = _PLAIN_ENCODER.encode(value) if is_plain else encoder.encode(value).encode()
    except UnicodeEncodeError:
        node = next(filter(_holds_surrogate, _walk(_Node(value))), _Node(value))
        problem = (
            "contains an unpaired surrogate, which is not valid Unicode; fix it or store bytes"
        )
        raise _invalid(node, problem) from None
    except RecursionError:
        raise InvalidValueError(
            "$: encoding exceeded the recursion limit; call from a shallower stack, or reduce"
            " the value's nesting"
        ) from None
    except ValueError as error:
        # The interpreter's limit on integer digits is below INTEGER_DIGITS_MAX.
        raise InvalidValueError(f"$: cannot be encoded as JSON: {error}") from None
    return _check_size(Encoded(data, True))


def _encode_attached(attached: embedding.Attached) -> Encoded:
    return encode(attached.value)._replace(attachment=checked_attachment(attached.attachment))


def checked_attachment(attachment: bytes) -> bytes:
    """Return an attachment, or raise InvalidValueError or TooLargeError."""
    if not isinstance(attachment, _BYTES_TYPES):
        raise InvalidValueError(f"an attachment must be bytes, got {attachment!r:.60}")
    data = bytes(attachment)
    if len(data) > ATTACHMENT_BYTES_MAX:
        description = f"the attachment is {len(data)} bytes"
        advice = "make it smaller, such as by embedding fewer texts per value"
        raise TooLargeError.for_limit(
            "attachment_bytes_max", ATTACHMENT_BYTES_MAX, len(data), description, advice
        )
    return data


def decode(data: bytes, is_json: bool) -> StateValue:
    """Decode a stored value to plain Python objects.

    Raises:
        ProtocolError: The stored JSON text is invalid.
    """
    if not is_json:
        return data
    try:
        text = data.decode()
        decoded: JsonValue
        try:
            decoded, end = _DECODER.raw_decode(text)
        except ValueError:
            end = -1
        if end != len(text):
            # Either there is whitespace around the value, or this raises the error.
            decoded = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"a stored value is not JSON this client can read: {error}") from None
    return decoded


def as_stored(value: Any) -> StateValue:
    """Return what reading the value would give after storing it. Raises like `encode`."""
    return encode(value).decoded()


def _check_size(encoded: Encoded) -> Encoded:
    size = len(encoded.data)
    if size > VALUE_BYTES_MAX:
        description, advice = f"the value is {size} bytes", "split it, or store a reference"
        raise TooLargeError.for_limit("value_bytes_max", VALUE_BYTES_MAX, size, description, advice)
    return encoded


_SIMPLE_TYPES: Final = frozenset((str, bool, type(None)))
_PLAIN_LEVELS: Final = 16
"""The deepest nesting that `_is_plain` checks. Deeper values use the standard encoder."""
_PLAIN_INTEGER_MAX: Final = 2**64


def _is_plain(value: Any, levels: int) -> bool:
    """Return whether the value is certainly valid and both encoders give the same text."""
    kind = type(value)
    if kind is dict and levels:
        for key, child in value.items():
            if type(key) is not str:
                return False
            if type(child) not in _SIMPLE_TYPES and not _is_plain(child, levels - 1):
                return False
        return True
    if kind is list and levels:
        for child in value:
            if type(child) not in _SIMPLE_TYPES and not _is_plain(child, levels - 1):
                return False
        return True
    if kind is int:
        return bool(-_PLAIN_INTEGER_MAX <= value <= _PLAIN_INTEGER_MAX)
    if kind is float:
        # Others have an exponent, which not every encoder writes in the same way.
        return bool(value == 0 or 1e-4 <= abs(value) < 1e16)
    return kind in _SIMPLE_TYPES


class _Node(NamedTuple):
    """A node of a value's tree, with a link to its container."""

    part: Any
    name: object = None
    parent: _Node | None = None
    depth: int = 0

    def lineage(self) -> list[_Node]:
        """Return the nodes from the root to this one."""
        lineage, node = [self], self
        while node.parent is not None:
            node = node.parent
            lineage.append(node)
        return lineage[::-1]


def _walk(root: _Node) -> Iterator[_Node]:
    """Yield every node of a value, containers first.

    Iterative, so that the allowed depth does not depend on the caller's stack.
    """
    levels = [iter((root,))]
    while levels:
        node = next(levels[-1], None)
        if node is None:
            levels.pop()
            continue
        yield node
        if isinstance(node.part, dict | list | tuple):
            levels.append(_children(node))


def _children(parent: _Node) -> Iterator[_Node]:
    part = parent.part
    for name, child in part.items() if isinstance(part, dict) else enumerate(part):
        yield _Node(child, name, parent, parent.depth + 1)


def _check(root: _Node) -> dict[int, Any]:
    """Validate a value, and return the JSON form of each typed part by its `id`."""
    converted = {}
    for node in _walk(root):
        part = node.part
        if part is None or isinstance(part, bool | str):
            continue
        if isinstance(part, int):
            if part.bit_length() > _SAFE_INTEGER_BITS and abs(part) >= 10**INTEGER_DIGITS_MAX:
                problem = f"has more than {INTEGER_DIGITS_MAX} digits; store it as a string"
                raise _invalid(node, problem)
        elif isinstance(part, float):
            if not math.isfinite(part):
                raise _invalid(node, f"{part!r} is not JSON; store None or a string instead")
        elif isinstance(part, dict | list | tuple):
            _check_container(node)
        elif isinstance(part, _BYTES_TYPES):
            problem = "bytes can only be the entire value, not part of JSON; encode them as base64"
            raise _invalid(node, problem)
        elif isinstance(part, set | frozenset):
            raise _invalid(node, "a set is not JSON; store a list, or a model with a set field")
        else:
            converted[id(part)] = _converted(node)
    return converted


def _converted(node: _Node) -> Any:
    try:
        part = converter.to_json(node.part)
    except converter.ConversionError as error:
        for step in error.steps:
            node = _Node(None, step, node)
        raise _invalid(node, str(error)) from error.__cause__
    if not _is_plain(part, min(_PLAIN_LEVELS, JSON_DEPTH_MAX - node.depth)):
        _check(node._replace(part=part))
    return part


def _check_container(node: _Node) -> None:
    for key in node.part if isinstance(node.part, dict) else ():
        if not isinstance(key, str):
            raise _invalid(node, f"has the key {key!r:.60}; object keys must be strings")
    if node.depth < JSON_DEPTH_MAX:
        return
    seen: set[int] = set()
    for parent in node.lineage():
        if id(parent.part) in seen:
            raise _invalid(parent, "contains itself")
        seen.add(id(parent.part))
    raise _invalid(node, f"is nested deeper than json_depth_max = {JSON_DEPTH_MAX} levels")


def _invalid(node: _Node, problem: str) -> InvalidValueError:
    """Build an error with a JSONPath such as `$.plan.steps[3]`, eliding very long paths."""
    parts = [step_text(step.name) for step in node.lineage()[1:]]
    if len(parts) > 16:
        parts = [*parts[:8], "...", *parts[-7:]]
    path = "$" + "".join(parts)
    return InvalidValueError(f"{path}: {problem}", path)


def step_text(name: object) -> str:
    """Format one component of a path: `.name`, `[3]` or `["odd name"]`."""
    if isinstance(name, int):
        return f"[{name}]"
    text = str(name)
    return f".{text}" if text.isidentifier() else f"[{json.dumps(text)}]"


def _holds_surrogate(node: _Node) -> bool:
    """Return whether this string, or a key of this object, cannot be encoded as UTF-8."""
    texts = node.part if isinstance(node.part, dict) else [node.part]
    try:
        "".join(text for text in texts if isinstance(text, str)).encode()
    except UnicodeEncodeError:
        return True
    return False


def check_amount(amount: object) -> None:
    """Raise InvalidRequestError unless a counter can be incremented by this."""
    if isinstance(amount, bool) or not isinstance(amount, int) or not -(2**63) <= amount < 2**63:
        raise InvalidRequestError(f"amount must be a signed 64-bit integer, got {amount!r:.60}")
