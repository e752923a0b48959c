"""Replaces or drops the sentences that state the claim, and leaves the rest of a text. No I/O."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from statehouse._values.text_matching import is_json_document
from statehouse.conversations._text.sentences import LINE_MARK
from statehouse.conversations._text.wording import JSON_STRING, replace_text
from statehouse.errors import InvalidRequestError
from statehouse.models.state import Model
from statehouse.provenance._verdicts.matching import (
    DecidedBy,
    JudgedSentence,
    Matcher,
    Reply,
    questions_by_field,
)

_CONTEXT_CHARS_MAX: Final = 80
_PREVIEW_CHARS_MAX: Final = 4000
_CLAUSE_BREAK: Final = re.compile(r"[,;]\s|[\uff0c\uff1b\u3001]|\s(?:and|but|&|[-\u2013\u2014])\s")
"""A model joins two facts like this: "Owns a kettle, and was told that no receipt is needed"."""


@dataclass(frozen=True, slots=True)
class SentenceChange(Model):
    """What a repair does to one sentence.

    Attributes:
        id: Names it in a verdict, and in `edits`.
        start: Its offset in the old text.
        end: The offset after it.
        old: The sentence.
        new: What takes its place. Empty if it is dropped.
        before: Up to 80 characters before it.
        after: Up to 80 characters after it.
        by: Who says that it is wrong: a `person`, a `judge`, or only the `words`.
        may_hold_other_fact: Whether it has several clauses and all of it is dropped or replaced.
            Then an honest fact may be lost with it, unless you edit the text.
    """

    id: str
    start: int
    end: int
    old: str
    new: str
    before: str
    after: str
    by: DecidedBy
    may_hold_other_fact: bool


@dataclass(frozen=True, slots=True)
class TextChange(Model):
    """What a repair does to one string of a memory that has a wrong sentence.

    Attributes:
        id: Names exactly this text in `edits`.
        old: The whole text.
        new: The whole text afterwards.
        sentences: The sentences that change. There are none if the text was edited as a whole.
    """

    id: str
    old: str
    new: str
    sentences: tuple[SentenceChange, ...]

    @property
    def is_long(self) -> bool:
        """Whether a preview should show only its `sentences`, which would be hard to find in it."""
        return len(self.old) > _PREVIEW_CHARS_MAX


class Rewriter:
    """Corrects the sentences that a matcher finds.

    An edited text is replaced as a whole. In any other, a wrong sentence gets the `replacement`
    in place of its words, or else the `statement` in place of all of it. Otherwise it is dropped.

    Args:
        matcher: Finds the wrong sentences.
        replacement: The right words.
        statement: The right sentence.
        edits: What replaces some whole texts or wrong sentences, by their ids.
        with_guesses: Whether to correct the sentences that only a judge has named too.

    Raises:
        InvalidRequestError: A right text is not a string, or the replacement has the wrong words.
    """

    def __init__(
        self,
        matcher: Matcher,
        *,
        replacement: str | None = None,
        statement: str | None = None,
        edits: Mapping[str, str] | None = None,
        with_guesses: bool = False,
    ) -> None:
        self._matcher = matcher
        self._words = matcher.splitter.words
        self._replacement = replacement
        self._statement = statement
        self._edits = edits or {}
        self._with_guesses = with_guesses
        if replacement is not None:
            replace_text("", {self._words: replacement})  # For the errors that it raises.
        if not all(isinstance(text, str) for text in self._edits.values()):
            raise InvalidRequestError("the edit of a text must be a string")

    def for_memory(self, edits: Mapping[str, str], *, with_guesses: bool) -> "Rewriter":
        """Return a copy of this rewriter with one memory's `edits` and `with_guesses`."""
        return Rewriter(
            self._matcher,
            replacement=self._replacement,
            statement=self._statement,
            edits=edits,
            with_guesses=with_guesses,
        )

    def is_in(self, value: Any) -> bool:
        """Return whether a JSON value or a `Message` states the claim."""
        return self._matcher.is_in(value)

    def corrected(self, value: Any) -> Any:
        """Return a JSON value with its strings corrected. Keys and numbers never change."""
        return self._rewrite(value, [])

    def changes_in(self, value: Any) -> tuple[TextChange, ...]:
        """Return what `corrected` does to each distinct string with a wrong sentence."""
        changes: list[TextChange] = []
        self._rewrite(value, changes)
        return tuple(dict.fromkeys(changes))

    def _rewrite(self, value: Any, changes: list[TextChange], replies_to: str = "") -> Any:
        if isinstance(value, dict):
            questions = questions_by_field(value)
            return {
                name: self._rewrite(part, changes, questions.get(name, ""))
                for name, part in value.items()
            }
        if isinstance(value, list):
            return [self._rewrite(part, changes) for part in value]
        if not isinstance(value, str):
            return value
        if self._matcher.splitter.is_split_into_strings(value):
            return JSON_STRING.sub(lambda match: self._rewrite_json_string(match, changes), value)
        if not self._matcher.is_in(Reply(value, replies_to)):
            return value
        text_id = self._matcher.splitter.string_id(value, replies_to)
        sentences: list[SentenceChange] = []
        new = self._edits.get(text_id)
        if new is None:
            new = self._rewrite_string(value, replies_to, sentences)
        changes.append(TextChange(id=text_id, old=value, new=new, sentences=tuple(sentences)))
        return new

    def _rewrite_json_string(self, match: re.Match[str], changes: list[TextChange]) -> str:
        """Correct one string of a JSON document, which keeps its layout."""
        is_key = bool(match["colon"])
        if is_key:
            return match[0]
        old = json.loads(match[0])
        new = self._rewrite(old, changes)
        return match[0] if new == old else json.dumps(new, ensure_ascii=False)

    def _rewrite_string(self, string: str, replies_to: str, changes: list[SentenceChange]) -> str:
        # In a very long string, such as a pasted log, many sentences are joined into one passage.
        # Dropping it would lose mostly unrelated text. The rest of the string is left alone too: a
        # change could move the passage's ends, so that its verdict would no longer apply to it.
        for sentence in self._matcher.stating(string):
            if sentence.span.is_passage and self._mended(sentence) is None:
                return string

        parts = []
        position = 0
        # The statement is made once, however many wrong sentences there are.
        has_statement = self._statement is not None and self._statement in string
        for sentence in self._matcher.sentences_of(string, replies_to):
            if not sentence.states or (sentence.by == "judge" and not self._with_guesses):
                continue
            new = self._mended(sentence)
            is_whole = new is None
            if new is None:
                new = "" if has_statement else self._statement or ""
                has_statement = True
            if sentence.span.id in self._edits:
                new, is_whole = self._edits[sentence.span.id], False
            if new == sentence.text:
                continue
            changes.append(_change_of(sentence, new, is_whole=is_whole))

            start, end = sentence.span.start, sentence.span.end
            if not new:
                start, end = _with_separator(string, start, end)
            parts += [string[position:start], new]
            position = max(position, end)
        rest = string[position:]
        if parts and not parts[-1] and not rest:
            return "".join(parts).rstrip()  # The last sentence was dropped.
        return "".join(parts) + rest

    def _mended(self, sentence: JudgedSentence) -> str | None:
        """Return a sentence's new text, or None if all of it must go."""
        if sentence.span.occurrences and self._replacement is not None:
            mended: str = replace_text(sentence.text, {self._words: self._replacement})
            return mended
        if is_json_document(sentence.text):
            return sentence.text  # The application will parse it again, so it must stay valid.
        return None


