"""Folds texts to the one form in which a scan of stored bytes compares them."""

import string
import unicodedata
from functools import lru_cache
from typing import Final

from statehouse._shared.selection.text_folding import ACCENTS, PLAIN_LETTERS

_LOWERCASE: Final = bytes(range(256)).lower()
# Backslashes are ignored so that escaped quotes and slashes need no decoding.
_IGNORED: Final = bytes(range(0x21)) + b"\\"
_IGNORED_WITH_PUNCTUATION: Final = _IGNORED + string.punctuation.encode()

_SLICE_CHARS: Final = 256
"""How much is normalized at a time. Python sorts consecutive marks in quadratic time, and holds the
GIL meanwhile: 64 KB of them would stop the whole node, its heartbeats included, for seconds."""
_MARKS_MAX: Final = 30
"""No real text has more consecutive marks (Unicode Standard Annex #15, Stream-Safe Text Format)."""
_ASCII: Final = bytes(range(0x80))
_FOLDED_SINGLY_MAX: Final = 128
_REPLACED_SINGLY_MAX: Final = 16
"""`str.replace` is much faster than `str.translate`, but makes one pass for each character."""


def fold(text: str, *, ignore_punctuation: bool) -> bytes:
    """Returns a text without case, accents, whitespace and ligatures: `Zoë Li` is `zoeli`."""
    data = text.encode(errors="ignore")
    if not text.isascii():
        others = set(data.translate(None, _ASCII).decode())
        replacements = _few_replacements(others, ignore_punctuation)
        if replacements is None:
            data = _fold_unicode(text, ignore_punctuation).encode(errors="ignore")
        else:
            for character, replacement in replacements:
                data = data.replace(character.encode(), replacement.encode())
    return data.translate(_LOWERCASE, _IGNORED_WITH_PUNCTUATION if ignore_punctuation else _IGNORED)


def _few_replacements(
    characters: set[str], ignore_punctuation: bool
) -> list[tuple[str, str]] | None:
    """Returns how to fold a text with these characters; None if it must be normalized as a whole.

    Most texts have only a few that change, and replacing those is several times as fast.
    """
    if len(characters) > _FOLDED_SINGLY_MAX:
        return None
    replacements = []
    for character in characters:
        folded = _fold_character(character, ignore_punctuation)
        if folded is None:
            return None
        if folded != character:
            replacements.append((character, folded))
    return replacements if len(replacements) <= _REPLACED_SINGLY_MAX else None


@lru_cache(maxsize=8192)
def _fold_character(character: str, ignore_punctuation: bool) -> str | None:
    """Returns None if a mark remains, because its place depends on the marks beside it."""
    folded = _fold_unicode(character, ignore_punctuation)
    return None if any(map(unicodedata.combining, folded)) else folded


def _fold_unicode(text: str, ignore_punctuation: bool) -> str:
    """Folds all but the spaces and punctuation of ASCII."""
    text = _decomposed(text).casefold()
    replacements = {}
    for character in set(text.encode(errors="ignore").translate(None, _ASCII).decode()):
        if character in PLAIN_LETTERS:
            replacements[character] = PLAIN_LETTERS[character]
        elif _is_ignored(character, ignore_punctuation):
            replacements[character] = ""
    if len(replacements) > _REPLACED_SINGLY_MAX:
        return text.translate(str.maketrans(replacements))
    for character, replacement in replacements.items():
        text = text.replace(character, replacement)
    return text


def _decomposed(text: str) -> str:
    """Returns the NFKD form, in which accents and the letters of ligatures stand apart."""
    slices = []
    start = 0
    while start < len(text):
        end = start + _SLICE_CHARS
        # A letter stays with its marks, which are put in a standard order together.
        end_max = min(end + _MARKS_MAX, len(text))
        while end < end_max and unicodedata.combining(text[end]):
            end += 1
        slices.append(unicodedata.normalize("NFKD", text[start:end]))
        start = end
    return "".join(slices)


@lru_cache(maxsize=8192)
def _is_ignored(character: str, ignore_punctuation: bool) -> bool:
    if unicodedata.combining(character):
        return any(ord(character) in accents for accents in ACCENTS)
    return character.isspace() or (ignore_punctuation and _is_punctuation(character))


def _is_punctuation(character: str) -> bool:
    """Includes the minus sign and invisible marks, which occur in phone numbers."""
    return unicodedata.category(character).startswith(("P", "Cf")) or character == "\u2212"
