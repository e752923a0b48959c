"""Decides which sentences state the claim, from the traced words and the verdicts. No I/O.

For each sentence, the first of these that applies decides:

1. A person's verdict. It holds wherever the sentence occurs.
2. A judge's verdict on the string that has the sentence. A judge sees the context, and one of its
   mistakes should not spread, so this holds only for that string.
3. A judge's yes to the same sentence in another string.
4. The sentence has the traced words.

Otherwise the sentence is unchecked. Lacking the words is no evidence, because models reword.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from statehouse._text_matching import is_json_document
from statehouse.conversations.model import Message, Placeholder
from statehouse.conversations.sentences import split_sentences
from statehouse.conversations.wording import Wording, texts_in
from statehouse.errors import InvalidRequestError

DecidedBy = Literal["person", "judge", "words", "nobody"]

DIGEST: Final = re.compile(r"[0-9a-f]{32}")
"""Matches the id of a sentence or of a string."""
_FIELD_LABEL: Final = re.compile(r"[\w -]{1,64}: ")


class SentenceSpan(NamedTuple):
    """A sentence of a string, with the number of times that the traced words occur in it."""

    start: int
    end: int
    id: str
    occurrences: int


class JudgedSentence(NamedTuple):
    """A sentence in its string, and what is known about it. `states` is None if nothing is."""

    string: str
    span: SentenceSpan
    states: bool | None
    by: DecidedBy

    @property
    def text(self) -> str:
        """The sentence."""
        return self.string[self.span.start : self.span.end]


@dataclass(slots=True)
class Verdicts:
    """What people and judges have said about one claim. It holds digests, and no text.

    Attributes:
        by_person: For a sentence's id, whether it states the claim. None undoes an earlier verdict.
        by_judge: For a string's id, the ids of its sentences that state the claim.
    """

    by_person: dict[str, bool | None] = field(default_factory=dict)
    by_judge: dict[str, frozenset[str]] = field(default_factory=dict)

    def of_people(self) -> dict[str, bool]:
        """Return the verdicts of people that have not been undone."""
        return {name: states for name, states in self.by_person.items() if states is not None}

    def copy(self) -> Verdicts:
        """Return the same verdicts, in new dicts."""
        return Verdicts(dict(self.by_person), dict(self.by_judge))

    def updated_with(self, newer: Verdicts) -> Verdicts:
        """Return both sets of verdicts together."""
        return Verdicts(self.by_person | newer.by_person, self.by_judge | newer.by_judge)


class Splitter:
    """Splits values into strings and sentences, and names them. It splits each string once.

    Args:
        words: The traced words.

    Attributes:
        wording: Finds the traced words.

    Raises:
        InvalidRequestError: The words are blank, or are not a string.
    """

    def __init__(self, words: str) -> None:
        if not isinstance(words, str) or not words.strip():
            raise InvalidRequestError("give the wrong words as one string that is not blank")
        self.wording = Wording(words)
        self._digest_key = _encoded(_normalized(words))
        self._sentences: dict[str, list[SentenceSpan]] = {}
        self._string_ids: dict[str, str] = {}
        self._strings: dict[str, list[str]] = {}

    @property
    def words(self) -> str:
        """The traced words."""
        return self.wording.texts[0]

    @property
    def claim_id(self) -> str:
        """The name under which the verdicts about these words are stored."""
        return self._digest("")

    def sentence_id(self, sentence: str) -> str:
        """Return an id that is the same for sentences that differ only in case and spacing."""
        return self._digest(_normalized(sentence))

    def string_id(self, string: str) -> str:
        """Return the id of exactly this string."""
        if string not in self._string_ids:
            self._string_ids[string] = self._digest(string)
        return self._string_ids[string]

    def _digest(self, text: str) -> str:
        # The words are the key and are stored nowhere. So to test a guess of what a forgotten
        # customer wrote, someone would have to guess both the sentence and what was traced.
        return hmac.new(self._digest_key, _encoded(text), hashlib.sha256).hexdigest()[:32]

    def strings_in(self, value: Any) -> Iterator[str]:
        """Yield the strings of a JSON value or a `Message`, in order.

        Field names and numbers are no sentences, so they are yielded only if they have the words.
        """
        pending = [value]
        while pending:
            match pending.pop():
                case Placeholder():
                    pass
                case str(string):
                    yield from self._strings_of(string)
                case Message() as message:
                    pending += [call.arguments for call in reversed(message.tool_calls)]
                    pending += [message.text, message.reasoning]
                case Mapping() as fields:
                    yield from filter(self.wording.spans, texts_in(list(fields)))
                    pending += reversed(list(fields.values()))
                case list(items) | tuple(items):
                    pending += reversed(items)
                case other:
                    yield from filter(self.wording.spans, texts_in(other))

    def _strings_of(self, string: str) -> list[str]:
        """Return the strings inside a JSON document, such as a tool's result, or else itself."""
        if string not in self._strings:
            strings = [string] if string else []
            if is_json_document(string):
                document = json.loads(string)
                # The words may lie outside its strings, as `"limit": 1000` does. Then the whole
                # document counts as one sentence.
                if not self.wording.spans(string) or self._has_words_in_a_string(document):
                    strings = list(self.strings_in(document))
            self._strings[string] = strings
        return self._strings[string]

    def _has_words_in_a_string(self, document: Any) -> bool:
        pending = [document]
        while pending:
            part = pending.pop()
            if isinstance(part, dict):
                pending += part.values()
            elif isinstance(part, list):
                pending += part
            elif isinstance(part, str) and self.wording.spans(part):
                return True
        return False

    def is_split_into_strings(self, string: str) -> bool:
        """Return whether a string is a JSON document whose own strings are judged one by one."""
        return bool(string) and self._strings_of(string) != [string]

    def sentences_of(self, string: str) -> list[SentenceSpan]:
        """Return the sentences of a string. Those that the words run across count as one."""
        if string not in self._sentences:
            self._sentences[string] = self._split(string)
        return self._sentences[string]

    def _split(self, string: str) -> list[SentenceSpan]:
        sentences = [(0, len(string))] if is_json_document(string) else split_sentences(string)
        # Each piece is a start, an end, and how many occurrences of the words it is.
        pieces = [(start, end, 0) for start, end in sentences]
        pieces += [(start, end, 1) for start, end in self.wording.spans(string)]
        merged: list[tuple[int, int, int]] = []
        for start, end, occurrences in sorted(pieces):
            if merged and start < merged[-1][1]:
                earlier_start, earlier_end, earlier_occurrences = merged[-1]
                total = earlier_occurrences + occurrences
                merged[-1] = (earlier_start, max(earlier_end, end), total)
            else:
                merged.append((start, end, occurrences))

        spans = []
        for start, end, occurrences in merged:
            spans.append(SentenceSpan(start, end, self.sentence_id(string[start:end]), occurrences))
        return spans


