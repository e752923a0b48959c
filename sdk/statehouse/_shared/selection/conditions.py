"""Conditions on the fields of a JSON object, which the node and the client must judge alike.

Values compare as in SQLite, and containment as in PostgreSQL.
"""

import json
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from typing import Any, Final

import msgspec

from statehouse._shared.selection.typed_text import comparable

Condition = tuple[str, str, Any]
"""A field, an operator and its operand."""
Filter = Callable[[Mapping[str, Any]], bool]

COMPARISONS: Final = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}
LIST_OPERATORS: Final = ("$in", "$nin")
CONTAINS: Final = "$contains"
EXISTS: Final = "$exists"
OPERATORS: Final = ("$eq", "$ne", *COMPARISONS, *LIST_OPERATORS, EXISTS, CONTAINS)
BY_VALUE: Final = "$byValue"
"""A condition on what text stands for; see `typed_text`. Its operand is a comparison or a
list operator, the operands to compare in that way, and the operands to compare as they are."""
_MISSING: Final = object()
_NUMBERS: Final = (int, float, Decimal)
_INVERTED_BYTES: Final = bytes(range(254, -1, -1)) + b"\0"
_LEADING_NUMBER: Final = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?", re.ASCII)

_NODE_CONDITIONS_MAX: Final = 16
_NODE_CONDITION_BYTES_MAX: Final = 16 * 1024

_decode_condition = msgspec.json.Decoder(Condition).decode


def encode_for_node(conditions: Iterable[Condition]) -> list[str]:
    """Encode those of the conditions that a node accepts."""
    texts = []
    for condition in conditions:
        try:
            text = json.dumps(condition, ensure_ascii=False, separators=(",", ":"))
            decode_in_node([text])
        except ValueError:  # As for NaN or a lone surrogate.
            continue
        texts.append(text)
    return texts[:_NODE_CONDITIONS_MAX]


def decode_in_node(texts: Sequence[str]) -> list[Condition]:
    """Reverse `encode_for_node`. Raises a ValueError that quotes none of the texts."""
    if len(texts) > _NODE_CONDITIONS_MAX:
        raise ValueError(f"{len(texts)} conditions; give at most {_NODE_CONDITIONS_MAX}")
    return [_decoded(text.encode()) for text in texts]


def _decoded(data: bytes) -> Condition:
    if len(data) > _NODE_CONDITION_BYTES_MAX:
        raise ValueError(f"a condition has more than {_NODE_CONDITION_BYTES_MAX} bytes")
    try:
        field, name, operand = _decode_condition(data)
    except (msgspec.MsgspecError, RecursionError):
        raise ValueError("a condition is no JSON array of field, operator and operand") from None
    if name == BY_VALUE:
        _check_by_value(operand)
    elif name not in OPERATORS:
        raise ValueError(f"a condition's operator is none of {', '.join(OPERATORS)}")
    if name in LIST_OPERATORS and not isinstance(operand, list):
        raise ValueError(f"{name} needs a list")
    return field, name, operand


def _check_by_value(operand: Any) -> None:
    match operand:
        case [str(name), list(typed), list()] if all(map(_is_scalar, typed)):
            if name in LIST_OPERATORS or (name in COMPARISONS and len(typed) == 1):
                return
    raise ValueError(f"{BY_VALUE} needs an operator and two lists of operands")


def _is_scalar(value: Any) -> bool:
    return isinstance(value, (str, int, float))


def compile_conditions(conditions: Iterable[Condition]) -> Filter:
    """Return a function that tests whether an object meets all these valid conditions."""
    tests = [_compile_condition(*condition) for condition in conditions]
    if len(tests) == 1:
        return tests[0]

    def passes_all(value: Mapping[str, Any]) -> bool:
        for test in tests:  # noqa: SIM110 - `all` takes twice as long.
            if not test(value):
                return False
        return True

    return passes_all


def _compile_condition(field: str, name: str, operand: Any) -> Filter:
    test = compile_test(name, operand)
    return lambda fields: test(subject_of(fields, field, name))


