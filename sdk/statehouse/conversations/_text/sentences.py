"""Splits a text into sentences, in time that is linear in its length.

The rules are simple, and join when in doubt. A sentence that is too long only makes a person read
more, whereas half a sentence can say the opposite of the whole.
"""

import re
from typing import Final

from statehouse._shared.selection.words import UNSPACED_RUN

_END: Final = re.compile(
    r"""
    \n
    | [\u3002\uff01\uff1f] [\u300d\u300f\uff09\u201d]{0,4}  # Chinese and Japanese need no space.
    | [.!?\u2026\u061f\u0964] ["'\u201d\u2019)\]*_]{0,4} (?=\s)
    """,
    re.VERBOSE,
)
_NEXT_CHARACTER: Final = re.compile(r"[^\S\n]{0,8}(\S)")
_TITLE_AT_END: Final = re.compile(r"\b(?:Mr|Mrs|Ms|Dr|Prof|St|Nr|approx|ca|vs|e\.g|i\.e)\Z")
_TITLE_CHARS_MAX: Final = 8
LINE_MARK: Final = re.compile(r"[^\S\n]{0,16}(?:[-*+>\u2022]|\#{1,6}|\d{1,3}[.)])[^\S\n]")
"""Matches what begins a list item, a heading or a quote. It is not a part of a sentence."""
_LETTER_OR_DIGIT: Final = re.compile(r"[^\W_]")
_QUESTION_MARKS: Final = ("?", "\uff1f", "\u061f")
_LABEL_WORDS_MAX: Final = 3


def is_label(text: str) -> bool:
    """Return whether a text is as short as a topic, an id or an address, which state nothing."""
    return len(text.split()) <= _LABEL_WORDS_MAX and not UNSPACED_RUN.search(text)


def is_question(sentence: str) -> bool:
    """Return whether a sentence ends with a question mark."""
    return sentence.endswith(_QUESTION_MARKS)


def split_sentences(text: str) -> list[tuple[int, int]]:
    """Return the start and end of each sentence, in order. A line break always ends one.

    The spaces between sentences, the marks of a list, and lines without a letter or a digit belong
    to no sentence.
    """
    spans: list[tuple[int, int]] = []
    start = _after_line_mark(text, 0)
    for end in _END.finditer(text):
        if end.start() < start or not _ends_sentence(text, end):
            continue
        _add_sentence(spans, text, start, end.end())
        start = end.end()
        if end[0] == "\n":
            start = _after_line_mark(text, start)
    _add_sentence(spans, text, start, len(text))
    return spans


def _after_line_mark(text: str, line_start: int) -> int:
    mark = LINE_MARK.match(text, line_start)
    return mark.end() if mark else line_start


def _ends_sentence(text: str, end: re.Match[str]) -> bool:
    """Return False for the period of an abbreviation, as in `Dr. Lee` or `30 min. later`."""
    if not end[0].startswith("."):
        return True
    following = _NEXT_CHARACTER.match(text, end.end())
    if following and following[1].islower():
        return False
    before = text[max(end.start() - _TITLE_CHARS_MAX, 0) : end.start()]
    return not _TITLE_AT_END.search(before)


def _add_sentence(spans: list[tuple[int, int]], text: str, start: int, end: int) -> None:
    sentence = text[start:end]
    if _LETTER_OR_DIGIT.search(sentence):
        leading_spaces = len(sentence) - len(sentence.lstrip())
        spans.append((start + leading_spaces, start + len(sentence.rstrip())))
