"""Reads a JSON number with a fraction or an exponent, unless a double would round it."""

import math
from decimal import Decimal, DecimalException
from typing import Final

import msgspec

_SPELLING_CHARS_MAX: Final = 1100
"""No double has more digits, even when it is written out in full."""
_shortest_spelling: Final = msgspec.json.Encoder().encode
"""Several times as fast as `repr`, which matters for a value that holds many numbers."""


class InexactNumberError(ValueError):
    """A number has digits, or a size, that no double has."""


def exact_float(text: str) -> float:
    """Return the double that a JSON number spells, or raise InexactNumberError.

    Programs print a double in many ways: 0.1 is also 0.100 and 0.10000000000000001. Each of them
    is its shortest spelling, or agrees with its exact value up to the last digit that it gives.
    That digit may be rounded either way, as Java 17 does.
    """
    number = float(text)
    if _shortest_spelling(number) == text.encode() or _is_spelling_of(number, text):
        return number
    raise InexactNumberError(
        f"the number {text:.40} would be stored as {number}; send it as a string"
    )


def _is_spelling_of(number: float, text: str) -> bool:
    if not math.isfinite(number) or len(text) > _SPELLING_CHARS_MAX:
        return False
    try:
        given = Decimal(text)
        last_place = Decimal(1).scaleb(int(given.as_tuple().exponent))
        return given == Decimal(repr(number)) or abs(given - Decimal(number)) < last_place
    except DecimalException:  # An exponent of millions.
        return False
