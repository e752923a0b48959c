"""Recognizes the text that a `Decimal`, a `datetime` or a `timedelta` is stored as.

Stored data names no class, and such text does not sort as its value does: "900" follows "5000",
and "12:00:00Z" follows "12:00:00.5Z".
"""

import re
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final

import msgspec

_DECIMAL: Final = re.compile(r"-?\d+(\.\d+)?(E[+-]\d{1,6})?", re.ASCII)
_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)?", re.ASCII
)
"""`str(datetime)` has a space, which as text precedes the T of every time of that day."""
_DURATION: Final = re.compile(
    r"(-?)P(?=T?\d)(?:(\d{1,9})Y)?(?:(\d{1,9})D)?"
    r"(?:T(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9})(\.\d{1,9})?S)?)?",
    re.ASCII,
)
_UNITS_S: Final = (365 * 86400, 86400, 3600, 60, 1)
"""Pydantic writes 365 days as a year."""


def is_time(value: Any) -> bool:
    return isinstance(value, str) and _TIME.fullmatch(value) is not None


def comparable(value: Any) -> Any:
    """Return a Decimal for a number's text or a duration's seconds, and UTC text for a time.

    Other values are returned as they are.
    """
    if not isinstance(value, str):
        return value
    if _DECIMAL.fullmatch(value):
        return Decimal(value)
    if _TIME.fullmatch(value):
        return _in_utc(value)
    if duration := _DURATION.fullmatch(value):
        sign, *parts, fraction = duration.groups("")
        seconds = sum(int(part or 0) * unit for part, unit in zip(parts, _UNITS_S, strict=True))
        return Decimal(f"{sign}{seconds}{fraction}")
    return value


def _in_utc(text: str) -> str:
    """The result is text of a fixed width, so that it also compares with a date."""
    try:
        time = msgspec.convert(text, datetime)
        time = time.replace(tzinfo=None) - (time.utcoffset() or timedelta())
    except (msgspec.ValidationError, OverflowError):
        return text
    return time.isoformat(timespec="microseconds")
