r"""The client's rules for deciding whether a text occurs in another.

Features need different rules, which this module keeps together, in this order:

1. Ranking, and the highlighting of shared words, compare words one by one.
2. A thread search finds its terms anywhere in a text as a reader sees it, also inside a word.
3. A trace and a repair find a phrase only as whole words, because they go on to change it.

For 2 and 3 the client does not read everything. It asks the node where the text may be,
and applies its own rule only there. So **the node must find whatever the client would match**,
or a result is silently incomplete. The last part of this module says what to ask the node, and
tests/unit/sdk/values/test_text_matching.py checks that promise against the node's matcher.
"""

import json
import re
import string
import unicodedata
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from statehouse._shared.selection.json_escapes import decode_json_escapes
from statehouse._shared.selection.text_folding import PLAIN_LETTERS, fold, fold_character
from statehouse._shared.selection.words import UNSPACED, UNSPACED_RUN, in_form
from statehouse._shared.selection.words import normalize as normalize

# -- Words

WORD: Final = re.compile(rf"[{UNSPACED}]|[^\W{UNSPACED}]+")
"""Matches one word. In a script without spaces, each character counts as a word."""

_PLAIN_LETTERS: Final = str.maketrans(PLAIN_LETTERS)


def words_in(text: str) -> frozenset[str]:
    """Return the distinct words of a text, case-folded."""
    return frozenset(word.casefold() for word in WORD.findall(text))


def letters_and_digits(text: str) -> str:
    """Return a text without case, accents, spaces and punctuation: `Zoë-Lee 7` is `zoelee7`."""
    folded = in_form("NFKD", text).casefold().translate(_PLAIN_LETTERS)
    return "".join(filter(str.isalnum, folded))


# -- Text as a reader sees it

# Only the console has a parser for Markdown, so these patterns cover just what models often write.
_INLINE_MARKS: Final = re.compile(r"\*\*|~~|`")
"""The marks of bold text, strikethrough and code."""
_TABLE_RULE: Final = re.compile(r"\|(?: ?:?-{2,}:? ?\|)+")
"""The line below a table's header, such as `|:--|--:|`."""
_TABLE_ROW: Final = re.compile(r"^[ \t]*\|.*\|[ \t\r]*$", re.MULTILINE)
_LINE_MARKS: Final = re.compile(r"^[ \t]*(?:(?:#{1,6}|[-*+>]) +)+", re.MULTILINE)
"""The start of a heading, a list item or a quote."""
_ITALICS: Final = re.compile(r"([*_])(?<!\w.)(?!\s)([^*_\n]+)(?<!\s)\1(?!\w)")
"""Matches `*red*` and `_red_`, but neither `2 * 3 * 4` nor `an_order_id`."""
_LINK: Final = re.compile(r"\[([^\[\]\n]+)\]\((https?://[^()\s]+)\)")


def as_read(text: str) -> str:
    r"""Return a text as a reader sees it: one line, without Markdown's marks and JSON's escapes.

    People search for what they saw. They saw `Order **5521**\ngoes out` as `Order 5521 goes out`,
    and the tool result `["caf\u00e9"]` means `["café"]`.
    """
    if "\\" in text:
        text = "\n".join(map(_without_json_escapes, text.split("\n")))
    text = in_form("NFC", text)
    text = _INLINE_MARKS.sub("", text)
    text = _TABLE_RULE.sub(" ", text)
    text = _LINE_MARKS.sub("", text)
    text = _TABLE_ROW.sub(lambda row: row[0].replace("|", " "), text)
    text = _ITALICS.sub(r"\2", text)
    text = _LINK.sub(r"\1 (\2)", text)
    return " ".join(text.split())


def _without_json_escapes(line: str) -> str:
    r"""Decode a line's escapes only if it is JSON, because in `C:\new` there is no line break."""
    return decode_json_escapes(line) if "\\" in line and is_json_document(line) else line


def is_json_document(text: str) -> bool:
    """Return whether a text is a JSON object or array."""
    if not text.lstrip().startswith(("{", "[")):
        return False
    try:
        json.loads(text)
    except (RecursionError, ValueError):
        return False
    return True


