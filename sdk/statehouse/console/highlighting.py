"""Formats a value's text with a wording, or a change, marked. All text is escaped. No I/O."""

import re
from collections import Counter
from collections.abc import Sequence
from difflib import Match, SequenceMatcher
from itertools import groupby
from typing import Any, Final

from markupsafe import Markup, escape

from statehouse.console import budget
from statehouse.conversations import Placeholder
from statehouse.conversations._attribution.causes import text_of
from statehouse.conversations._text.wording import Wording
from statehouse.models import ABSENT
from statehouse.provenance._verdicts.matching import Matcher

_TOKEN: Final = re.compile(r"\w+|\W")
_PUNCTUATION_AROUND_WORDS: Final = ".,:;!?…*_`'\"“”()[]{}"
_COMPARISONS_PER_STEP: Final = 16
"""How many pairs of tokens are compared in the time of one step of a `budget`."""

_MISSED_SENTENCES_MAX: Final = 20
"""A sentence that looks different in the text costs a search of all of it."""

_Piece = tuple[str, str]
"""An HTML tag or "", and its text."""


def highlighted(value: Any, wording: Wording | Matcher, width: int) -> Markup:
    """Return about `width` characters around the first occurrence, with all of them marked."""
    if isinstance(value, Placeholder):
        return Markup("<em>{}</em>").format(value)
    text, position = _text(value), 0
    pieces: list[_Piece] = []
    spans = (
        _claim_spans(value, text, wording, width)
        if isinstance(wording, Matcher)
        else wording.spans(text)
    )
    for start, end in spans:
        pieces += [("", text[position:start]), ("mark", text[start:end])]
        position = end
    return _html([*pieces, ("", text[position:])], width)


def _claim_spans(value: Any, text: str, matcher: Matcher, width: int) -> list[tuple[int, int]]:
    """Return where a value's text states a trace's claim: the words, or else the whole sentence.

    The verdicts are about the sentences of the value's own strings, which its text joins.
    Those that begin more than `width` characters after the first are not in view.
    """
    wording = matcher.splitter.wording
    stating = matcher.stating(value)
    spans: list[tuple[int, int]] = []
    position = missed = 0
    for sentence in stating:
        is_out_of_view = bool(spans) and position > spans[0][0] + width
        if is_out_of_view or missed == _MISSED_SENTENCES_MAX:
            break
        shown = " ".join(sentence.text.split())
        start = text.find(shown, position)
        if start < 0:
            missed += 1
            continue
        position = start + len(shown)
        for first, last in wording.spans(shown) or [(0, len(shown))]:
            spans.append((start + first, start + last))
    # In a JSON document, escapes can make a sentence look different.
    return wording.spans(text) if stating and not spans else spans


def word_diff(before: Any, after: Any, width: int) -> Markup:
    """Return about `width` characters around the first change between two values, word by word."""
    old, new = _TOKEN.findall(_text(before)), _TOKEN.findall(_text(after))
    start = _common_length(old, new)
    end = _common_length(old[start:][::-1], new[start:][::-1])
    changes = _changes(old[start : len(old) - end], new[start : len(new) - end])
    return _html(
        [("", "".join(old[:start])), *changes, ("", "".join(old[len(old) - end :]))], width
    )


def _common_length(old: list[str], new: list[str]) -> int:
    differences = (at for at, (a, b) in enumerate(zip(old, new, strict=False)) if a != b)
    return next(differences, min(len(old), len(new)))


class _CountingMatcher(SequenceMatcher[str]):
    """Counts its work against the current budget. Repetitive texts can take cubic time."""

    def __init__(self, old: list[str], new: list[str]) -> None:
        budget.spend((len(old) + len(new)) / _COMPARISONS_PER_STEP)
        super().__init__(str.isspace, old, new, autojunk=False)
        # Each token is compared with all of its occurrences in the new text, except for spaces.
        occurrences = Counter(token for token in new if not token.isspace())
        self._comparisons = [1 + occurrences[token] for token in old]

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        budget.spend(1 + sum(self._comparisons[alo:ahi]) / _COMPARISONS_PER_STEP)
        return super().find_longest_match(alo, ahi, blo, bhi)


def _changes(old: list[str], new: list[str]) -> list[_Piece]:
    """Return the changes, or one replacement of the whole if finding them exceeds the budget."""
    old_text, new_text = "".join(old), "".join(new)
    try:
        with budget.for_text(len(old_text) + len(new_text)):
            opcodes = _CountingMatcher(old, new).get_opcodes()
    except budget.OverBudgetError:
        return [("del", old_text), ("ins", new_text)]
    pieces: list[_Piece] = []
    for kind, old_start, old_end, new_start, new_end in opcodes:
        removed, added = "".join(old[old_start:old_end]), "".join(new[new_start:new_end])
        pieces += [("", added)] if kind == "equal" else [("del", removed), ("ins", added)]
    return pieces


def _text(value: Any) -> str:
    return "" if value is ABSENT else text_of(value)


def _html(pieces: list[_Piece], width: int) -> Markup:
    """Join the pieces, cutting the start so that the first marked one is in view."""
    pieces = [piece for piece in pieces if piece[1]]
    excess = sum(len(text) for _, text in pieces) - width
    if excess > 0 and len(pieces) > 1 and not pieces[0][0]:
        lead = pieces[0][1]
        if (cut := min(excess, len(lead) - width // 2)) > 0:
            pieces[0] = ("", "…" + lead[lead.find(" ", cut, cut + 20) + 1 or cut :])
    html, room = Markup(), width + 1
    for tag, text in pieces:
        shown = escape(text if len(text) <= room else text[:room] + "…")
        html += Markup("<{0}>{1}</{0}>").format(tag, shown) if tag else shown
        if (room := room - len(text)) < 0:
            break
    return html


def words_to_trace(excerpt: Sequence[tuple[str, bool]], query: str) -> str:
    """Return the words with which a trace can start at a search's hit, or "" if there are none.

    A search also finds parts of words, in any order, whereas a trace needs a phrase of whole words.
    So unless the hit has the query as such a phrase, this is its longest run of matching words. For
    the query `refund 90 day`, that is `90 days` in "A refund takes 90 days."

    Args:
        excerpt: The pieces of the hit's text, each with whether it matches.
        query: What was searched for.
    """
    text = "".join(piece for piece, _ in excerpt)
    is_matched = [is_match for piece, is_match in excerpt for _ in piece]
    runs = []
    words = re.finditer(r"\S+", text)
    for is_match, run in groupby(words, lambda word: any(is_matched[word.start() : word.end()])):
        if is_match:
            runs.append(" ".join(word[0] for word in run).strip(_PUNCTUATION_AROUND_WORDS))
    for phrase in (query.replace('"', "").strip(), max(runs, key=len, default="")):
        if phrase.strip() and Wording(phrase).spans(text):
            return phrase
    return ""
