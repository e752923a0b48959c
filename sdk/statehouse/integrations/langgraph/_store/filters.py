"""The store's filters and namespace patterns.

They give the results of LangGraph's SQLite store, and also accept what only its PostgreSQL store
supports: any field name, and `$eq` or `$ne` with a list or an object. `$in`, `$nin`, `$exists`
and containment are from the PostgreSQL store of LangGraph.js.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, TypedDict

import msgspec
from langgraph.store.base import MatchCondition

from statehouse import InvalidRequestError
from statehouse._shared.conditions import (
    CONTAINS,
    LIST_OPERATORS,
    OPERATORS,
    Condition,
    Filter,
    compile_conditions,
)
from statehouse._values.codec import Encoded
from statehouse.integrations.langgraph._format.store_layout import Namespace
from statehouse.integrations.langgraph._store.items import as_object, to_json


def compile_filter(filter: Mapping[str, Any] | None) -> Filter:
    """Return a function that tests an item's value.

    Raises:
        InvalidRequestError: An operator is unknown, or lacks its list.
    """
    conditions = conditions_of(filter)
    for field, name, operand in conditions:
        if name in LIST_OPERATORS and not isinstance(operand, list):
            raise InvalidRequestError(f"{name} needs a list, got {operand!r:.60}")
        if name not in OPERATORS:
            raise InvalidRequestError(
                f"Unsupported operator: {name}. Use one of {', '.join(OPERATORS)}, or"
                f" '{field}.{name}' for a nested field"
            )
    return compile_conditions(conditions)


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
    return repr(conditions_of(filter))


def conditions_of(filter: Mapping[str, Any] | None) -> list[Condition]:
    """Return the field, the operator and the operand of each condition.

    Raises:
        InvalidRequestError: A field's name is not a string.
    """
    for field in filter or {}:
        if not isinstance(field, str):
            raise InvalidRequestError(f"a filter's field must be a string, got {field!r:.60}")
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


def of_javascript(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a filter of LangGraph.js, where an object without operators is a pattern."""

    def is_pattern(clause: Any) -> bool:
        return isinstance(clause, dict) and not any(name.startswith("$") for name in clause)

    return {
        field: {CONTAINS: clause} if is_pattern(clause) else clause
        for field, clause in filter.items()
    }
