"""The order of a query, in which the node and the client must put records alike."""

import json
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from statehouse._shared.selection.typed_text import Kind, Typed, typed

FIELDS_MAX: Final = 8
_NULL_KEY: Final = (len(Kind), 0)
_INVERTED_BYTES: Final = bytes(range(254, -1, -1)) + b"\0"


class SortField(NamedTuple):
    """A field to order by. With `is_text`, text sorts as text, whatever it spells."""

    name: str
    descending: bool = False
    is_text: bool = False


Order = tuple[SortField, ...]


def order_of(selection: Any) -> Order:
    """Return the fields that a `Selection` message is ordered by, if any."""
    if not selection.HasField("by_field"):
        return ()
    fields = selection.by_field, *selection.then_by
    return tuple(SortField(each.field, each.descending, each.is_text) for each in fields)


def order_key(order: Order, values: Sequence[Any]) -> tuple[Any, ...]:
    """Return what a record with these `sort_value`s sorts by."""
    key: tuple[Any, ...] = ()
    for field, value in zip(order, values, strict=True):
        is_text = field.is_text and isinstance(value, str)
        key += key_of(Typed(Kind.TEXT, value, value) if is_text else typed(value), field.descending)
    return key


def sort_value(value: Any) -> Any:
    """Lists and objects sort as their JSON text."""
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return value


def key_of(value: Typed, descending: bool) -> tuple[int, Any]:
    """Return what one value sorts by. Null is last in both directions."""
    kind, key = int(value.kind), value.key
    if key is None:
        return _NULL_KEY
    if not descending:
        return kind, key
    if isinstance(key, str):
        # UTF-8 has no byte 0xFF, so the final one puts a text after those that it begins.
        return -kind, key.encode(errors="surrogatepass").translate(_INVERTED_BYTES) + b"\xff"
    return -kind, key.copy_negate() if isinstance(key, Decimal) else -key  # A minus would round it.


def encode_position(values: Sequence[Any]) -> str:
    """Return the `value` of a `Position`: that of the only field, or else an array."""
    return json.dumps(values[0] if len(values) == 1 else values, separators=(",", ":"))


def decode_position(order: Order, text: str) -> list[Any]:
    """Reverse `encode_position`. Raises a ValueError that does not quote the text."""
    try:
        decoded = json.loads(text)
        values = [decoded] if len(order) == 1 else decoded
        if isinstance(values, list) and len(values) == len(order):
            return list(map(sort_value, values))
    except (ValueError, RecursionError):
        pass
    raise ValueError("after.value is not the JSON of the fields to order by")
