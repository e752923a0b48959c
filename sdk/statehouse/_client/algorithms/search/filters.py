"""Turns a filter, such as `{"status": "open", "amount": {"$gt": 5000}}`, into conditions."""

from collections.abc import Callable, Iterator, Mapping
from datetime import date, timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple

from statehouse._shared.selection.conditions import (
    BY_VALUE,
    COMPARISONS,
    EXISTS,
    LIST_OPERATORS,
    OPERATORS,
    Condition,
)
from statehouse._shared.selection.typed_text import Kind, typed
from statehouse.errors import InvalidRequestError

LOGICAL_OPERATORS: Final = ("$or", "$and", "$nor", "$not")
"""Those of other databases. Taken for fields, they would match nothing."""
_AS_LIST_OPERATOR: Final = {"$eq": "$in", "$ne": "$nin"}
_DATE: Final = "$date"
"""JSON has no times, so `{"$date": text}` marks a bound as one, as in MongoDB."""
_COLLECTIONS: Final = (list, tuple, set, frozenset)


class Operands(NamedTuple):
    """How a query or a store treats the operands of a filter.

    Attributes:
        stored_form: Given a field and a value, returns the JSON that would be stored.
        is_typed: Given a value and its stored form, returns whether it equals all that has its
            value, such as another spelling of a time. See `typed_text`.
        is_text: Returns whether a field is declared as text, so that a string is compared with it
            as text, whatever both spell.
    """

    stored_form: Callable[[str, Any], Any]
    is_typed: Callable[[Any, Any], bool]
    is_text: Callable[[str], bool] = lambda _field: False


def conditions_of(filter: Mapping[str, Any] | None, operands: Operands) -> list[Condition]:
    """Return the field, the operator and the operand of each condition.

    Raises:
        InvalidRequestError: A field is no string, or an operator is unknown or cannot take its
            operand.
    """
    if not isinstance(filter or {}, Mapping):
        raise InvalidRequestError(f"a filter must be a dict of fields, got {filter!r:.60}")
    return [
        (_range if condition[1] in COMPARISONS else _as_stored)(condition, operands)
        for field, clause in (filter or {}).items()
        for condition in _conditions_on(field, clause)
    ]


def _conditions_on(field: str, clause: Any) -> Iterator[Condition]:
    if not isinstance(field, str):
        raise InvalidRequestError(f"a filter's field must be a string, got {field!r:.60}")
    if field in LOGICAL_OPERATORS and _has_filters(clause):
        raise InvalidRequestError(
            f"there is no {field}; a record must meet every condition. Use $in for several"
            " values of one field, or search several times"
        )
    for name, operand in (clause if isinstance(clause, dict) else {"$eq": clause}).items():
        if name not in OPERATORS:
            raise InvalidRequestError(
                f"Unsupported operator: {name}. Use one of {', '.join(OPERATORS)}, or"
                f" '{field}.{name}' for a nested field"
            )
        if name in LIST_OPERATORS and not isinstance(operand, _COLLECTIONS):
            raise InvalidRequestError(f"{name} needs a list, got {operand!r:.60}")
        if name == EXISTS and operand not in (True, False):
            raise InvalidRequestError(f"{EXISTS} needs True or False, got {operand!r:.60}")
        yield field, name, list(operand) if name in LIST_OPERATORS else operand


def _has_filters(clause: Any) -> bool:
    """Tell `{"$or": [...]}` from a condition on a field that happens to have this name."""
    if isinstance(clause, dict):
        return any(name not in OPERATORS for name in clause)
    return isinstance(clause, _COLLECTIONS)


def _range(condition: Condition, operands: Operands) -> Condition:
    """Only a bound that the caller passed as text may be compared as text."""
    field, name, bound = condition
    if isinstance(bound, dict) and bound.keys() == {_DATE}:
        return field, BY_VALUE, [name, [_checked_time(field, bound[_DATE])], []]
    if isinstance(bound, int):
        return condition
    if isinstance(bound, float) or (isinstance(bound, Decimal) and not bound.is_finite()):
        return field, name, float(bound)
    stored = operands.stored_form(field, bound)
    if not isinstance(stored, str | int | float):
        raise InvalidRequestError(
            f"{name} of {field!r} needs a number, a string or a time, got {bound!r:.60}"
        )
    if isinstance(bound, Decimal | date | timedelta) or not isinstance(stored, str):
        return field, BY_VALUE, [name, [stored], []]
    if typed(stored).kind is Kind.TEXT or operands.is_text(field):
        return field, name, stored
    return field, BY_VALUE, [name, [stored], [stored]]


def _checked_time(field: str, text: Any) -> Any:
    if typed(text).kind is not Kind.TIME:
        raise InvalidRequestError(
            f"{_DATE} of {field!r} needs a time such as 2026-01-31T12:00:00Z, got {text!r:.60}"
        )
    return text


def _as_stored(condition: Condition, operands: Operands) -> Condition:
    """Give an operand the form of a stored value, and compare a typed one by its value."""
    field, name, operand = condition
    stored = operands.stored_form(field, operand)
    if name in LIST_OPERATORS:
        pairs = list(zip(operand, stored, strict=True))
    else:
        pairs = [(operand, stored)] if name in _AS_LIST_OPERATOR else []
    by_value, plain = [], []
    for given, form in pairs:
        is_typed = operands.is_typed(given, form)
        if is_typed and not (isinstance(given, str) and operands.is_text(field)):
            by_value.append(form)
        else:
            plain.append(form)
    if not by_value:
        return field, name, stored
    return field, BY_VALUE, [_AS_LIST_OPERATOR.get(name, name), by_value, plain]
