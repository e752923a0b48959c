"""Encodes values to the stored bytes and decodes them, exactly or not at all.

JSON values are None, bool, int, float, str, list and dict with str keys, nested up to
JSON_DEPTH_MAX levels; subclasses of these (an OrderedDict, a StrEnum) and tuples are stored, and
read back, as the plain type they stand for. Integers are exact up to INTEGER_DIGITS_MAX digits,
floats round trip. Raw values are bytes, bytearray or memoryview, at the top only. All else is
refused with the path of the offender: nothing is rounded, renamed or dropped.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from statehouse.errors import InvalidValueError, ProtocolError, TooLargeError
from statehouse.limits import INTEGER_DIGITS_MAX, JSON_DEPTH_MAX, VALUE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

JsonValue = None | bool | int | float | str | list["JsonValue"] | dict[str, "JsonValue"]
"""A JSON value, as it is read."""


@dataclass(frozen=True, slots=True, eq=False)
class Preview:
    """The beginning of a value that is longer than the ``preview_bytes`` of its read."""

    start: str | bytes
    """Of its JSON text, or of its bytes."""
    size_bytes: int
    """Of the whole value."""

    def __str__(self) -> str:
        return f"{self.start!s}... ({self.size_bytes} bytes)"


StateValue = JsonValue | bytes | Preview
"""Any value, as it is read."""


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


_RAW: Final = (bytes, bytearray, memoryview)

# Built once: that takes longer than to decode a short value.
_DECODER = json.JSONDecoder(parse_constant=_refuse_constant)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_PLAIN_ENCODER = msgspec.json.Encoder()
"""Writes the same text of a plain value, in a tenth of the time."""
# An integer with fewer bits has fewer than INTEGER_DIGITS_MAX digits.
_SURELY_SHORT_BITS = 14_000


class Encoded(NamedTuple):
    """A value as it is stored: the bytes, and whether they are JSON text."""

    data: bytes
    is_json: bool


UNKNOWN: Final = Encoded(b"", True)
"""Stands for a value that the commit will decide; no JSON text is empty."""


def typed(text: str) -> JsonValue:
    """The value of JSON text that a person typed; ValueError also if a field is there twice."""
    value: JsonValue = json.loads(
        text, object_pairs_hook=_without_repeats, parse_constant=_refuse_constant
    )
    return value


def _without_repeats(pairs: list[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("an object has a duplicate key")
    return fields


def encode(value: Any) -> Encoded:
    """The stored form of a value.

    Raises InvalidValueError with the offender's path, TooLargeError beyond VALUE_BYTES_MAX.
    """
    if isinstance(value, _RAW):
        return _bounded(Encoded(bytes(value), False))
    is_plain = _is_plain(value, _PLAIN_LEVELS)
    if not is_plain:
        _check(value)
    try:
        data = _PLAIN_ENCODER.encode(value) if is_plain else _ENCODER.encode(value).encode()
    except UnicodeEncodeError:
        place = next(filter(_holds_surrogate, _places(value)), _Place(value))
        what = "contains an unpaired surrogate, which is not valid Unicode; fix it or store bytes"
        raise _offence(place, what) from None
    except RecursionError:
        raise InvalidValueError(
            "$: encoding exceeded the recursion limit; call from a shallower stack, or reduce"
            " the value's nesting"
        ) from None
    except ValueError as error:
        # This interpreter is set to write fewer digits than INTEGER_DIGITS_MAX.
        raise InvalidValueError(f"$: cannot be encoded as JSON: {error}") from None
    return _bounded(Encoded(data, True))


def decode(data: bytes, is_json: bool) -> StateValue:
    """Plain Python at every depth; ProtocolError if stored JSON text cannot be read."""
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
            # Whitespace around the value, or an error, which this raises.
            decoded = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"a stored value is not JSON this client can read: {error}") from None
    return decoded


def _bounded(encoded: Encoded) -> Encoded:
    size = len(encoded.data)
    if size > VALUE_BYTES_MAX:
        found, advice = f"the value takes {size} bytes", "split it, or store a reference"
        raise TooLargeError.over("value_bytes_max", VALUE_BYTES_MAX, size, found, advice)
    return encoded


_TEXT_AND_TRUTH: Final = frozenset((str, bool, type(None)))
_PLAIN_LEVELS: Final = 16
_PLAIN_INTEGER_MAX: Final = 2**64


def _is_plain(value: Any, levels: int) -> bool:
    """Whether it is certainly valid, and has one text only; if not, `_check` decides."""
    kind = type(value)
    if kind in _TEXT_AND_TRUTH:
        return True
    if kind is int:
        return bool(-_PLAIN_INTEGER_MAX <= value <= _PLAIN_INTEGER_MAX)
    if kind is float:
        # Others have an exponent, which not every encoder writes in the same way.
        return bool(value == 0 or 1e-4 <= abs(value) < 1e16)
    if levels == 0:
        return False
    if kind is dict:
        for key, child in value.items():
            if type(key) is not str:
                return False
            if type(child) not in _TEXT_AND_TRUTH and not _is_plain(child, levels - 1):
                return False
        return True
    if kind is list:
        for child in value:
            if type(child) not in _TEXT_AND_TRUTH and not _is_plain(child, levels - 1):
                return False
        return True
    return False


class _Place(NamedTuple):
    """A part of a value, and the container that it stands in."""

    part: Any
    name: object = None
    outer: _Place | None = None
    depth: int = 0

    def way(self) -> list[_Place]:
        """The places from the outermost to this one."""
        way, place = [self], self
        while place.outer is not None:
            place = place.outer
            way.append(place)
        return way[::-1]


def _places(value: Any) -> Iterator[_Place]:
    """Every part of a value, containers first.

    Without recursion, so that the depth allowed does not depend on the caller's stack.
    """
    levels = [iter((_Place(value),))]
    while levels:
        place = next(levels[-1], None)
        if place is None:
            levels.pop()
            continue
        yield place
        if isinstance(place.part, dict | list | tuple):
            levels.append(_inside(place))


def _inside(outer: _Place) -> Iterator[_Place]:
    part = outer.part
    for name, child in part.items() if isinstance(part, dict) else enumerate(part):
        yield _Place(child, name, outer, outer.depth + 1)


def _check(value: Any) -> None:
    for place in _places(value):
        part = place.part
        if part is None or isinstance(part, bool | str):
            continue
        if isinstance(part, int):
            if part.bit_length() > _SURELY_SHORT_BITS and abs(part) >= 10**INTEGER_DIGITS_MAX:
                what = f"has more than {INTEGER_DIGITS_MAX} digits; store it as a string"
                raise _offence(place, what)
        elif isinstance(part, float):
            if not math.isfinite(part):
                raise _offence(place, f"{part!r} is not JSON; store None or a string instead")
        elif isinstance(part, dict | list | tuple):
            _check_container(place)
        elif isinstance(part, _RAW):
            what = "bytes can only be the entire value, not part of JSON; encode them as base64"
            raise _offence(place, what)
        else:
            kind = f"{type(part).__module__}.{type(part).__qualname__}"
            what = "convert it to dict, list, str, int, float, bool or None"
            raise _offence(place, f"{kind} is not a JSON type; {what}")


def _check_container(place: _Place) -> None:
    for key in place.part if isinstance(place.part, dict) else ():
        if not isinstance(key, str):
            raise _offence(place, f"has the key {key!r:.60}; object keys must be strings")
    if place.depth < JSON_DEPTH_MAX:
        return
    seen: set[int] = set()
    for outer in place.way():
        if id(outer.part) in seen:
            raise _offence(outer, "contains itself")
        seen.add(id(outer.part))
    raise _offence(place, f"is nested deeper than json_depth_max = {JSON_DEPTH_MAX} levels")


def _offence(place: _Place, what: str) -> InvalidValueError:
    """Names the place as JSONPath does: ``$.plan.steps[3]``; a very long path keeps both ends."""
    parts = [step_text(one.name) for one in place.way()[1:]]
    if len(parts) > 16:
        parts = [*parts[:8], "...", *parts[-7:]]
    path = "$" + "".join(parts)
    return InvalidValueError(f"{path}: {what}", path)


def step_text(name: object) -> str:
    """One step into a value, as paths write it: ``.name``, ``[3]``, ``["odd name"]``."""
    if isinstance(name, int):
        return f"[{name}]"
    text = str(name)
    return f".{text}" if text.isidentifier() else f"[{json.dumps(text)}]"


def _holds_surrogate(place: _Place) -> bool:
    """Whether UTF-8 cannot hold this string, or a key of this object."""
    texts = place.part if isinstance(place.part, dict) else [place.part]
    try:
        "".join(text for text in texts if isinstance(text, str)).encode()
    except UnicodeEncodeError:
        return True
    return False