class Matcher:
    """Finds the claim in values, by the rules at the top of this module.

    A trace, its repair, the search for what remains and `correct_threads` all ask the same one.

    Args:
        splitter: Has the traced words.
        verdicts: The verdicts. They must not change afterwards.
        start_ids: Sentences with the words that no verdict can reject, as the trace starts there.
    """

    def __init__(
        self, splitter: Splitter, verdicts: Verdicts, start_ids: frozenset[str] = frozenset()
    ) -> None:
        self.splitter = splitter
        self.verdicts = verdicts
        self._start_ids = start_ids
        self._confirmed_by_judge = frozenset[str]().union(*verdicts.by_judge.values())
        self._judged: dict[str, list[JudgedSentence]] = {}

    def rejecting(self, sentence_ids: Iterable[str]) -> Matcher:
        """Return a matcher under which a person has also rejected these sentences."""
        verdicts = self.verdicts.updated_with(Verdicts(dict.fromkeys(sentence_ids, False)))
        return Matcher(self.splitter, verdicts, self._start_ids)

    def is_in(self, value: Any) -> bool:
        """Return whether a JSON value or a `Message` states the claim."""
        return any(sentence.states for sentence in self.sentences_in(value))

    def stating(self, value: Any) -> list[JudgedSentence]:
        """Return the sentences of a value that state the claim."""
        return [sentence for sentence in self.sentences_in(value) if sentence.states]

    def deciders_of(self, value: Any) -> set[DecidedBy]:
        """Return who says that a value states the claim. It is empty if nobody does."""
        return {sentence.by for sentence in self.stating(value)}

    def is_judged(self, string: str) -> bool:
        """Return whether a judge has seen this very string, or people have decided all of it."""
        if self.splitter.string_id(string) in self.verdicts.by_judge:
            return True
        return all(sentence.by == "person" for sentence in self.sentences_of(string))

    def sentences_in(self, value: Any) -> Iterator[JudgedSentence]:
        """Yield all sentences of a JSON value or a `Message`."""
        for string in self.splitter.strings_in(value):
            yield from self.sentences_of(string)

    def sentences_of(self, string: str) -> list[JudgedSentence]:
        """Return the sentences of one string."""
        if string not in self._judged:
            by_judge = None
            if self.verdicts.by_judge:
                by_judge = self.verdicts.by_judge.get(self.splitter.string_id(string))
            self._judged[string] = [
                JudgedSentence(string, span, *self._decide(span, by_judge))
                for span in self.splitter.sentences_of(string)
            ]
        return self._judged[string]

    def _decide(
        self, span: SentenceSpan, by_judge: frozenset[str] | None
    ) -> tuple[bool | None, DecidedBy]:
        by_person = self.verdicts.by_person.get(span.id)
        states: bool | None = None
        by: DecidedBy = "nobody"
        if by_person is not None:
            states, by = by_person, "person"
        elif by_judge is not None:
            states, by = span.id in by_judge, "judge"
        elif span.id in self._confirmed_by_judge:
            states, by = True, "judge"

        is_decided_by_words = states is None or (not states and span.id in self._start_ids)
        if span.occurrences and is_decided_by_words:
            return True, "words"
        return states, by

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return what to highlight in a text: the words, or else a whole confirmed sentence."""
        if is_json_document(text):
            return self.splitter.wording.spans(text)
        spans = []
        for sentence in self.sentences_of(text):
            start, end = sentence.span.start, sentence.span.end
            # A value is often shown as lines such as `text: No receipt is needed.`
            label = _FIELD_LABEL.match(text, start, end)
            judged = sentence
            if label and sentence.by in ("words", "nobody"):
                for unlabeled in self.sentences_of(text[label.end() : end])[:1]:
                    if unlabeled.by in ("person", "judge"):
                        judged, start = unlabeled, label.end()
            if not judged.states:
                continue
            words = self.splitter.wording.spans(text[start:end])
            spans += [(start + first, start + last) for first, last in words] or [(start, end)]
        return spans


def _normalized(text: str) -> str:
    return " ".join(text.casefold().split())


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
