"""Finds and replaces a text as whole words."""

import json
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from statehouse._text_matching import UNSPACED_RUN
from statehouse.conversations.model import Message
from statehouse.errors import InvalidRequestError
from statehouse.limits import SEARCH_TEXTS_MAX

_BACKSLASHES: Final = r"\\{1,4}"
"""A tool's result is often JSON in a string, and each level of nesting doubles them."""
_ESCAPE: Final = re.compile(rf"{_BACKSLASHES}(?:[nrt]|u([0-9a-fA-F]{{4}}))")
_ENDS_WITH_ESCAPE: Final = re.compile(rf"{_ESCAPE.pattern}\Z")
_MARKS: Final = "[*_`~]{0,3}"
"""Markdown's emphasis, as in `**30** days`."""
_SPACE: Final = re.compile(
    rf"({_MARKS})(?:\s|{_BACKSLASHES}(?:[nrt]|u00a0|u2009|u202f))+({_MARKS})", re.IGNORECASE
)
_LOOKALIKES: Final = ("'\u2018\u2019", '"\u201c\u201d', "-\u2010\u2011\u2013\u2212")
_JSON_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*+"(\s*:)?')
_CONTEXT_CHARS: Final = 8
_INSIDE_NUMBER: Final = re.compile(r"(?<=\d)(?=[.,]\d)|(?<=\d[.,])(?=\d)")


