"""The client's rules for deciding whether a text occurs in another."""

import re
import unicodedata
from typing import Final

_UNSPACED_SCRIPTS: Final = {
    "Thai and Lao": "\u0e00-\u0eff",
    "Myanmar": "\u1000-\u109f",
    "Khmer": "\u1780-\u17ff",
    "Japanese kana, and the repetition mark": "\u3005\u3040-\u30ff",
    "Chinese characters": "\u3400-\u9fff\U00020000-\U0003ffff",
    # Korean has spaces, but attaches particles to a noun: "서울에" is "in Seoul".
    "Korean": "\uac00-\ud7af",
}
"""The scripts in which spaces do not delimit words, as ranges of a regular expression."""
_UNSPACED: Final = "".join(_UNSPACED_SCRIPTS.values())

UNSPACED_RUN: Final = re.compile(f"([{_UNSPACED}]+)")
"""Matches consecutive characters of scripts in which spaces do not delimit words."""
WORD: Final = re.compile(rf"[{_UNSPACED}]|[^\W{_UNSPACED}]+")
"""Matches one word. In a script without spaces, each character counts as a word."""

_NUL_OR_SURROGATE: Final = re.compile("[\0\ud800-\udfff]")


def normalize(text: str) -> str:
    """Fold case and compatibility forms, such as full-width letters and ligatures."""
    return unicodedata.normalize("NFKC", _NUL_OR_SURROGATE.sub(" ", text)).casefold()


def words_in(text: str) -> frozenset[str]:
    """Return the distinct words of a text, case-folded."""
    return frozenset(word.casefold() for word in WORD.findall(text))


def letters_and_digits(text: str) -> str:
    """Return a text without case, spaces and punctuation: `Ada-Lee 7` becomes `adalee7`."""
    return "".join(filter(str.isalnum, normalize(text)))
