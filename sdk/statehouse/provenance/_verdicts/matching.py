"""Decides which sentences state the claim, from the traced words and the verdicts. No I/O.

For each sentence, the first of these that applies decides:

1. A person's verdict on the sentence's id.
2. A judge's verdict on the string that has the sentence. A judge sees the context, and one of its
   mistakes should not spread, so this holds only for that string.
3. A judge's yes to the same sentence in another string, if it has the traced words.
4. The sentence has the traced words.

Otherwise the sentence is unchecked. Lacking the words is no evidence, because models reword.

A sentence with the traced words has the same id everywhere. Any other may take its meaning from its
context: "Yes, it can" is wrong in one place and true in another. So its id, and with that a verdict
on it, also depends on what it replies to: a message, a question earlier in its string, or one in a
field beside it.

A person's yes to a sentence without the words also carries over in two cases. The sentence then
counts as if it had the traced words, whatever a judge says about it:

* From a reply to a text that replies to nothing, such as a note that quotes the answer. To allow
  that lookup, all ids of one sentence have the same ending. If people have only rejected the
  sentence in replies, it is unchecked in the note, again whatever a judge says.
* From a memory to a reply that repeats it, unless it is shorter than `QUOTATION_CHARS_MIN`.
  Otherwise, one wrong FAQ entry would need a verdict for each customer who was told it.

Suppose a person confirms "You will wait three months" in one reply, and the search of the threads
finds it in replies to 50 other messages. Those 50 share one id, so the person is asked once. A yes
applies to every reply with the sentence that has no verdict of its own. A no applies only to the
replies that the search alone found, and not to those that recorded reads lead to.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from statehouse._values.text_matching import WORD, is_json_document
from statehouse.conversations._text.sentences import is_question, split_sentences
from statehouse.conversations._text.wording import Wording, texts_in
from statehouse.conversations.model import Message, Placeholder
from statehouse.errors import InvalidRequestError

DecidedBy = Literal["person", "judge", "words", "nobody"]

DIGEST: Final = re.compile(r"[0-9a-f]{32}")
"""Matches the id of a sentence or of a string."""
_FIELD_LABEL: Final = re.compile(r"[\w -]{1,64}: ")
SENTENCES_MAX: Final = 1000
"""A string with more, such as a pasted log, is not decided sentence by sentence."""
_REPLY_ID_CHARS: Final = 10
"""How many leading characters of a sentence's id depend on the message that it replies to."""
QUOTATION_CHARS_MIN: Final = 20
"""A shorter sentence, such as "Yes, it can.", recurs in answers that have not copied it."""
_SEARCHED_CHARS_MAX: Final = 60
"""The node gets only the beginning of a sentence, as it limits the size of a searched text."""
_ANY_MESSAGE: Final = "\0"
"""Used as `replies_to` to make an id that a sentence shares across replies to any message."""
_LABEL_FIELD: Final = re.compile(
    r"(?:\A|_)(?:tags?|labels?|keywords?|topics?|category|categories|kind|type|ids?|at)\Z",
    re.IGNORECASE,
)
"""Matches the names of fields that only file a value, such as `tags` and `created_at`."""
_MESSAGE_METADATA: Final = frozenset({"name", "status", "response_metadata"})
"""The fields of a LangChain message that only describe it, as with the name of its model."""
_SENTENCE_END: Final = re.compile(r"[.!?](?:\s|\Z)|[\u3002\uff01\uff1f]")


@dataclass(frozen=True, slots=True)
class Reply:
    """A message or a value, with the text of the message that it replies to."""

    value: Any
    replies_to: str


class SentenceSpan(NamedTuple):
    """A sentence of a string.

    Attributes:
        start: Its offset in the string.
        end: The offset after it.
        id: Its id.
        occurrences: How often the traced words occur in it.
        id_in_context: A digest of its id and of the last question before it in the string. Empty if
            it has the traced words, or is a passage.
        is_passage: Whether it stands for many sentences of a very long string.
    """

    start: int
    end: int
    id: str
    occurrences: int
    id_in_context: str = ""
    is_passage: bool = False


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

    @property
    def is_quotation(self) -> bool:
        """Whether it is in a reply, and counts only because a person confirmed it in a memory."""
        has_id_of_reply = self.span.id_in_context not in ("", self.span.id)
        return has_id_of_reply and self.by == "words"


