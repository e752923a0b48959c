"""Splits a request for approval into its fields, so that a long one cannot hide another."""

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from statehouse.conversations import Interrupt

_NAME_LENGTH_MAX: Final = 200


class Field(NamedTuple):
    """One value, with a path such as `payment.items[0].price`. A plain value has no name."""

    name: str
    text: str


def request_fields(question: Interrupt) -> list[tuple[str, list[Field]]]:
    """Return each tool that a request would call with its arguments, and then "" with the rest."""
    calls = question.tool_calls
    shown = [part for call in calls for part in (call.id, call.name, call.arguments)]
    sections = [(call.name, list(_fields(call.arguments))) for call in calls]
    return [*sections, ("", list(_fields(question.value, shown)))]


def _fields(whole: Any, shown: Sequence[Any] = ()) -> Iterator[Field]:
    """Yield the fields of a value in order, except for the parts that are `shown` elsewhere."""
    shown_ids = {id(part) for part in shown if isinstance(part, str | dict | list) and part}
    stack = [("", whole)]
    while stack:
        name, value = stack.pop()
        if id(value) in shown_ids:
            continue
        if len(name) > _NAME_LENGTH_MAX:
            name = f"…{name[-_NAME_LENGTH_MAX:]}"
        if isinstance(value, dict) and value:
            prefix = f"{name}." if name else ""
            stack += reversed([(f"{prefix}{key}", item) for key, item in value.items()])
        elif isinstance(value, list) and any(isinstance(item, dict | list) for item in value):
            stack += reversed([(f"{name}[{index}]", item) for index, item in enumerate(value)])
        elif isinstance(value, str) and value:
            yield Field(name, value)
        else:
            yield Field(name, json.dumps(value, ensure_ascii=False))