def subject_of(fields: Mapping[str, Any], field: str, name: str) -> Any:
    """Return what an operator looks at: the field's value, or for $exists whether it has one."""
    if name == EXISTS:
        return field_at(fields, field, _MISSING) is not _MISSING
    return field_at(fields, field)


def compile_test(name: str, operand: Any) -> Callable[[Any], bool]:
    """Return a function that tests a `subject_of`. A node calls it for each row of a page."""
    if name == EXISTS:
        return partial(operator.eq, bool(operand))
    if name == "$eq":
        return partial(operator.eq, operand)
    if name == BY_VALUE:
        return _compile_by_value(*operand)
    return partial(_evaluate_operator, name, operand)


def _compile_by_value(name: str, typed: list[Any], plain: list[Any]) -> Callable[[Any], bool]:
    operands = set(map(_exact, typed))
    if name in COMPARISONS:
        (bound,) = operands
        return lambda value: _evaluate_operator(name, bound, _exact(value))

    def is_among(value: Any) -> bool:
        return value in plain or (_is_scalar(value) and _exact(value) in operands)

    return is_among if name == "$in" else lambda value: value is not None and not is_among(value)


def _exact(value: Any) -> Any:
    """A float counts as its digits, so that 0.1 equals "0.10"."""
    return Decimal(repr(value)) if isinstance(value, float) else comparable(value)


def as_fields(value: Any) -> Mapping[str, Any]:
    """Return what conditions are tested on. Bytes have no fields, and other JSON has "value"."""
    if isinstance(value, dict):
        return value
    return {} if isinstance(value, bytes) else {"value": value}


def order_key(value: Any, descending: bool = False) -> tuple[Any, ...]:
    """Return what a field's value sorts by. None is last in both directions."""
    if value is None:
        return (2,)
    is_text, key = _sort_key(comparable(value))
    if not descending:
        return int(is_text), key
    if not is_text:
        return 1, key.copy_negate() if isinstance(key, Decimal) else -key  # A minus would round it.
    # UTF-8 has no byte 0xFF, so the final one puts a text after those that it begins.
    return 0, key.encode(errors="surrogatepass").translate(_INVERTED_BYTES) + b"\xff"


def field_at(value: Any, path: str, default: Any = None) -> Any:
    """Return the field with this name, or else at this dotted path, or else the default."""
    if path in value:
        return value[path]
    for name in path.split("."):
        value = value.get(name, default) if isinstance(value, dict) else default
    return value


def contains(value: Any, part: Any) -> bool:
    """Compare like `@>` in PostgreSQL. As in the index, 1 equals 1.0, but neither "1" nor True."""
    if isinstance(value, dict) and isinstance(part, dict):
        return all(name in value and contains(value[name], part[name]) for name in part)
    if isinstance(value, list | tuple) and isinstance(part, list | tuple):
        return all(any(contains(item, wanted) for item in value) for wanted in part)
    return isinstance(value, bool) == isinstance(part, bool) and bool(value == part)


def _evaluate_operator(name: str, operand: Any, value: Any) -> bool:
    if name == CONTAINS:
        return contains(value, operand)
    if name == "$ne":
        return value is not None and bool(value != operand)
    if name == "$in":
        return value in operand
    if name == "$nin":
        return value is not None and value not in operand
    if value is None or operand is None:
        return False
    if isinstance(operand, _NUMBERS):
        return bool(COMPARISONS[name](_as_number(value), operand))
    return bool(COMPARISONS[name](_sort_key(value), _sort_key(operand)))


def _as_number(value: Any) -> float | Decimal:
    """Convert as SQLite's CAST does: text counts as its leading number, or as 0."""
    if isinstance(value, _NUMBERS):
        return value
    match = _LEADING_NUMBER.match(value) if isinstance(value, str) else None
    return float(match[0]) if match else 0


def _sort_key(value: Any) -> tuple[bool, Any]:
    """Numbers sort before text. Lists and objects sort as their JSON text."""
    if isinstance(value, list | dict):
        value = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return isinstance(value, str), value