@dataclass(slots=True)
class Verdicts:
    """What people and judges have said about one claim. It holds digests, and no text.

    Attributes:
        by_person: For a sentence's id, whether it states the claim. None undoes an earlier verdict.
        by_judge: For a string's id, the ids of its sentences that state the claim.
        commits: For the id of a sentence that a person confirmed, the namespace and commit_ts of
            the texts that had it. A later trace may have no other way to them.
    """

    by_person: dict[str, bool | None] = field(default_factory=dict)
    by_judge: dict[str, frozenset[str]] = field(default_factory=dict)
    commits: dict[str, list[tuple[str, int]]] = field(default_factory=dict, compare=False)

    def of_people(self) -> dict[str, bool]:
        """Return the verdicts of people that have not been undone."""
        return {name: states for name, states in self.by_person.items() if states is not None}

    def copy(self) -> Verdicts:
        """Return the same verdicts, in new dicts."""
        return Verdicts(dict(self.by_person), dict(self.by_judge), dict(self.commits))

    def updated_with(self, newer: Verdicts) -> Verdicts:
        """Return both sets of verdicts together."""
        return Verdicts(
            self.by_person | newer.by_person,
            self.by_judge | newer.by_judge,
            self.commits | newer.commits,
        )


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
        self._in_context: dict[tuple[SentenceSpan, str], SentenceSpan] = {}
        self._string_ids: dict[str, str] = {}
        self._strings: dict[str, list[str]] = {}

    @property
    def words(self) -> str:
        """The traced words."""
        return self.wording.texts[0]

    def sentence_id(self, sentence: str) -> str:
        """Return an id that is the same for sentences that differ only in case and spacing."""
        return self._digest(_normalized(sentence))

    def string_id(self, string: str, replies_to: str = "") -> str:
        """Return the id of exactly this string, and of what it replies to if that matters."""
        if string not in self._string_ids:
            self._string_ids[string] = self._digest(string)
        if replies_to and self.needs_context(string):
            return self.id_in_reply(self._string_ids[string], replies_to)
        return self._string_ids[string]

    def id_in_reply(self, own_id: str, replies_to: str) -> str:
        """Return the id that a sentence or a string has in the reply to a message.

        It ends like `own_id`, which lets a `Matcher` find the verdicts on it in all other replies.
        """
        in_reply = self._digest(self.string_id(replies_to) + own_id)
        return in_reply[:_REPLY_ID_CHARS] + own_id[_REPLY_ID_CHARS:]

    def in_context(self, span: SentenceSpan, replies_to: str) -> SentenceSpan:
        """Return a sentence with the id that names it in a verdict. `replies_to` may be empty."""
        if not span.id_in_context:
            return span
        if (span, replies_to) not in self._in_context:
            sentence_id = span.id_in_context
            if replies_to:
                sentence_id = self.id_in_reply(sentence_id, replies_to)
            self._in_context[span, replies_to] = span._replace(id=sentence_id)
        return self._in_context[span, replies_to]

    def needs_context(self, string: str) -> bool:
        """Return whether the verdicts on a string depend on the message that it replies to."""
        return any(span.id_in_context for span in self.sentences_of(string))

    def _digest(self, text: str) -> str:
        return hmac.new(self._digest_key, _encoded(text), hashlib.sha256).hexdigest()[:32]

    def strings_in(self, value: Any) -> Iterator[str]:
        """Yield the strings of a JSON value or a `Message`, in order.

        Field names, numbers and labels are no sentences, so they are yielded only if they have the
        words.
        """
        return (string for string, _ in self.strings_in_context(value))

    def strings_in_context(self, value: Any, replies_to: str = "") -> Iterator[tuple[str, str]]:
        """Yield each string of `strings_in`, and the message that it replies to or else ""."""
        pending = [value]
        while pending:
            strings: Iterable[str] = ()
            match pending.pop():
                case Placeholder():
                    pass
                case str(string):
                    strings = self._strings_of(string)
                case Reply() as reply:
                    yield from self.strings_in_context(reply.value, reply.replies_to)
                case Message() as message:
                    pending += [call.arguments for call in reversed(message.tool_calls)]
                    pending += [message.text, message.reasoning]
                case Mapping() as fields:
                    strings = filter(self.wording.spans, texts_in(list(fields)))
                    pending += reversed(self._parts_of(fields))
                case list(items) | tuple(items):
                    pending += reversed(items)
                case other:
                    strings = filter(self.wording.spans, texts_in(other))
            for string in strings:
                yield string, replies_to

    def _parts_of(self, fields: Mapping[Any, Any]) -> list[Any]:
        """Return the values of a dict, except labels and metadata that lack the traced words.

        If one field is a question, each other string is wrapped in a `Reply` to that question.
        """
        questions = questions_by_field(fields)
        # A graph may keep a LangChain message in any field, as in {"draft": model.invoke(...)}.
        is_message = "content" in fields and "response_metadata" in fields
        parts = []
        for name, part in fields.items():
            is_metadata = is_message and name in _MESSAGE_METADATA
            if not (is_metadata or holds_labels(name, part)) or self.wording.is_in(part):
                parts.append(Reply(part, questions[name]) if name in questions else part)
        return parts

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

        single_sentences = set(merged)
        if len(merged) > SENTENCES_MAX:
            merged = _as_passages(merged)

        spans: list[SentenceSpan] = []
        question_id = ""
        for start, end, occurrences in merged:
            text = string[start:end]
            span = SentenceSpan(start, end, self.sentence_id(text), occurrences)
            if (start, end, occurrences) not in single_sentences:
                span = span._replace(is_passage=True)
            elif not occurrences:
                span = span._replace(id_in_context=self._digest(f"{question_id}\n{span.id}"))
            spans.append(span)
            if is_question(text):
                question_id = span.id
        return spans


