"""Extracts the text of a record, and lists the words that say nothing about a text."""

import re
from typing import Any, Final

from statehouse.models.state import StateResult

STOP_WORDS: Final = frozenset(
    re.findall(
        r"\w+",
        """a about am an and any are as at be been being but by can could d did do does for from
        had has have he her hers him his how i if in into is it its ll m me my of on or our re s
        she should so some t than that the their them then there these they this those to us ve
        was we were what when where which who whom whose why will with would you your""",
    )
)


def text_of(value: Any) -> str:
    """Return the field names, strings and numbers of a JSON value, one field or item per line."""
    lines: list[str] = []
    pending = [("", value)]
    while pending:
        label, part = pending.pop()
        if isinstance(part, dict | list):
            lines += [label] if label else []
            if isinstance(part, dict):
                pending += [(f"{name}: ", child) for name, child in reversed(part.items())]
            else:
                pending += [("", child) for child in reversed(part)]
        elif part is not None and not isinstance(part, bytes):
            lines.append(f"{label}{part}")
    return "\n".join(lines)


def key_and_value(record: StateResult) -> str | None:
    """Return the text by which a record is found by default, or None for Statehouse's own keys."""
    if record.key.startswith(".statehouse/"):
        return None
    return f"{record.key}\n{text_of(record.value)}"