def term_spans(terms: Iterable[str], text: str) -> Iterator[tuple[int, int]]:
    """Yield where a text has any of some folded terms, also inside a word."""
    # An alternation takes its first choice that fits, which should be the longest.
    pattern = re.compile("|".join(map(re.escape, _longest_first(terms))))
    # Folding changes lengths, as from `ß` to `ss`. This is where each character ends afterwards.
    ends: Sequence[int] = range(1, len(text) + 1)
    if not text.isascii():
        ends = array("L", accumulate(map(len, map(fold_character, text))))
    previous_end = 0
    for match in pattern.finditer(fold(text)):
        start = max(bisect_right(ends, match.start()), previous_end)
        # Accents that follow the last letter belong to it.
        previous_end = bisect_right(ends, ends[bisect_left(ends, match.end())])
        if start < previous_end:
            yield start, previous_end


def _longest_first(texts: Iterable[str]) -> list[str]:
    return sorted(texts, key=lambda text: (-len(text), text))


# -- Phrases as whole words

_BACKSLASHES: Final = r"\\{1,4}"
"""A tool's result is often JSON in a string, and each level of nesting doubles the backslashes."""
_ESCAPE: Final = re.compile(rf"{_BACKSLASHES}(?:[nrt]|u(?P<code>[0-9a-fA-F]{{4}}))")
_ESCAPE_AT_END: Final = re.compile(rf"{_ESCAPE.pattern}\Z")
_EMPHASIS: Final = "[*_`~]{0,3}"
_ESCAPED_SPACE: Final = rf"{_BACKSLASHES}(?-i:[nrt]|u00[aA]0|u2009|u202[fF])"
WORD_GAP: Final = re.compile(rf"({_EMPHASIS})(?:\s|{_ESCAPED_SPACE})+({_EMPHASIS})")
"""Matches what may stand between two words of a phrase. Its groups are the Markdown emphasis that
closes before the space, as in `**30** days`, and that opens after it, as in `30 **days**`."""
_SPACE: Final = rf"(?:\s|{_ESCAPED_SPACE})"
_CHARACTER_AFTER_BACKSLASHES: Final = re.compile(r"(?=.)(\\*+)(.?)")
_LOOKALIKES: Final = ("'\u2018\u2019", '"\u201c\u201d', "-\u2010\u2011\u2013\u2212")
"""Models write typographic apostrophes, quotes and hyphens where people type plain ones."""
_ESCAPED_BY_BACKSLASH: Final = ('"', "/")
_JOINS_DIGITS: Final = r"[-\u2010\u2011\u2013\u2212.,:/\u5e74\u6708]"
_GROUPS_DIGITS: Final = r"[ '\u00a0\u2009\u202f]"
_INSIDE_NUMBER: Final = re.compile(
    rf"""
    (?<=\d) (?={_JOINS_DIGITS}\d) | (?<=\d{_JOINS_DIGITS}) (?=\d)
    | (?<=\d) (?=\ [-\u2013]\ \d) | (?<=\d\ [-\u2013]\ ) (?=\d)
    | (?<=[A-Z][-\u2010\u2011]) (?=\d)
    | (?<=\d) (?<!\d{{4}}) (?={_GROUPS_DIGITS}\d{{3}}(?!\d))
    | (?<=\d{_GROUPS_DIGITS}) (?<!\d{{4}}.) (?=\d{{3}}(?!\d))
    """,
    re.VERBOSE,
)
"""Matches beside a separator inside one value. The first line is for `2,100`, `60-90`, `3/30` and
`11月30日`, the second for `60 - 90`, the third for a code such as `ORD-1000`, and the others for
`1 100`."""
_MONTH_NAMES: Final = {
    # These are capitalized, which tells `30 May` from `30 may be enough`.
    "English": "January February March April May June July August September October November"
    " December Jan Feb Mar Apr Jun Jul Aug Sep Sept Oct Nov Dec",
    "German": "Januar Februar März Mai Juni Juli Oktober Dezember",
    "French": "janvier février mars avril mai juin juillet août septembre octobre novembre"
    " décembre",
    "Spanish": "enero febrero marzo abril mayo junio julio agosto septiembre octubre noviembre"
    " diciembre",
}
_MONTH_CHOICES: Final = "|".join(" ".join(_MONTH_NAMES.values()).split())
_MONTH: Final = f"(?=[A-Za-z])(?:{_MONTH_CHOICES})"  # The lookahead saves trying each name.
_DAY: Final = r"(?:[12]\d|3[01]|0?[1-9])(?!\d)(?:st|nd|rd|th)?"
_DATE: Final = re.compile(
    rf"""
    \b (?: {_MONTH} \.? \s {_DAY} | {_DAY} \.? \s (?: (?:of|de) \s )? {_MONTH} ) \b
    (?P<year> ,? \s (?:de\s)? (?:19|20)\d\d \b )?
    """,
    re.VERBOSE,
)
"""Matches a date with the name of its month, as in `March 30, 2026` or `30 de marzo`."""
_DATE_CHARS_MAX: Final = 32
_NEIGHBOR_CHARS: Final = 8
"""How far to look for the character beside a position, which may be an escape."""


