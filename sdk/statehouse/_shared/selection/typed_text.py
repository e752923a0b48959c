"""Recognizes the numbers and times that text spells.

Stored data names no class, and such text does not sort as its value does: "900" follows "5000",
and "12:00:00Z" follows "12:00:00.5Z".

The patterns decide what counts, and not the parsers: those accept more with each release of Python,
and a node and its client may run different ones.
"""

import math
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import IntEnum
from typing import Any, Final

import msgspec

_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d{1,6})?", re.ASCII)
_TIME: Final = re.compile(
    r"""
    (?P<date> \d{4}-\d\d-\d\d )
    (?: [T\ ] (?P<clock> (?:[01]\d|2[0-3]) :[0-5]\d (?: :[0-5]\d (?:\.\d{1,9})? )? )
        (?: \ ? (?: Z | UTC | (?P<offset> [+-]\d\d (?: [0-5]\d | (?: :[0-5]\d ){0,2} ) ) ) )?
    )?
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_DURATION: Final = re.compile(
    r"(-?)P(?=T?\d)(?:(\d{1,9})Y)?(?:(\d{1,9})D)?"
    r"(?:T(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9})(\.\d{1,9})?S)?)?",
    re.ASCII,
)
_UNITS_S: Final = (365 * 86400, 86400, 3600, 60, 1)
"""Pydantic writes 365 days as a year."""
_SPACES: Final = " \t\r\n"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


class Kind(IntEnum):
    """Only values of one kind compare with each other. The kinds sort in this order."""

    BOOLEAN = 0
    NUMBER = 1
    TIME = 2
    TEXT = 3
    OTHER = 4


class Typed(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A JSON value, and what it stands for.

    Attributes:
        kind: A duration is a number, and a date is a time.
        key: What it compares by: an exact number, a duration's seconds, a time's microseconds since
            1970, or the text. None for `Kind.OTHER`.
        stored: The value itself.
    """

    kind: Kind
    key: Any
    stored: Any


def typed(value: Any) -> Typed:
    """Return what a JSON value is or spells."""
    if isinstance(value, str):
        return _typed_text(value)
    if isinstance(value, bool):
        return Typed(Kind.BOOLEAN, value, value)
    if isinstance(value, int):
        return Typed(Kind.NUMBER, value, value)
    if isinstance(value, float) and not math.isnan(value):
        # It counts as its digits, so that 0.1 equals "0.10".
        return Typed(Kind.NUMBER, Decimal(repr(value)), value)
    return Typed(Kind.OTHER, None, value)


def has_time_of_day(value: Any) -> bool:
    """Return whether a value spells a time, and not only a date."""
    match = _TIME.fullmatch(value) if isinstance(value, str) else None
    return bool(match and match["clock"])


def duration_s(text: str) -> Decimal | None:
    """Return the seconds of an ISO 8601 duration, or None for other text."""
    if not (match := _DURATION.fullmatch(text)):
        return None
    sign, *parts, fraction = match.groups("")
    seconds = sum(int(part or 0) * unit for part, unit in zip(parts, _UNITS_S, strict=True))
    return Decimal(f"{sign}{seconds}{fraction}")


def _typed_text(stored: str) -> Typed:
    text = stored.strip(_SPACES)
    if _NUMBER.fullmatch(text):
        return Typed(Kind.NUMBER, Decimal(text), stored)
    if (time_us := _time_us(text)) is not None:
        return Typed(Kind.TIME, time_us, stored)
    if (seconds := duration_s(text)) is not None:
        return Typed(Kind.NUMBER, seconds, stored)
    return Typed(Kind.TEXT, stored, stored)


def _time_us(text: str) -> int | None:
    """A date is its midnight, and a time without an offset is in UTC."""
    if not (match := _TIME.fullmatch(text)):
        return None
    date, clock, offset = match.groups()
    try:
        time = datetime.fromisoformat(f"{date}T{clock or '00:00'}{offset or 'Z'}")
    except ValueError:  # Such as 30 February.
        return None
    return (time - _EPOCH) // _MICROSECOND
