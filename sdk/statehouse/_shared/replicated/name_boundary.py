"""Tells whether a key prefix ends in the middle of a name, as `user-1` does in `user-10/phone`."""

import re
import unicodedata
from typing import Final

SEPARATORS: Final = ("/", ":")
"""The characters that end a name, in ascending order."""

_RECENT_LETTER: Final = re.compile(
    "[\u0897\u0cf3\u0ece\u1c89\u1c8a\ua7cb-\ua7cd\ua7da-\ua7dc\U000105c0-\U000105f3"
    "\U00010d40-\U00010d6d\U00010d6f-\U00010d85\U00010ec2-\U00010eff\U0001123f-\U00011241"
    "\U00011380-\U000113d3\U000113e1\U000113e2\U000116d0-\U000116e3\U00011bc0-\U00011be0"
    "\U00011bf0-\U00011bf9\U00011f00-\U00011f42\U00011f50-\U00011f5a\U0001342f"
    "\U00013440-\U000143fa\U00016100-\U00016139\U00016d40-\U00016d6c\U00016d70-\U00016d79"
    "\U00018cff\U0001b132\U0001b155\U0001ccf0-\U0001ccf9\U0001d2c0-\U0001d2d3"
    "\U0001df25-\U0001df2a\U0001e030-\U0001e08f\U0001e4d0-\U0001e5fa\U0002b739"
    "\U0002ebf0-\U0002ee5d\U00031350-\U000323af]"
)
"""The letters, digits and accents that Python 3.14 knows (Unicode 16) and 3.11 does not (14)."""
_EMOJI: Final = re.compile("[\U0001f300-\U0001faff]")
"""These blocks are for pictures, so what is added to them is no letter."""


def may_cut(prefix: str) -> bool:
    """Return whether a prefix ends in a letter or a digit, including a letter's accent."""
    return bool(prefix) and unicodedata.category(prefix[-1])[0] in "LNM"


def depends_on_python(prefix: str) -> bool:
    """Return whether another version of Python may answer `may_cut` differently."""
    last = prefix[-1:]
    if not last or _EMOJI.match(last):
        return False
    is_unassigned = unicodedata.category(last) == "Cn"
    return is_unassigned or bool(_RECENT_LETTER.match(last))


def pattern(prefix: str, *, whole_names: bool) -> str:
    """Return a prefix as rules show it: with a final `*`, unless it stands for a whole name."""
    return prefix if whole_names and may_cut(prefix) else f"{prefix}*"


def cuts(prefix: str, key: str) -> bool:
    """Return whether a key that has this prefix continues the prefix's last name."""
    return may_cut(prefix) and key[len(prefix) : len(prefix) + 1] not in ("", *SEPARATORS)
