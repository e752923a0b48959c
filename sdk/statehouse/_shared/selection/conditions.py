"""Conditions on the fields of a JSON object, which the node and the client must judge alike.

A range compares two numbers or two times by value, also if text spells them, and else two texts as
text. It matches nothing else. Containment is that of PostgreSQL.
"""

import json
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from statehouse._shared.selection.typed_text import Kind, Typed, typed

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
"""A condition on what text spells; see `typed_text`. Its operand is a comparison or a list
operator, the operands to compare by value, and the operands to compare as they are stored. A
comparison uses the latter only for text of another kind than its bound."""
ABSENT: Final = object()
"""Stands for the value of a field that an object lacks."""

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
        case [str(name), list(by_value), list()] if all(map(_is_scalar, by_value)):
            if name in LIST_OPERATORS or (name in COMPARISONS and len(by_value) == 1):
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
    subject_of, passes = compile_test(name, operand)
    return lambda fields: passes(subject_of(field_at(fields, field, ABSENT)))


class Test(NamedTuple):
    """A condition in two steps, so that a node can keep the result of the first for each row.

    Attributes:
        subject_of: Given a field's value or ABSENT, returns what the operator looks at. It does
            not depend on the operand.
        passes: Tests that subject.
    """

    subject_of: Callable[[Any], Any]
    passes: Callable[[Any], bool]


def as_stored(value: Any) -> Any:
    """The subject of the operators that look at the value itself."""
    return value


def _is_present(value: Any) -> bool:
    return value is not ABSENT


def _equality_key(value: Any) -> Any:
    """A time's key becomes digits, which equal neither a number nor what counts as text."""
    subject = typed(value)
    return str(subject.key) if subject.kind is Kind.TIME else subject.key


def compile_test(name: str, operand: Any) -> Test:
    """Return the test of a valid operator and operand."""
    if name == EXISTS:
        return Test(_is_present, partial(operator.eq, bool(operand)))
    if name == BY_VALUE:
        name, by_value, plain = operand
        if name == "$in" and not plain:  # The usual equality, without a Python call for each row.
            return Test(_equality_key, set(map(_equality_key, by_value)).__contains__)
        return Test(typed, compile_by_value(name, list(map(typed, by_value)), plain))
    if name in COMPARISONS and not isinstance(operand, str):
        return Test(typed, compile_by_value(name, [typed(operand)], []))
    return Test(as_stored, _compile_plain(name, operand))


def _compile_plain(name: str, operand: Any) -> Callable[[Any], bool]:
    if compare := COMPARISONS.get(name):
        return lambda value: isinstance(value, str) and compare(value, operand)
    if name == CONTAINS:
        return partial(_has_part, operand)
    if name == "$eq" and operand is not None:
        return partial(operator.eq, operand)
    operands = operand if name in LIST_OPERATORS else [operand]
    if name in ("$ne", "$nin"):
        return lambda value: value is not ABSENT and value not in operands
    if all(isinstance(each, str) for each in operands):
        texts = set(operands)
        return lambda value: isinstance(value, str) and value in texts
    return partial(operator.contains, _null_or_absent(operands))


def compile_by_value(name: str, by_value: list[Typed], plain: list[Any]) -> Callable[[Typed], bool]:
    """Return the test of a `BY_VALUE` condition."""
    if name in COMPARISONS:
        return _compile_range(COMPARISONS[name], by_value[0], has_text_bound=bool(plain))
    plain = _null_or_absent(plain)
    keys = {kind: {each.key for each in by_value if each.kind is kind} for kind in Kind}
    keys[Kind.BOOLEAN] |= keys[Kind.NUMBER]  # As with a plain operand, 1 equals True.

    def is_among(value: Typed) -> bool:
        return value.key in keys[value.kind] or value.stored in plain

    if name == "$in":
        return is_among
    return lambda value: value.stored is not ABSENT and not is_among(value)


def _compile_range(
    compare: Callable[[Any, Any], bool], bound: Typed, *, has_text_bound: bool
) -> Callable[[Typed], bool]:
    kind, key, text = bound.kind, bound.key, bound.stored
    if key is None:  # Such as NaN.
        return lambda _: False
    may_compare_text = has_text_bound and isinstance(text, str)

    def is_in_range(value: Typed) -> bool:
        if value.kind is kind:
            return compare(value.key, key)
        return may_compare_text and isinstance(value.stored, str) and compare(value.stored, text)

    return is_in_range


def _null_or_absent(operands: list[Any]) -> list[Any]:
    """None also matches an absent field."""
    return [*operands, ABSENT] if None in operands else operands


def _has_part(part: Any, value: Any) -> bool:
    """As in PostgreSQL, one element may stand for a list of it, but only at the top level."""
    if isinstance(value, list) and not isinstance(part, list | dict):
        return part in value and contains(value, [part])  # Which tells 1 from True.
    return contains(None if value is ABSENT else value, part)


def as_fields(value: Any) -> Mapping[str, Any]:
    """Return what conditions are tested on. Bytes have no fields, and other JSON has "value"."""
    if isinstance(value, dict):
        return value
    return {} if isinstance(value, bytes) else {"value": value}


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
