"""Defines the texts and the terms of a keyword search, for the node and the client."""

import math
import re
import unicodedata
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple

from statehouse._shared.selection.names import RESERVED

QUERY_BYTES_MAX: Final = 64 * 1024
"""The rest of a longer query is ignored."""
TERMS_MAX: Final = 128
"""Later terms of a longer query are ignored, which bounds its cost."""
_SUBSTRING_LENGTH_MIN: Final = 3

CREATE_TEXTS: Final = (
    "CREATE VIRTUAL TABLE texts USING"
    " fts5(text, content='', tokenize='porter unicode61 remove_diacritics 2')"
)
"""The table in which SQLite splits texts into words, and stems them."""

STOP_WORDS: Final = frozenset(
    re.findall(
        r"\w+",
        """a about am an and any are as at be been being but by can could d did do does for from
        had has have he her hers him his how i if in into is it its ll m me my of on or our re s
        she should so some t than that the their them then there these they this those to us ve
        was we were what when where which who whom whose why will with would you your""",
    )
)
_SHORTENED_LETTERS: Final = frozenset("dmst")
"""Stop words only after an apostrophe, as in "I'd". Elsewhere they name things: "vitamin d"."""
_SHORTENED: Final = re.compile(r"(?<=\w)['`\u2018\u2019][dmst]\b")
_OPERATORS: Final = frozenset({"AND", "OR"})
"""Those of other search engines, which are in capitals without being names."""
_NAMES_BEFORE_A_WORD: Final = frozenset({"it", "us"})
_NAMES_AFTER_A_WORD: Final = frozenset({"a", "i"})
"""Stop words that can be part of a name: "us office", "vitamin a"."""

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
UNSPACED: Final = "".join(_UNSPACED_SCRIPTS.values())

UNSPACED_RUN: Final = re.compile(f"([{UNSPACED}]+)")
"""Matches consecutive characters of scripts in which spaces do not delimit words."""

_NUL_OR_SURROGATE: Final = re.compile("[\0\ud800-\udfff]")
_MANY_MARKS: Final = re.compile(
    r"[^\x00-\u02ff](?<=[\W\uff9e\uff9f])(?:[^\w\x00-\u02ff]|[\uff9e\uff9f]){29}"
)
"""Matches 30 characters in a row that may all be accents, or become accents when normalized. The
first is written apart, because `re` searches ten times as fast if a pattern starts with a set."""


class Terms(NamedTuple):
    """What a query looks for."""

    words: list[str]
    """Matched as whole words, or pairs of them, after stemming. They contain no FTS5 syntax."""
    substrings: list[str]


def in_form(form: Literal["NFC", "NFD", "NFKC", "NFKD"], text: str) -> str:
    """Return a text in a Unicode normalization form, in linear time.

    Python sorts the accents of a letter in quadratic time, and a hostile text can have a million on
    one letter. So they are sorted 30 at a time, as in the Stream-Safe Text Format of UAX #15.
    """
    if text.isascii():
        return text
    pieces = []
    start = 0
    for marks in _MANY_MARKS.finditer(text):
        pieces.append(unicodedata.normalize(form, text[start : marks.end()]))
        start = marks.end()
    pieces.append(unicodedata.normalize(form, text[start:]))
    return "".join(pieces)


def normalize(text: str) -> str:
    """Fold case and compatibility forms, such as full-width letters and ligatures."""
    return in_form("NFKC", _NUL_OR_SURROGATE.sub(" ", text)).casefold()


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


def record_text(key: str, value: Any) -> str | None:
    """Return the text by which a record is found by default, or None for Statehouse's own keys."""
    return None if key.startswith(RESERVED) else f"{key}\n{text_of(value)}"


def substring_score(text_count: int, match_count: int) -> float:
    """Return what a substring adds to the score of each of the texts that contain it."""
    # Lucene's form of the inverse document frequency. Unlike that of FTS5, it stays
    # positive for a term in half of the texts, which is common among a few memories.
    return math.log1p((text_count - match_count + 0.5) / (match_count + 0.5))


def cut_query(query: str) -> str:
    """Return the part of a query that counts. It is valid UTF-8."""
    start = _NUL_OR_SURROGATE.sub(" ", query[:QUERY_BYTES_MAX])
    return start.encode()[:QUERY_BYTES_MAX].decode(errors="ignore")


def terms_of(query: str) -> Terms:
    """Split any text into terms. Only a blank query has none."""
    query = cut_query(query)
    stop_words = STOP_WORDS - _SHORTENED_LETTERS - _acronyms_in(query)
    query = normalize(query)
    without_punctuation = "".join(
        char if unicodedata.category(char)[0] in "LMN" else " "
        for char in _SHORTENED.sub("", query)
    )
    parts = UNSPACED_RUN.split(without_punctuation)
    all_words = " ".join(parts[::2]).split()
    # Overlapping pairs of characters stand in for words, as in Lucene's CJKBigramFilter.
    bigrams = [
        run[index : index + 2] for run in parts[1::2] for index in range(max(len(run) - 1, 1))
    ]
    words = [word for word in all_words if word not in stop_words] or ([] if bigrams else all_words)
    long_words = [word for word in words if len(word) >= _SUBSTRING_LENGTH_MIN]
    return Terms(
        _limit_terms(words + _possible_names(all_words, stop_words)),
        _limit_terms(long_words + bigrams or words or query.split()),
    )


def _acronyms_in(query: str) -> set[str]:
    """Return the words that stand out by their capitals, such as "IT", in lower case."""
    words = re.findall("[A-Za-z]+", in_form("NFKC", query))
    if len(words) > 1 and all(map(str.isupper, words)):
        return set()
    return {word.lower() for word in set(words) - _OPERATORS if len(word) > 1 and word.isupper()}


def _possible_names(words: list[str], stop_words: frozenset[str]) -> list[str]:
    """Return pairs such as "vitamin a". They add no hit, but favour one with the same wording."""
    before, after = _NAMES_BEFORE_A_WORD & stop_words, _NAMES_AFTER_A_WORD
    return [
        f"{first} {second}"
        for first, second in pairwise(words)
        if (first in before and second not in stop_words)
        or (second in after and first not in stop_words)
    ]


def _limit_terms(terms: list[str]) -> list[str]:
    return list(dict.fromkeys(terms))[:TERMS_MAX]
