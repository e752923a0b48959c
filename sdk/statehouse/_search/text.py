"""Extracts the text of a record and the terms of a query."""

import re
import unicodedata
from typing import Any, Final, NamedTuple

from statehouse._text_matching import UNSPACED_RUN, normalize
from statehouse.models.state import StateResult

TERMS_MAX: Final = 128
"""Later terms of a longer query are ignored, which bounds its cost."""

STOP_WORDS: Final = frozenset(
    re.findall(
        r"\w+",
        """a about am an and any are as at be been being but by can could d did do does for from
        had has have he her hers him his how i if in into is it its ll m me my of on or our re s
        she should so some t than that the their them then there these they this those to us ve
        was we were what when where which who whom whose why will with would you your""",
    )
)
_SUBSTRING_LENGTH_MIN: Final = 3


class Terms(NamedTuple):
    """What a query looks for."""

    words: list[str]
    """Matched as whole words, after stemming. They contain no FTS5 syntax."""
    substrings: list[str]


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


def key_and_value(record: StateResult) -> str | None:
    """Return the text by which a record is found by default, or None for Statehouse's own keys."""
    if record.key.startswith(".statehouse/"):
        return None
    return f"{record.key}\n{text_of(record.value)}"


def terms_of(query: str) -> Terms:
    """Split any text into terms. Only a blank query has none."""
    query = normalize(query)
    without_punctuation = "".join(
        char if unicodedata.category(char)[0] in "LMN" else " " for char in query
    )
    parts = UNSPACED_RUN.split(without_punctuation)
    words = " ".join(parts[::2]).split()
    # Overlapping pairs of characters stand in for words, as in Lucene's CJKBigramFilter.
    bigrams = [
        run[index : index + 2] for run in parts[1::2] for index in range(max(len(run) - 1, 1))
    ]
    words = [word for word in words if word not in STOP_WORDS] or ([] if bigrams else words)
    long_words = [word for word in words if len(word) >= _SUBSTRING_LENGTH_MIN]
    return Terms(_limit_terms(words), _limit_terms(long_words + bigrams or words or query.split()))


def _limit_terms(terms: list[str]) -> list[str]:
    return list(dict.fromkeys(terms))[:TERMS_MAX]
