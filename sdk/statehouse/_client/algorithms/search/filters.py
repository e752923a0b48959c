"""Turns a filter, such as `{"status": "open", "amount": {"$gt": 5000}}`, into conditions."""

from collections.abc import Callable, Iterator, Mapping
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
from statehouse.errors import InvalidRequestError

LOGICAL_OPERATORS: Final = ("$or", "$and", "$nor", "$not")
"""Those of other databases. Taken for fields, they would match nothing."""
_AS_LIST_OPERATOR: Final = {"$eq": "$in", "$ne": "$nin"}
_COLLECTIONS: Final = (list, tuple, set, frozenset)


class Operands(NamedTuple):
    """How a query or a store treats the operands of a filter.

    Attributes:
        stored_form: Given a field and a value, returns the JSON that would be stored.
        is_typed: Given a value and its stored form, returns whether text is compared with it by
            what it stands for. See `typed_text`.
    """

    stored_form: Callable[[str, Any], Any]
    is_typed: Callable[[Any, Any], bool]


def conditions_of(filter: Mapping[str, Any] | None, operands: Operands) -> list[Condition]:
    """Return the field, the operator and the operand of each condition.

    Raises:
        InvalidRequestError: A field is no string, or an operator is unknown or cannot take its
            operand.
    """
    if not isinstance(filter or {}, Mapping):
        raise InvalidRequestError(f"a filter must be a dict of fields, got {filter!r:.60}")
    return [
        _as_stored(condition, operands)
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


def _as_stored(condition: Condition, operands: Operands) -> Condition:
    """Give an operand the form of a stored value, and compare typed text by its value."""
    field, name, operand = condition
    if name in COMPARISONS and _is_plain_bound(operand):
        return field, name, operand if isinstance(operand, int) else float(operand)
    stored = operands.stored_form(field, operand)
    if name in COMPARISONS and not isinstance(stored, str | int | float):
        raise InvalidRequestError(
            f"{name} of {field!r} needs a number, a string or a time, got {operand!r:.60}"
        )
    if name in LIST_OPERATORS:
        pairs = list(zip(operand, stored, strict=True))
    else:
        pairs = [(operand, stored)] if name in (*COMPARISONS, *_AS_LIST_OPERATOR) else []
    typed = [form for given, form in pairs if operands.is_typed(given, form)]
    plain = [form for given, form in pairs if not operands.is_typed(given, form)]
    if not typed:
        return field, name, stored
    return field, BY_VALUE, [_AS_LIST_OPERATOR.get(name, name), typed, plain]


def _is_plain_bound(operand: Any) -> bool:
    """Beside these, every comparison takes text for a number."""
    return isinstance(operand, int | float) or (
        isinstance(operand, Decimal) and not operand.is_finite()
    )
