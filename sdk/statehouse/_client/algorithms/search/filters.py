"""Turns a filter, such as `{"status": "open", "amount": {"$gt": 5000}}`, into conditions."""

from collections.abc import Callable, Mapping
from typing import Any

from statehouse._shared.conditions import LIST_OPERATORS, OPERATORS, Condition
from statehouse.errors import InvalidRequestError


def conditions_of(
    filter: Mapping[str, Any] | None, to_json: Callable[[Any], Any]
) -> list[Condition]:
    """Return the field, the operator and the operand of each condition.

    `to_json` gives an operand the form in which the same value would be stored.

    Raises:
        InvalidRequestError: A field is no string, or an operator is unknown or lacks its list.
    """
    if not isinstance(filter or {}, Mapping):
        raise InvalidRequestError(f"a filter must be a dict of fields, got {filter!r:.60}")
    return [
        _checked(field, name, operand if isinstance(operand, float) else to_json(operand))
        for field, clause in (filter or {}).items()
        for name, operand in (clause if isinstance(clause, dict) else {"$eq": clause}).items()
    ]


def _checked(field: str, name: str, operand: Any) -> Condition:
    if not isinstance(field, str):
        raise InvalidRequestError(f"a filter's field must be a string, got {field!r:.60}")
    if name not in OPERATORS:
        raise InvalidRequestError(
            f"Unsupported operator: {name}. Use one of {', '.join(OPERATORS)}, or"
            f" '{field}.{name}' for a nested field"
        )
    if name in LIST_OPERATORS and not isinstance(operand, list):
        raise InvalidRequestError(f"{name} needs a list, got {operand!r:.60}")
    return field, name, operand