class Wording:
    """A text in one or several spellings.

    It matches whole words, so `100 dollars` is not in `1100 dollars` or `2,100 dollars`. It ignores
    case, the amount of whitespace, Markdown's emphasis around words, the style of quotes and
    hyphens, and JSON's escapes. A paraphrase never matches.

    Args:
        texts: One spelling, or up to 32.

    Attributes:
        texts: The spellings.

    Raises:
        InvalidRequestError: A spelling is blank, or there are none or too many.
    """

    def __init__(self, texts: str | Iterable[str]) -> None:
        given = [texts] if isinstance(texts, str) else list(texts)
        if not given or not all(isinstance(text, str) and text.strip() for text in given):
            raise InvalidRequestError("give the text in one or more spellings, none of them blank")
        self.texts = tuple(dict.fromkeys(text.strip() for text in given))
        if len(self.texts) > SEARCH_TEXTS_MAX:
            raise InvalidRequestError(f"a text can have at most {SEARCH_TEXTS_MAX} spellings")
        self._patterns = {text: _pattern_of(text) for text in self.texts}

    @property
    def ignores_punctuation(self) -> bool:
        """Whether `find_text` must ignore punctuation in order to find every occurrence."""
        varying = set("".join(_LOOKALIKES))
        varies = any(len(text.split()) > 1 or varying.intersection(text) for text in self.texts)
        return varies and all(any(map(str.isalnum, text)) for text in self.texts)

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end of each occurrence in a string, in order."""
        return [(start, end) for start, end, _ in self.occurrences(text)]

    def is_in(self, value: Any) -> bool:
        """Return whether it is in a JSON value, or in a `Message`'s text, reasoning or calls.

        Field names and numbers count, although `replace_text` does not change them.
        """
        return any(self.occurrences(text) for text in texts_in(value))

    def occurrences(self, text: str) -> list[tuple[int, int, str]]:
        """Return `spans`, each with its spelling. If two overlap, the first or longest wins."""
        found = [
            (*match.span(1), spelling)
            for spelling, pattern in self._patterns.items()
            for match in pattern.finditer(text)
            if _is_boundary(text, match.start(1)) and _is_boundary(text, match.end(1))
        ]
        kept: list[tuple[int, int, str]] = []
        for occurrence in sorted(found, key=lambda item: (item[0], -item[1])):
            if not kept or occurrence[0] >= kept[-1][1]:
                kept.append(occurrence)
        return kept


def replace_text(value: Any, replacements: Mapping[str, str]) -> Any:
    """Return a JSON value with whole words replaced inside its strings, never in keys or numbers.

    Args:
        value: A string, or lists and dicts with strings. It is not modified.
        replacements: The right text for each spelling of the wrong one. See `Wording`.

    Raises:
        InvalidRequestError: A spelling is blank, or a right text contains a wrong one.
    """
    wording = Wording(replacements)
    rights = {wrong.strip(): right for wrong, right in replacements.items()}
    if not all(isinstance(right, str) for right in rights.values()):
        raise InvalidRequestError("a replacement must be a string")
    if wording.is_in(list(rights.values())):
        raise InvalidRequestError(
            "the replacement contains the text that it replaces, so a second repair would replace"
            " it again; include a neighbouring word in the wrong text"
        )

    def replaced(part: Any) -> Any:
        if isinstance(part, dict):
            return {name: replaced(child) for name, child in part.items()}
        if isinstance(part, list):
            return list(map(replaced, part))
        if isinstance(part, str) and (found := wording.occurrences(part)):
            return (_replaced_in_json if _is_json(part) else _replaced)(part, found, rights)
        return part

    return replaced(value)


def _replaced(text: str, found: Iterable[tuple[int, int, str]], rights: Mapping[str, str]) -> str:
    parts, position = [], 0
    for start, end, spelling in found:
        # Emphasis that begins or ends between the words is extended over the whole replacement.
        is_marked = any(map(any, _SPACE.findall(spelling)))
        marks = [] if is_marked else _SPACE.findall(text[start:end])
        closing, opening = ("".join(pair[side] for pair in marks) for side in (0, 1))
        parts += [text[position:start], opening, rights[spelling], closing]
        position = end
    return "".join([*parts, text[position:]])


def _replaced_in_json(
    text: str, found: Iterable[tuple[int, int, str]], rights: Mapping[str, str]
) -> str:
    """Keep the keys of a JSON document in a string, and leave it alone rather than break it."""
    keys = [match.span() for match in _JSON_STRING.finditer(text) if match[1]]
    found = [row for row in found if not any(a < row[0] and row[1] < b for a, b in keys)]
    escaped = {name: json.dumps(right, ensure_ascii=False)[1:-1] for name, right in rights.items()}
    results = (_replaced(text, found, choice) for choice in (escaped, rights))
    return next(filter(_is_json, results), text)


def _is_json(text: str) -> bool:
    try:
        return text.lstrip().startswith(("{", "[")) and json.loads(text) is not None
    except (RecursionError, ValueError):
        return False


def _pattern_of(text: str) -> re.Pattern[str]:
    forms = dict.fromkeys([text, *(unicodedata.normalize(form, text) for form in ("NFC", "NFD"))])
    choices = "|".join(
        _SPACE.pattern.join("".join(map(_character_pattern, word)) for word in form.split())
        for form in forms
    )
    # A lookahead, so that a match inside a word does not hide one that overlaps it.
    return re.compile(f"(?=({choices}))", re.IGNORECASE)


def _character_pattern(character: str) -> str:
    if character.isascii() and character.isalnum():
        return character
    similar = next((group for group in _LOOKALIKES if character in group), character)
    choices = []
    for form in dict.fromkeys([*similar, character.lower(), character.upper()]):
        units = form.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
        choices += [re.escape(form), "".join(f"{_BACKSLASHES}u{unit}" for unit in units)]
        choices += [_BACKSLASHES + re.escape(form)] * (form in '"/\\')
    return f"(?:{'|'.join(choices)})"


def _is_boundary(text: str, index: int) -> bool:
    if _INSIDE_NUMBER.match(text, index):
        return False
    # An underscore joins words only if a letter follows on both sides. Otherwise it is emphasis.
    before = text[max(index - _CONTEXT_CHARS, 0) : index].rstrip("_")
    after = text[index : index + _CONTEXT_CHARS].lstrip("_")
    last = _unescaped(_ENDS_WITH_ESCAPE.search(before)) or before[-1:] or " "
    first = _unescaped(_ESCAPE.match(after)) or after[:1] or " "
    return not (_is_letter(last) and _is_letter(first))


def _unescaped(escape: re.Match[str] | None) -> str:
    if escape is None:
        return ""
    return chr(int(escape[1], 16)) if escape[1] else " "


def _is_letter(character: str) -> bool:
    is_word = unicodedata.category(character)[0] in "LMN"
    return is_word and not UNSPACED_RUN.match(character)


def texts_in(value: Any) -> Iterator[str]:
    """Yield the strings, field names and numbers in a JSON value or a `Message`."""
    pending = [value]
    while pending:
        match pending.pop():
            case str(text):
                yield text
            case Message() as message:
                pending += [message.text, message.reasoning]
                pending += [call.arguments for call in message.tool_calls]
            case Mapping() as fields:
                pending += [*fields, *fields.values()]
            case list(items) | tuple(items):
                pending += items
            case int(number) | float(number) if not isinstance(number, bool):
                yield str(number)