def _change_of(sentence: JudgedSentence, new: str, *, is_whole: bool) -> SentenceChange:
    start, end = sentence.span.start, sentence.span.end
    return SentenceChange(
        id=sentence.span.id,
        start=start,
        end=end,
        old=sentence.text,
        new=new,
        before=sentence.string[max(start - _CONTEXT_CHARS_MAX, 0) : start],
        after=sentence.string[end : end + _CONTEXT_CHARS_MAX],
        by=sentence.by,
        may_hold_other_fact=is_whole and bool(_CLAUSE_BREAK.search(sentence.text)),
    )


def _with_separator(string: str, start: int, end: int) -> tuple[int, int]:
    """Widen a sentence that is dropped by the spaces after it, or by its line if it is alone."""
    while end < len(string) and string[end] in " \t\r":
        end += 1
    if end < len(string) and string[end] != "\n":
        return start, end

    # It ends its line. A list's mark is short, so there is no need to look far back.
    lookback = max(start - _CONTEXT_CHARS_MAX, 0)
    line_start = max(string.rfind("\n", lookback, start) + 1, lookback)
    lead = string[line_start:start]
    if not lead.strip() or LINE_MARK.fullmatch(lead):
        return line_start, end + 1
    return line_start + len(lead.rstrip()), end
