"""Keeps the selections of a 0.17.0 client consistent with what that client does itself.

It tests large values, and it sorts each reply again and drops the rows that it takes for those of
another page. If the node compared by today's rule, a match would depend on a value's size, and
pages would lose rows. So the node reads text as that client does, and leaves to it each value of
another kind than a range's bound.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final

import msgspec
from statehouse._shared.selection import conditions, ordering
from statehouse._shared.selection.conditions import ABSENT, COMPARISONS, Test
from statehouse._shared.selection.typed_text import Kind, Typed, duration_s, typed

from statehouse_server.rpc.services.selections.filters import UNREADABLE

_DECIMAL: Final = re.compile(r"-?\d+(\.\d+)?(E[+-]\d{1,6})?", re.ASCII)
_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)?", re.ASCII
)


def compile_test(name: str, operand: Any) -> Test:
    """Like `conditions.compile_test`."""
    if name == conditions.BY_VALUE:
        name, operands, plain = operand
        by_value = list(map(_typed, operands))
        passes = conditions.compile_by_value(name, by_value, plain)
        if name not in COMPARISONS:
            return Test(_typed, passes)
        return Test(_typed_text if by_value[0].kind is Kind.TEXT else _typed_number, passes)
    if name in COMPARISONS and not isinstance(operand, str):
        return Test(_plain_number, conditions.compile_by_value(name, [_typed(operand)], []))
    test = conditions.compile_test(name, operand)
    if name in COMPARISONS:
        return Test(_plain_text, test.passes)
    if name in ("$ne", "$nin"):
        return Test(_null_as_absent, test.passes)
    if name == conditions.CONTAINS and not isinstance(operand, list | dict):
        return Test(test.subject_of, lambda value: type(value) is not list and test.passes(value))
    return test


def order_key(order: ordering.Order, values: Sequence[Any]) -> tuple[Any, ...]:
    """Like `ordering.order_key`, for one field."""
    value = values[0]
    subject = Typed(Kind.NUMBER, value, value) if isinstance(value, float) else _typed(value)
    return ordering.key_of(subject, order[0].descending)


def _typed(value: Any) -> Typed:
    """A boolean is a number, and a time is its text in UTC."""
    if not isinstance(value, str):
        return typed(int(value) if isinstance(value, bool) else _null_as_absent(value))
    if (number := Decimal(value) if _DECIMAL.fullmatch(value) else duration_s(value)) is not None:
        return Typed(Kind.NUMBER, number, value)
    if _TIME.fullmatch(value):
        with suppress(msgspec.ValidationError, OverflowError):
            time = msgspec.convert(value, datetime)
            time = time.replace(tzinfo=None) - (time.utcoffset() or timedelta())
            return Typed(Kind.TEXT, time.isoformat(timespec="microseconds"), value)
    return Typed(Kind.TEXT, value, value)


def _null_as_absent(value: Any) -> Any:
    return ABSENT if value is None else value


def _typed_text(value: Any) -> Any:
    return _if_of_kind(Kind.TEXT, _typed(value))


def _typed_number(value: Any) -> Any:
    return _if_of_kind(Kind.NUMBER, _typed(value))


def _if_of_kind(kind: Kind, value: Typed) -> Any:
    return value if value.kind is kind or value.stored is ABSENT else UNREADABLE


def _plain_number(value: Any) -> Any:
    is_other_text = isinstance(value, str) and not _DECIMAL.fullmatch(value)
    return UNREADABLE if is_other_text else _typed_number(value)


def _plain_text(value: Any) -> Any:
    return value if isinstance(value, str) or _null_as_absent(value) is ABSENT else UNREADABLE
