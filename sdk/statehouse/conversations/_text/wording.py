"""Finds and replaces a text as whole words, in JSON values and in messages.

`statehouse._values.text_matching.Phrase` decides what an occurrence is.
"""

import json
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from statehouse._values.text_matching import (
    WORD_GAP,
    Phrase,
    is_json_document,
    is_only_punctuation,
    punctuation_may_vary,
)
from statehouse.conversations.model import Message
from statehouse.errors import InvalidRequestError
from statehouse.limits import SEARCH_TEXTS_MAX

JSON_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*+"?(?P<colon>\s*:)?')
"""Matches a string in a JSON document. It is a key if a colon follows."""


class Occurrence(NamedTuple):
    """Where a string has one of the spellings of a `Wording`."""

    start: int
    end: int
    spelling: str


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
        self._phrases = {spelling: Phrase(spelling) for spelling in self.texts}

    @property
    def ignores_punctuation(self) -> bool:
        """Whether `find_text` must ignore punctuation in order to find every occurrence.

        Raises:
            InvalidRequestError: It must, but then nothing would be left of one spelling.
        """
        if not any(map(punctuation_may_vary, self.texts)):
            return False
        if any(map(is_only_punctuation, self.texts)):
            raise InvalidRequestError(
                "a spelling that is only punctuation cannot be searched for; include a"
                " neighbouring word"
            )
        return True

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end of each occurrence in a string, in order."""
        return [(occurrence.start, occurrence.end) for occurrence in self.occurrences(text)]

    def is_in(self, value: Any) -> bool:
        """Return whether it is in a JSON value, or in a `Message`'s text, reasoning or calls.

        Field names and numbers count, although `replace_text` does not change them.
        """
        return any(self.occurrences(text) for text in texts_in(value))

    def occurrences(self, text: str) -> list[Occurrence]:
        """Return the occurrences in a string, in order and without overlaps.

        Of two that overlap, the first wins, or the longer if they start together. With the
        spellings `1k` and `1k usd`, the text `1k usd` is thus replaced as a whole.
        """
        found = []
        for spelling, phrase in self._phrases.items():
            for start, end in phrase.spans(text):
                found.append(Occurrence(start, end, spelling))
        found.sort(key=lambda occurrence: (occurrence.start, -occurrence.end))
        kept: list[Occurrence] = []
        end_of_previous = 0
        for occurrence in found:
            if occurrence.start >= end_of_previous:
                kept.append(occurrence)
                end_of_previous = occurrence.end
        return kept


def find_quotation(quotation: str, text: str) -> tuple[int, int] | None:
    """Return the start and end of a quotation: where it is exactly, or else as a `Wording`."""
    if not quotation.strip():
        return None
    position = text.find(quotation)
    if position >= 0:
        return position, position + len(quotation)
    spans = Wording(quotation).spans(text)
    return spans[0] if spans else None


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
                pending += [*fields.keys(), *fields.values()]
            case list(items) | tuple(items):
                pending += items
            case int(number) | float(number) if not isinstance(number, bool):
                yield str(number)


def replace_text(value: Any, replacements: Mapping[str, str]) -> Any:
    """Return a JSON value with whole words replaced inside its strings, never in keys or numbers.

    Args:
        value: A string, or lists and dicts with strings. It is not modified.
        replacements: The right text for each spelling of the wrong one. See `Wording`.

    Raises:
        InvalidRequestError: A spelling is blank, or a right text contains a wrong one.
    """
    wording = Wording(replacements)
    # `Wording` strips its spellings, and they are the keys here.
    replacements = {wrong.strip(): right for wrong, right in replacements.items()}
    if not all(isinstance(right, str) for right in replacements.values()):
        raise InvalidRequestError("a replacement must be a string")
    if wording.is_in(list(replacements.values())):
        raise InvalidRequestError(
            "the replacement contains the text that it replaces, so a second repair would replace"
            " it again; include a neighbouring word in the wrong text"
        )

    def replace_in(part: Any) -> Any:
        if isinstance(part, dict):
            return {name: replace_in(child) for name, child in part.items()}
        if isinstance(part, list):
            return [replace_in(item) for item in part]
        if not isinstance(part, str):
            return part
        occurrences = wording.occurrences(part)
        if not occurrences:
            return part
        if is_json_document(part):
            return _replace_in_json(part, occurrences, replacements)
        return _replace(part, occurrences, replacements)

    return replace_in(value)


def _replace(text: str, occurrences: list[Occurrence], replacements: Mapping[str, str]) -> str:
    """Replace occurrences in a string, and keep its Markdown balanced.

    An occurrence may include one mark of a pair: in `**30** days`, the text `30 days` covers the
    closing `**` but not the opening one. Dropping that mark would make the rest of the message
    bold. So such marks move to the edges of the replacement, which gives `**two weeks**`.
    """
    parts = []
    position = 0
    for start, end, spelling in occurrences:
        # If the user wrote marks in the spelling, they also chose those of the replacement.
        spelling_has_marks = any(_marks_between_words(spelling))
        closing, opening = "", ""
        if not spelling_has_marks:
            closing, opening = _marks_between_words(text[start:end])
        parts += [text[position:start], opening, replacements[spelling], closing]
        position = end
    parts.append(text[position:])
    return "".join(parts)


def _marks_between_words(phrase: str) -> tuple[str, str]:
    """Return the marks of emphasis that close between the words, and those that open there."""
    all_closing, all_opening = "", ""
    for closing, opening in WORD_GAP.findall(phrase):
        all_closing += closing
        all_opening += opening
    return all_closing, all_opening


def _replace_in_json(
    document: str, occurrences: list[Occurrence], replacements: Mapping[str, str]
) -> str:
    r"""Replace occurrences in a JSON document that is stored as a string, such as a tool's result.

    The application will parse it again, so its keys stay and it must remain valid. A replacement
    is first tried as a part of a string: `"a"` becomes `\"a\"`. It is then tried as it is, which
    lets `"n": 1` replace `"n": 100`. If both break the document, as `ten` for the number `100`
    does, it is left unchanged.
    """
    keys = [match for match in JSON_STRING.finditer(document) if match["colon"]]
    key_starts = [key.start() for key in keys]
    outside_keys = []
    for occurrence in occurrences:
        earlier_keys = bisect_left(key_starts, occurrence.start)
        is_in_key = earlier_keys > 0 and occurrence.end < keys[earlier_keys - 1].end()
        if not is_in_key:
            outside_keys.append(occurrence)
    escaped = {}
    for wrong, right in replacements.items():
        escaped[wrong] = json.dumps(right, ensure_ascii=False).removeprefix('"').removesuffix('"')
    for attempt in (escaped, replacements):
        replaced = _replace(document, outside_keys, attempt)
        if is_json_document(replaced):
            return replaced
    return document
