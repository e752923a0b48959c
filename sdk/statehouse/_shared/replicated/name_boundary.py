"""Tells whether a key prefix ends in the middle of a name, as `user-1` does in `user-10/phone`."""

import unicodedata
from typing import Final

SEPARATORS: Final = ("/", ":")
"""The characters that end a name, in ascending order."""


def may_cut(prefix: str) -> bool:
    """Return whether a prefix ends in a letter or a digit, including a letter's accent."""
    return bool(prefix) and unicodedata.category(prefix[-1])[0] in "LNM"


def pattern(prefix: str, *, whole_names: bool) -> str:
    """Return a prefix as rules show it: with a final `*`, unless it stands for a whole name."""
    return prefix if whole_names and may_cut(prefix) else f"{prefix}*"


def cuts(prefix: str, key: str) -> bool:
    """Return whether a key that has this prefix continues the prefix's last name."""
    return may_cut(prefix) and key[len(prefix) : len(prefix) + 1] not in ("", *SEPARATORS)
