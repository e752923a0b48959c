"""Asks a judge about texts, and turns its quotations into verdicts on sentences."""

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Mapping, Sequence
from inspect import isawaitable
from typing import NamedTuple, Self, TypeAlias

from statehouse.conversations._text.wording import find_quotation
from statehouse.errors import InvalidRequestError
from statehouse.provenance._verdicts.matching import Splitter


class JudgedText(str):
    """A text for a judge. It is a string, with what is needed to understand "Yes, it can".

    Attributes:
        replies_to: As for a `Question`. It is only context: never quote from it.
    """

    __slots__ = ("replies_to",)
    replies_to: str

    def __new__(cls, text: str, replies_to: str = "") -> Self:
        judged = super().__new__(cls, text)
        judged.replies_to = replies_to
        return judged


Quotations: TypeAlias = Sequence[str] | None
Judge: TypeAlias = Callable[
    [JudgedText, Sequence[JudgedText]], Sequence[Quotations] | Awaitable[Sequence[Quotations]]
]
"""Takes a claim and texts, and says for each text which of its sentences state the claim.

The claim is the wrong sentence at which the trace starts. Its `replies_to` tells what a claim such
as "That costs nothing" is about.

The answer for a text is a list of quotations from it, which is empty if it does not state the
claim. A sentence counts if a quotation overlaps it. None leaves the text unchecked, which is the
right answer after an error. So does a quotation that is blank, or is not in the text. Like the
traced words, it may differ in case and spacing.

A text is one message or one version of a memory, and anyone may have written it. With an
`AsyncStatehouse`, the judge may be a coroutine function.
"""

Strings: TypeAlias = tuple[str, ...]
"""The strings of one text. The judge gets them as lines."""


class Unjudged(NamedTuple):
    """A text to send to a judge. Texts that are equal in both fields are sent only once.

    Attributes:
        strings: Its strings.
        replies_to: For each string, what it replies to, or "" if no verdict depends on that.
    """

    strings: Strings
    replies_to: Strings

    @classmethod
    def of(cls, value: object, splitter: Splitter) -> Self:
        """Return the text of a message or a value, with each distinct string once."""
        pairs: dict[tuple[str, str], None] = {}
        for string, replies_to in splitter.strings_in_context(value):
            pairs[string, replies_to if splitter.needs_context(string) else ""] = None
        return cls(tuple(string for string, _ in pairs), tuple(context for _, context in pairs))


async def ask_judge(
    judge: Judge, claim: JudgedText, texts: Mapping[Unjudged, str], splitter: Splitter
) -> dict[tuple[str, str], frozenset[str]]:
    """Return the ids of the sentences with the claim, by each judged string and its id.

    Args:
        judge: The judge.
        claim: The wrong sentence.
        texts: The texts, each with the message to send as its context.
        splitter: Has the traced words.

    Raises:
        InvalidRequestError: The judge's result does not have the form of a `Judge`'s.
    """
    sent = [JudgedText("\n".join(text.strings), context) for text, context in texts.items()]
    reply = judge(claim, sent)
    answers = await reply if isawaitable(reply) else reply
    is_valid = isinstance(answers, Sequence) and len(answers) == len(texts)
    if not is_valid or not all(map(_is_answer, answers)):
        raise InvalidRequestError(
            "a judge must return one item for each text: a list of quotations from it, or None"
        )

    verdicts: dict[tuple[str, str], frozenset[str]] = {}
    for text, quotations in zip(texts, answers, strict=True):
        if quotations is None:
            continue
        quoted = _quoted_sentences(text.strings, quotations, splitter)
        for (string, sentence_ids), replies_to in zip(quoted, text.replies_to, strict=False):
            # Store the verdict under a second id that ignores `replies_to`, for callers that do not
            # know what a string replied to, such as `correct_threads`.
            for string_id in {splitter.string_id(string), splitter.string_id(string, replies_to)}:
                # Two texts may share a string, such as a title. Then one yes is enough.
                earlier = verdicts.get((string, string_id), ())
                verdicts[string, string_id] = sentence_ids.union(earlier)
    return verdicts


def _is_answer(answer: object) -> bool:
    if answer is None:
        return True
    return isinstance(answer, list | tuple) and all(isinstance(item, str) for item in answer)


def _quoted_sentences(
    strings: Strings, quotations: Sequence[str], splitter: Splitter
) -> list[tuple[str, frozenset[str]]]:
    """Return each string with the ids of its quoted sentences; nothing if a quotation is false."""
    starts, ends, sentence_ids = [], [], []
    offset = 0
    for string in strings:
        for span in splitter.sentences_of(string):
            starts.append(offset + span.start)
            ends.append(offset + span.end)
            sentence_ids.append(span.id)
        offset += len(string) + len("\n")

    text = "\n".join(strings)
    known_ids = set(sentence_ids)
    quoted: set[str] = set()
    for quotation in set(quotations):
        found = find_quotation(quotation, text)
        if found is None:
            return []
        start, end = found
        # If the quotation is a whole sentence of the text, choose that sentence. `found` may point
        # at the same words inside an earlier, longer sentence.
        if splitter.sentence_id(quotation) in known_ids:
            quoted.add(splitter.sentence_id(quotation))
            continue
        first = bisect_right(ends, start)
        after_last = bisect_left(starts, end)
        if first >= after_last:
            return []
        quoted.update(sentence_ids[first:after_last])

    result = []
    for string in strings:
        own_ids = frozenset(span.id for span in splitter.sentences_of(string))
        result.append((string, own_ids.intersection(quoted)))
    return result
