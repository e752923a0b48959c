"""Defines which characters a search of threads takes for the same, for the node and the client.

Case, accents, compatibility forms and typographic punctuation do not matter. Each character is
folded on its own, so a text may be folded in pieces, and a match can be located in the original.
"""

import re
import unicodedata
from functools import lru_cache
from typing import Final

ACCENTS: Final = (range(0x0300, 0x0370), range(0x0591, 0x05C8), range(0x064B, 0x0660))
"""The marks that writers often leave out: the accents of Latin, Greek and Cyrillic, and the vowel
points of Hebrew and Arabic. Other marks make another letter, as in Japanese ゴトウ and コトウ."""
PLAIN_LETTERS: Final = {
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
_PLAIN_PUNCTUATION: Final = {
    **dict.fromkeys("\u2018\u2019\u201a\u201b\u2032\u2039\u203a", "'"),
    **dict.fromkeys("\u201c\u201d\u201e\u201f\u00ab\u00bb", '"'),
    **dict.fromkeys("\u2010\u2012\u2013\u2014\u2015\u2212", "-"),
}
"""Phones and models write these apostrophes, quotes and dashes where people type plain ones."""
_PLAIN: Final = PLAIN_LETTERS | _PLAIN_PUNCTUATION
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")

_INLINE_MARKS: Final = b"[*_`~\\"
"""Markdown's emphasis, the start of a link, and JSON's backslashes may stand inside a word."""
_SEPARATORS: Final = bytes(range(0x20)) + b'{}]()<>:,"/|#+-'
"""What JSON, Markdown's lists, tables and links, and the decoders put between words."""
_SEPARATORS_TO_SPACES: Final = bytes.maketrans(_SEPARATORS, b" " * len(_SEPARATORS))


def fold(text: str) -> str:
    """Return a text without case, accents and typographic punctuation: `«Zoë»` is `"zoe"`."""
    if not text.isascii():
        text = _NOT_ASCII.sub(lambda run: "".join(map(fold_character, run[0])), text)
    return text.encode().lower().decode()


@lru_cache(maxsize=8192)
def fold_character(character: str) -> str:
    """Return the folded form of one character, which may be empty or several characters."""
    kept = []
    for part in unicodedata.normalize("NFKD", character).casefold():
        is_accent = unicodedata.combining(part) and any(ord(part) in marks for marks in ACCENTS)
        is_invisible = unicodedata.category(part) in ("Cf", "Cs")
        if not (is_accent or is_invisible):
            kept.append(" " if part.isspace() else _PLAIN.get(part, part))
    return unicodedata.normalize("NFC", "".join(kept))


def fold_words(text: str) -> bytes:
    """Return the form that the node stores and compares: folded words, with one space between.

    It ignores all that `fold` does, and also the layout, which differs between what is stored and
    what a reader sees. Both `{"Fee": "**$50**"}` and `fee: $50` are `fee $50`.
    """
    return b" ".join(fold_piece(text).split())


def fold_piece(text: str) -> bytes:
    """Like `fold_words`, but keep all spaces, so that the pieces of a long text can be joined."""
    if not text.isascii():
        text = _NOT_ASCII.sub(lambda run: "".join(map(_without_marks, run[0])), text)
    return text.encode().lower().translate(_SEPARATORS_TO_SPACES, _INLINE_MARKS)


@lru_cache(maxsize=8192)
def _without_marks(character: str) -> str:
    """Fold a character and drop its remaining marks, whose order depends on the Unicode form."""
    parts = unicodedata.normalize("NFD", fold_character(character))
    return "".join(part for part in parts if not unicodedata.combining(part))