def _as_passages(sentences: list[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """Join the sentences between those with the words, or all if that still leaves too many."""
    passages: list[tuple[int, int, int]] = []
    is_in_passage = False
    for start, end, occurrences in sentences:
        if is_in_passage and not occurrences:
            passages[-1] = (passages[-1][0], end, 0)
        else:
            passages.append((start, end, occurrences))
        is_in_passage = not occurrences
    if len(passages) <= SENTENCES_MAX:
        return passages
    starts, ends, counts = zip(*passages, strict=True)
    return [(starts[0], ends[-1], sum(counts))]


def questions_by_field(fields: Mapping[Any, Any]) -> dict[Any, str]:
    """Return what the texts reply to in a value like `{"q": "Can it fly?", "a": "Yes, it can."}`.

    The result is empty unless some field is a question.
    """
    texts = {name: part for name, part in fields.items() if isinstance(part, str)}
    questions = {text for text in texts.values() if is_question(text)}
    if not questions:
        return {}
    asked = "\n".join(sorted(questions))
    return {name: asked for name, text in texts.items() if text not in questions}


def holds_labels(name: object, value: Any) -> bool:
    """Return whether a field is one like `"tags": ["refunds"]`, and has no sentence in it."""
    if not isinstance(name, str) or not _LABEL_FIELD.search(name):
        return False
    items = value if isinstance(value, list | tuple) else [value]
    return all(isinstance(item, str) and not _SENTENCE_END.search(item) for item in items)


class Matcher:
    """Finds the claim in values, by the rules at the top of this module.

    A trace, its repair, the search for what remains and `correct_threads` all ask the same one.

    Args:
        splitter: Has the traced words.
        verdicts: The verdicts. They must not change afterwards.
        start_ids: The sentences at which the trace starts. They state the claim even if a verdict
            rejects them. Their `by` is `words`, unless a person has confirmed them.
        is_for_search: See `for_search`.
    """

    def __init__(
        self,
        splitter: Splitter,
        verdicts: Verdicts,
        start_ids: frozenset[str] = frozenset(),
        *,
        is_for_search: bool = False,
    ) -> None:
        self.splitter = splitter
        self.verdicts = verdicts
        self.start_ids = start_ids
        self._is_for_search = is_for_search
        self._confirmed_by_judge = frozenset[str]().union(*verdicts.by_judge.values())
        self._in_any_reply: dict[str, bool] = {}
        for sentence_id, states in verdicts.of_people().items():
            shared_part = sentence_id[_REPLY_ID_CHARS:]
            self._in_any_reply[shared_part] = states or self._in_any_reply.get(shared_part, False)
        self._judged: dict[tuple[str, str], list[JudgedSentence]] = {}

    def rejecting(self, sentence_ids: Iterable[str]) -> Matcher:
        """Return a matcher under which a person has also rejected these sentences."""
        verdicts = self.verdicts.updated_with(Verdicts(dict.fromkeys(sentence_ids, False)))
        return Matcher(self.splitter, verdicts, self.start_ids)

    def for_search(self) -> Matcher:
        """Return the matcher for the turns that only the search of the threads has found.

        It differs in two ways. A sentence that a person confirmed in the reply to another message
        counts as if it had the traced words. And a person's no to the sentence at which the trace
        starts is respected, because "That costs nothing" may be true in other customers' threads.
        """
        by_person = self.verdicts.by_person
        start_ids = frozenset(name for name in self.start_ids if by_person.get(name) is not False)
        return Matcher(self.splitter, self.verdicts, start_ids, is_for_search=True)

    def is_in(self, value: Any) -> bool:
        """Return whether a JSON value or a `Message` states the claim."""
        return any(sentence.states for sentence in self.sentences_in(value))

    def stating(self, value: Any) -> list[JudgedSentence]:
        """Return the sentences of a value that state the claim."""
        return [sentence for sentence in self.sentences_in(value) if sentence.states]

    def deciders_of(self, value: Any) -> set[DecidedBy]:
        """Return who says that a value states the claim. It is empty if nobody does."""
        return {sentence.by for sentence in self.stating(value)}

    def is_judged(self, string: str, replies_to: str = "") -> bool:
        """Return whether a judge has seen this very string, or people have decided all of it."""
        if self.splitter.string_id(string, replies_to) in self.verdicts.by_judge:
            return True
        return all(sentence.by == "person" for sentence in self.sentences_of(string, replies_to))

    def sentences_in(self, value: Any) -> Iterator[JudgedSentence]:
        """Yield all sentences of a JSON value, a `Message` or a `Reply`."""
        for string, replies_to in self.splitter.strings_in_context(value):
            yield from self.sentences_of(string, replies_to)

    def sentences_of(self, string: str, replies_to: str = "") -> list[JudgedSentence]:
        """Return the sentences of one string, each with the id that names it in a verdict."""
        if (string, replies_to) not in self._judged:
            by_judge = None
            if self.verdicts.by_judge:
                by_judge = self.verdicts.by_judge.get(self.splitter.string_id(string, replies_to))
            self._judged[string, replies_to] = [
                self._decide(string, span, replies_to, by_judge)
                for span in self.splitter.sentences_of(string)
            ]
        return self._judged[string, replies_to]

    def _decide(
        self, string: str, span: SentenceSpan, replies_to: str, by_judge: frozenset[str] | None
    ) -> JudgedSentence:
        plain_id = span.id
        span = self.splitter.in_context(span, replies_to)
        elsewhere = None
        if span.id_in_context and replies_to:
            if self._quotes_confirmed_memory(span):
                elsewhere = True
        elif span.id_in_context:
            elsewhere = self._in_any_reply.get(span.id[_REPLY_ID_CHARS:])

        by_person = self.verdicts.by_person.get(span.id)
        if by_person is None:
            # The `statement` of a repair is stored as rejected under an id without context.
            by_person = self.verdicts.by_person.get(plain_id)
        if by_person is None and replies_to and self._is_confirmed_somewhere(span):
            in_any_reply = self.splitter.in_context(span, _ANY_MESSAGE)
            verdict = self.verdicts.by_person.get(in_any_reply.id)
            if verdict or self._is_for_search:
                span, by_person, elsewhere = in_any_reply, verdict, True
        states: bool | None
        by: DecidedBy
        if by_person is not None:
            states, by = by_person, "person"
        elif elsewhere is not None:
            states, by = (True, "words") if elsewhere else (None, "nobody")
        elif by_judge is not None:
            states, by = plain_id in by_judge, "judge"
        elif span.id in self._confirmed_by_judge:
            states, by = True, "judge"
        else:
            states, by = (True, "words") if span.occurrences else (None, "nobody")

        if span.id in self.start_ids and not (states and by == "person"):
            states, by = True, "words"
        return JudgedSentence(string, span, states, by)

    def _is_confirmed_somewhere(self, span: SentenceSpan) -> bool:
        """Return whether a person has confirmed a sentence without the words, in any context."""
        is_long_enough = span.end - span.start >= QUOTATION_CHARS_MIN
        shared_part = span.id_in_context[_REPLY_ID_CHARS:]
        return is_long_enough and self._in_any_reply.get(shared_part, False)

    def _quotes_confirmed_memory(self, span: SentenceSpan) -> bool:
        """Return whether a person has confirmed this sentence outside a reply, as in a memory."""
        is_long_enough = span.end - span.start >= QUOTATION_CHARS_MIN
        return is_long_enough and self.verdicts.by_person.get(span.id_in_context) is True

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


def searched_part(sentence: str) -> str:
    """Return what to ask the node for in order to find a sentence."""
    first = WORD.search(sentence)
    start = first.start() if first else 0
    return sentence[start : start + _SEARCHED_CHARS_MAX]


def _normalized(text: str) -> str:
    return " ".join(text.casefold().split())


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