class Phrase:
    r"""Finds a text as whole words, in the ways in which a model or a tool may have written it.

    It ignores case, the amount of whitespace, Markdown's emphasis between words, the style of
    quotes and hyphens, and JSON's escapes. So `30-day trial` is found in `**30\u2011Day**\ntrial`.
    """

    def __init__(self, text: str) -> None:
        # An accented letter is one character in NFC, and a letter followed by an accent in NFD.
        forms = [text, in_form("NFC", text), in_form("NFD", text)]
        choices = [_phrase_pattern(form) for form in dict.fromkeys(forms)]
        # A lookahead consumes nothing, so a rejected match does not hide one that overlaps it. In
        # `11 1 1`, the phrase `1 1` first matches in the middle of `11`.
        self._pattern = re.compile(f"(?=(?P<phrase>{'|'.join(choices)}))", re.IGNORECASE)

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end of each occurrence, in order. They may overlap."""
        spans = []
        for match in self._pattern.finditer(text):
            start, end = match.span("phrase")
            if _is_word_boundary(text, start) and _is_word_boundary(text, end):
                spans.append((start, end))
        return spans


def _phrase_pattern(phrase: str) -> str:
    """Return a pattern for the words of a phrase and the gaps between them.

    A character or a word can often match in several ways, as `é` does as both `é` and `É`. If a
    text then differs further on, trying every combination would take exponential time. So each is
    an atomic group, `(?>...)`, which is never tried again once it has matched.
    """
    words = phrase.split()
    parts = []
    for index, word in enumerate(words):
        gap = f"{_EMPHASIS}{_SPACE}+?{_EMPHASIS}" if index > 0 else ""
        next_gap = f"(?={_EMPHASIS}{_SPACE})" if index < len(words) - 1 else ""
        parts.append(f"(?>{gap}{_word_pattern(word)}{next_gap})")
    return "".join(parts)


def _word_pattern(word: str) -> str:
    parts = []
    # Backslashes share a group with the next character, whose escape may begin with some too.
    for backslashes, character in _CHARACTER_AFTER_BACKSLASHES.findall(word):
        pattern = _backslashes_pattern(len(backslashes))
        if character:
            pattern += _character_pattern(character)
        is_plain = pattern == character
        parts.append(pattern if is_plain or not character else f"(?>{pattern})")
    return "".join(parts)


def _backslashes_pattern(count: int) -> str:
    """Return a pattern for consecutive backslashes, each as it is or escaped for JSON."""
    if not count:
        return ""
    return rf"(?:(?:{_BACKSLASHES}(?-i:u)005c){{{count}}}|\\{{{count},{5 * count}}}?)"


def _character_pattern(character: str) -> str:
    """Return a pattern for a character and its lookalikes, each as it is or escaped for JSON."""
    if character.isascii() and character.isalnum():
        return character
    choices = []
    # Both cases are listed, because IGNORECASE does not know that \u00c9 is the capital of \u00e9.
    for form in _longest_first({*_lookalikes_of(character), character.lower(), character.upper()}):
        choices.append(re.escape(form))
        code_units = form.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
        choices.append("".join(f"{_BACKSLASHES}(?-i:u){unit}" for unit in code_units))
        if form in _ESCAPED_BY_BACKSLASH:
            choices.append(_BACKSLASHES + re.escape(form))
    return f"(?:{'|'.join(choices)})"


def _lookalikes_of(character: str) -> str:
    """Return the characters that count as this one, including itself."""
    for group in _LOOKALIKES:
        if character in group:
            return group
    return character


def _is_word_boundary(text: str, index: int) -> bool:
    """Return whether a position is outside all words and numbers.

    A repair must not change a part of something else: `100 dollars` is neither in `1100 dollars`
    nor in `2,100 dollars`. In a script without spaces every position counts, so `30天` is in
    `退货期为30天内`.
    """
    if _INSIDE_NUMBER.match(text, index) or _is_inside_date(text, index):
        return False
    # Underscores are skipped. With letters on both sides they join a word, as in `a_100`, and
    # otherwise they are emphasis, as in `_100_`.
    before = text[max(index - _NEIGHBOR_CHARS, 0) : index].rstrip("_")
    after = text[index : index + _NEIGHBOR_CHARS].lstrip("_")
    previous = _unescaped(_ESCAPE_AT_END.search(before)) or before[-1:]
    following = _unescaped(_ESCAPE.match(after)) or after[:1]
    return not (_is_part_of_word(previous) and _is_part_of_word(following))


def _is_inside_date(text: str, index: int) -> bool:
    """Return whether a position cuts a number off a date.

    So `30` and `2026` are not in `March 30, 2026`. But `March 30` is, as it names the same day.
    """
    for date in _DATE.finditer(text, max(index - _DATE_CHARS_MAX, 0), index + _DATE_CHARS_MAX):
        is_end_of_day = index == date.start("year")
        if date.start() < index < date.end() and not is_end_of_day:
            return True
    return False


def _unescaped(escape: re.Match[str] | None) -> str:
    r"""Return the character of an escape, or "" for None. The `n` of `\n` is not a letter."""
    if escape is None:
        return ""
    if escape["code"]:
        return chr(int(escape["code"], 16))
    return " "


def _is_part_of_word(character: str) -> bool:
    if not character or UNSPACED_RUN.match(character):
        return False
    is_letter_accent_or_digit = unicodedata.category(character).startswith(("L", "M", "N"))
    return is_letter_accent_or_digit


# -- What to ask the node

_JOINERS: Final = frozenset('{}[]()<>:,"/')
"""What decoders put between strings that are stored apart, as in `{name: Ada}` or in a path."""
_PIECE_CHARS_MAX: Final = 64
ONE_BYTE_NUMBERS: Final = range(-32, 128)
"""A scan cannot find these in MessagePack: they are a single byte, which occurs in any data."""


def pieces_for_node(terms: Iterable[str]) -> list[str]:
    """Return the pieces of search terms for `find_text(ignore_punctuation=True)`, longest first.

    A phrase can match across strings that are stored apart: `city: Oslo` matches a field's name and
    its value, between which the stored data has other bytes. So it is asked for as `city` and
    `Oslo`. Terms are also cut at accents, whose order depends on the Unicode form.
    """
    pieces = set()
    for term in terms:
        characters = []
        for character in in_form("NFKD", term):
            is_cut = character in _JOINERS or character <= " " or unicodedata.combining(character)
            characters.append(" " if is_cut else character)
        for piece in "".join(characters).split():
            for start in range(0, len(piece), _PIECE_CHARS_MAX):
                pieces.add(piece[start : start + _PIECE_CHARS_MAX])
    return _longest_first(filter(_without_punctuation, pieces))


def punctuation_may_vary(phrase: str) -> bool:
    """Return whether an occurrence of a `Phrase` can have other punctuation than the phrase.

    `30 days` occurs in `**30** days`, and a hyphen has lookalikes. For `ada@example.com` there is
    no such variant, so the node can compare its punctuation too, and finds fewer false matches.
    """
    has_several_words = len(phrase.split()) > 1
    has_lookalike = any(_lookalikes_of(character) != character for character in phrase)
    return has_several_words or has_lookalike


def is_only_punctuation(text: str) -> bool:
    """Return whether `find_text(ignore_punctuation=True)` would have nothing to compare."""
    return not _without_punctuation(in_form("NFKD", text))


def _without_punctuation(text: str) -> str:
    """Remove punctuation, spaces, accents and invisible marks, as the node does."""
    kept = []
    for character in text:
        is_punctuation = (
            character in string.punctuation
            or character == "\N{MINUS SIGN}"
            or unicodedata.category(character).startswith(("P", "Cf"))
        )
        if not (is_punctuation or character.isspace() or unicodedata.combining(character)):
            kept.append(character)
    return "".join(kept)
