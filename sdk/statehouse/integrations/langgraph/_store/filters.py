"""The store's filters and namespace patterns.

They give the results of LangGraph's SQLite store, and also accept what only its PostgreSQL store
supports: any field name, and `$eq` or `$ne` with a list or an object. `$in`, `$nin`, `$exists`
and containment are from the PostgreSQL store of LangGraph.js.
"""

import json
import operator
import re
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, Final, TypedDict

import msgspec
from langgraph.store.base import MatchCondition

from statehouse import InvalidRequestError
from statehouse._values.codec import Encoded
from statehouse.integrations.langgraph._format.store_layout import Namespace
from statehouse.integrations.langgraph._store.items import as_object, to_json

Filter = Callable[[Mapping[str, Any]], bool]

_COMPARISONS: Final = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}
_LIST_OPERATORS: Final = ("$in", "$nin")
_CONTAINS: Final = "$contains"
_OPERATORS: Final = ("$eq", "$ne", *_COMPARISONS, *_LIST_OPERATORS, "$exists", _CONTAINS)
_MISSING: Final = object()
_LEADING_NUMBER: Final = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?", re.ASCII)


def compile_filter(filter: Mapping[str, Any] | None) -> Filter:
    """Return a function that tests an item's value.

    Raises:
        InvalidRequestError: An operator is unknown, or lacks its list.
    """
    conditions = _conditions(filter)
    for field, name, operand in conditions:
        if name in _LIST_OPERATORS and not isinstance(operand, list):
            raise InvalidRequestError(f"{name} needs a list, got {operand!r:.60}")
        if name not in _OPERATORS:
            raise InvalidRequestError(
                f"Unsupported operator: {name}. Use one of {', '.join(_OPERATORS)}, or"
                f" '{field}.{name}' for a nested field"
            )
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
    if name == "$eq" and "." not in field:
        # The usual condition is tested on every item of a namespace, so it takes the short way.
        return lambda value: bool(value.get(field) == operand)
    return partial(_is_match, field, name, operand)


def compile_encoded_filter(filter: Mapping[str, Any]) -> Callable[[Encoded], bool]:
    """Like `compile_filter`, for values that are still encoded.

    It is faster than decoding them, because it skips the fields that the filter does not name.
    """
    is_match = compile_filter(filter)
    names = frozenset(name for field in filter for name in (field, field.partition(".")[0]))

    def decode_and_test(encoded: Encoded) -> bool:
        return is_match(as_object(encoded.decoded()))

    if not all(name.isascii() for name in names):
        return decode_and_test  # msgspec overlooks such a name if the JSON text escapes it.
    decode_fields = _decoder_of(names)

    def test_fields(encoded: Encoded) -> bool:
        if not encoded.is_json:
            return decode_and_test(encoded)
        try:
            fields = decode_fields(encoded.data)
        except (msgspec.DecodeError, RecursionError):  # It is no object, or has a huge number.
            return decode_and_test(encoded)
        return is_match(fields)

    return test_fields


@lru_cache(maxsize=128)
def _decoder_of(names: frozenset[str]) -> Callable[[bytes], Any]:
    """Return a function that decodes only these fields of a JSON object."""
    fields = TypedDict("fields", dict.fromkeys(names, Any), total=False)  # type: ignore[misc]
    return msgspec.json.Decoder(fields).decode


def filter_key(filter: Mapping[str, Any] | None) -> str:
    """Return a text that two filters share only if they select the same items."""
    return repr(_conditions(filter))


def _conditions(filter: Mapping[str, Any] | None) -> list[tuple[str, str, Any]]:
    """Return the field, the operator and the operand of each condition."""
    return [
        (field, name, operand if isinstance(operand, float) else to_json(operand))
        for field, clause in (filter or {}).items()
        for name, operand in (clause if isinstance(clause, dict) else {"$eq": clause}).items()
    ]


def matches(condition: MatchCondition, namespace: Namespace) -> bool:
    """Return whether a namespace has a prefix or suffix, in which "*" is any one label."""
    extra_labels = len(namespace) - len(condition.path)
    labels = namespace[extra_labels:] if condition.match_type == "suffix" else namespace
    pairs = zip(condition.path, labels, strict=False)
    return extra_labels >= 0 and all(pattern in ("*", label) for pattern, label in pairs)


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


def of_javascript(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a filter of LangGraph.js, where an object without operators is a pattern."""

    def is_pattern(clause: Any) -> bool:
        return isinstance(clause, dict) and not any(name.startswith("$") for name in clause)

    return {
        field: {_CONTAINS: clause} if is_pattern(clause) else clause
        for field, clause in filter.items()
    }


def _is_match(field: str, name: str, operand: Any, value: Mapping[str, Any]) -> bool:
    if name == "$exists":
        return (field_at(value, field, _MISSING) is not _MISSING) == bool(operand)
    return _evaluate_operator(field_at(value, field), name, operand)


def _evaluate_operator(value: Any, name: str, operand: Any) -> bool:
    if name == _CONTAINS:
        return contains(value, operand)
    if name == "$eq":
        return bool(value == operand)
    if name == "$ne":
        return value is not None and bool(value != operand)
    if name == "$in":
        return value in operand
    if name == "$nin":
        return value is not None and value not in operand
    if value is None or operand is None:
        return False
    if isinstance(operand, int | float):
        return bool(_COMPARISONS[name](_as_number(value), operand))
    return bool(_COMPARISONS[name](_sort_key(value), _sort_key(operand)))


def _as_number(value: Any) -> float:
    """Convert as SQLite's CAST does: text counts as its leading number, or as 0."""
    if isinstance(value, int | float):
        return value
    match = _LEADING_NUMBER.match(value) if isinstance(value, str) else None
    return float(match[0]) if match else 0


def _sort_key(value: Any) -> tuple[bool, Any]:
    """Numbers sort before text. Lists and objects sort as their JSON text."""
    if isinstance(value, list | dict):
        value = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return isinstance(value, str), value
