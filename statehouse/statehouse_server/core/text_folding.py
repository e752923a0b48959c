"""Folds texts to the one form in which a search compares them."""

import string
import unicodedata
from typing import Final

_LOWERCASE: Final = bytes(range(256)).lower()
# Backslashes are ignored so that escaped quotes and slashes need no decoding.
_IGNORED: Final = bytes(range(0x21)) + b"\\"
_IGNORED_WITH_PUNCTUATION: Final = _IGNORED + string.punctuation.encode()

_ACCENTS: Final = (range(0x0300, 0x0370), range(0x0591, 0x05C8), range(0x064B, 0x0660))
"""The marks that writers often leave out: the accents of Latin, Greek and Cyrillic, and the vowel
points of Hebrew and Arabic. Other marks make another letter, as in Japanese ゴトウ and コトウ."""
_PLAIN_LETTERS: Final = {
    "\u0131": "i",
    "ø": "o",
    "ł": "l",
    "đ": "d",
    "ð": "d",
    "ħ": "h",
    "æ": "ae",
    "œ": "oe",
}
"""Letters that Unicode does not split into a plain letter and an accent."""

SLICE_CHARS: Final = 128
"""How much is normalized at a time. Python sorts consecutive marks in quadratic time, and holds the
GIL meanwhile: 64 KB of them would stop the whole node, its heartbeats included, for seconds."""
_MARKS_MAX: Final = 30
"""No real text has more consecutive marks (Unicode Standard Annex #15, Stream-Safe Text Format)."""
_CACHED_CHARACTERS_MAX: Final = 32_768


class _Replacements(dict[int, str]):
    """A table for `str.translate`, which works out each character when it first occurs."""

    def __init__(self, *, ignore_punctuation: bool) -> None:
        self._ignore_punctuation = ignore_punctuation

    def __missing__(self, code: int) -> str:
        character = chr(code)
        is_accent = unicodedata.combining(character) and any(code in span for span in _ACCENTS)
        is_ignored_punctuation = self._ignore_punctuation and _is_punctuation(character)
        if is_accent or is_ignored_punctuation or character.isspace():
            replacement = ""
        else:
            replacement = _PLAIN_LETTERS.get(character, character)
        if len(self) >= _CACHED_CHARACTERS_MAX:
            self.clear()
        self[code] = replacement
        return replacement


_KEEPING_PUNCTUATION: Final = _Replacements(ignore_punctuation=False)
_IGNORING_PUNCTUATION: Final = _Replacements(ignore_punctuation=True)


def fold(text: str, *, ignore_punctuation: bool) -> bytes:
    """Returns a text without case, accents, whitespace and ligatures: `Zoë Li` is `zoeli`."""
    if not text.isascii():
        replacements = _IGNORING_PUNCTUATION if ignore_punctuation else _KEEPING_PUNCTUATION
        text = _fold_unicode(text, replacements)
    ignored = _IGNORED_WITH_PUNCTUATION if ignore_punctuation else _IGNORED
    return text.encode(errors="ignore").translate(_LOWERCASE, ignored)


def _fold_unicode(text: str, replacements: _Replacements) -> str:
    slices = []
    start = 0
    while start < len(text):
        end = start + SLICE_CHARS
        # A letter stays with its marks, which are put in a standard order together.
        end_max = min(end + _MARKS_MAX, len(text))
        while end < end_max and unicodedata.combining(text[end]):
            end += 1
        part = text[start:end]
        if not part.isascii():
            part = unicodedata.normalize("NFKD", part).casefold().translate(replacements)
        slices.append(part)
        start = end
    return "".join(slices)


def _is_punctuation(character: str) -> bool:
    """Includes the minus sign and invisible marks, which occur in phone numbers."""
    return unicodedata.category(character).startswith(("P", "Cf")) or character == "\u2212"
