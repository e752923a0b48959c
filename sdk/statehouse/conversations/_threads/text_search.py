"""Finds text in conversations, newest first.

Decoding a thread takes many reads, so a search of all threads has two stages:

1. `scan_threads` asks the node for the threads whose extracted text has all terms of the query.
2. `search_thread` decodes one of those, and applies the query to each of its texts.

The first stage must never rule out a thread with a value in which the second would find something.
Both decode texts with `_shared.selection.json_escapes`, and fold them with `text_folding`.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args

from statehouse._shared.selection.json_escapes import json_spellings
from statehouse._shared.selection.text_folding import fold, fold_character
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.text_matching import as_read, pieces_for_node, term_spans
from statehouse.conversations._decoding.shared_reads import read_together
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.overview import UNREADABLE
from statehouse.conversations._threads.reading import find_conversation
from statehouse.conversations.model import (
    Conversation,
    Message,
    Placeholder,
    PlaceholderReason,
    Step,
    Thread,
)
from statehouse.errors import InvalidRequestError
from statehouse.limits import SEARCH_TEXTS_MAX

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_TERMS_MAX: Final = 32
_TERM_CHARS_FOR_NODE: Final = 256
"""This many characters always fit in the node's limit for a text."""
_STEPS_PER_READ: Final = 200
_EXCERPT_LENGTH: Final = 240
_EXCERPT_LEAD: Final = 60
"""An excerpt starts this many characters before the first match."""
_ANCHORS_MAX: Final = 1000
_TERM: Final = re.compile(r'"(?P<phrase>[^"]*)"|(?P<word>[^\s"]+)')
_PLACEHOLDER: Final = re.compile(rf"<(?:{'|'.join(get_args(PlaceholderReason))})(?:: [^<>]*)?>")
"""Matches a `Placeholder` that has become a part of a longer text."""

Excerpt = tuple[tuple[str, bool], ...]
"""Pieces of a text, each with whether it matches."""


class TextQuery:
    """Words and "quoted phrases" that must all occur in one text.

    Case, accents and typographic punctuation do not matter.

    Attributes:
        words: The pieces of the terms to search for with `find_text`, ignoring punctuation.
        terms: The words and phrases to search for with `scan_threads`.

    Raises:
        InvalidRequestError: There are no words, or too many.
    """

    def __init__(self, text: str) -> None:
        text = fold(as_read(text))
        terms = set()
        for match in _TERM.finditer(text):
            if term := (match["word"] or match["phrase"]).strip():
                terms.add(term)
        if not 0 < len(terms) <= _TERMS_MAX:
            raise InvalidRequestError(f"a search needs 1 to {_TERMS_MAX} words or phrases")
        self._terms = sorted(terms)
        self._whole = text.strip('"')
        # Leaving out a word is safe: the node then rules out fewer threads.
        self.words = pieces_for_node(terms)[:SEARCH_TEXTS_MAX]
        starts = [term[:_TERM_CHARS_FOR_NODE] for term in self._terms]
        self.terms = [term for term in starts if pieces_for_node([term])]

    def equals(self, text: str) -> bool:
        """Return whether the query is this whole text."""
        return fold(as_read(text)) == self._whole

    def excerpt(self, text: str, *, is_typed: bool = False) -> Excerpt:
        """Return the text around the first match, or nothing unless every term occurs.

        A text that a person has typed keeps what only looks like Markdown.
        """
        spelling, _ = self._matching_spelling(text, is_typed)
        return self._around_first_match(spelling) if spelling else ()

    def closest_excerpt(self, text: str, *, is_typed: bool = False) -> tuple[Excerpt, bool]:
        """Like `excerpt`, but return the part with the most terms, and whether it has them all.

        In a long prompt, the first match of `allergic to nuts` is some unrelated "to". So the
        candidates are the query as it was typed, or else each occurrence of its longest term.
        """
        spelling, folded = self._matching_spelling(text, is_typed)
        if not spelling:
            return (), False
        anchor = self._whole if self._whole in folded else max(self._terms, key=len)
        best_count, best_start, best_end = 0, 0, 0
        for match in islice(re.finditer(re.escape(anchor), folded), _ANCHORS_MAX):
            start = max(match.start() - _EXCERPT_LEAD, 0)
            end = match.end() + max(_EXCERPT_LEAD, len(self._whole))
            count = sum(term in folded[start:end] for term in self._terms)
            if count > best_count:
                best_count, best_start, best_end = count, start, end
            if count == len(self._terms):
                break
        if len(folded) != len(spelling):  # For example, `ß` is folded to `ss`.
            ends = list(accumulate(map(len, map(fold_character, spelling))))
            best_start, best_end = bisect_right(ends, best_start), bisect_right(ends, best_end)
        return self._highlighted(spelling, best_start, best_end), best_count == len(self._terms)

    def _matching_spelling(self, text: str, is_typed: bool) -> tuple[str, str]:
        """Return a text as a reader sees it, and folded. Both are empty if it lacks a term."""
        # Nobody wrote the words in `<unsupported: 12 bytes>`, so a search for "bytes" skips them.
        text = _PLACEHOLDER.sub(" … ", text)
        match = self._first_with_terms(map(as_read, json_spellings(text)))
        if match and is_typed:
            match = self._first_with_terms([" ".join(text.split())]) or match
        return match or ("", "")

    def _first_with_terms(self, spellings: Iterable[str]) -> tuple[str, str] | None:
        for spelling in spellings:
            folded = fold(spelling)
            if all(term in folded for term in self._terms):
                return spelling, folded
        return None

    def _around_first_match(self, text: str) -> Excerpt:
        first_start, first_end = next(term_spans(self._terms, text))
        start = max(first_start - _EXCERPT_LEAD, 0)
        end = max(start + _EXCERPT_LENGTH, first_end)
        return self._highlighted(text, start, end)

    def _highlighted(self, text: str, start: int, end: int) -> Excerpt:
        pieces = []
        if start > 0:
            pieces.append(("…", False))
        shown, position = text[start:end], 0
        for match_start, match_end in term_spans(self._terms, shown):
            if position < match_start:
                pieces.append((shown[position:match_start], False))
            pieces.append((shown[match_start:match_end], True))
            position = match_end
        rest = shown[position:]
        if end < len(text):
            rest += "…"
        if rest:
            pieces.append((rest, False))
        return tuple(pieces)


@dataclass(frozen=True, slots=True)
class MatchedText:
    """A text that matches a query.

    Attributes:
        source: What has the text: a message's role, `state`, `error`, `question`, `answer` or
            `thread`.
        excerpt: The text around the match.
        step: The step that shows it. None for a thread's id, metadata, tags and initial state.
    """

    source: str
    excerpt: Excerpt
    step: Step | None = None

    @property
    def text(self) -> str:
        """The excerpt without its highlights."""
        return "".join(text for text, _ in self.excerpt)


@dataclass(slots=True)
class Matches:
    """The result of searching one conversation.

    Attributes:
        hits: The texts that match, newest first.
        has_more: Whether the limit left some out.
        is_partial: Whether something could not be read, for example because it is encrypted.
    """

    hits: list[MatchedText] = field(default_factory=list)
    has_more: bool = False
    is_partial: bool = False


@for_both_clients
async def search_thread(
    client: AsyncStatehouse, thread: Thread, query: TextQuery, limit: int
) -> Matches:
    """Search a thread, including its id, metadata and tags."""
    (matches,) = await search_threads(client, [thread], query, limit)
    return matches


@for_both_clients
async def search_threads(
    client: AsyncStatehouse, threads: Sequence[Thread], query: TextQuery, limit: int
) -> list[Matches]:
    """Like `search_thread` for each thread, with requests that they share."""
    return await read_together(client, threads, partial(_search_thread, query, limit))


async def _search_thread(query: TextQuery, limit: int, source: Source, thread: Thread) -> Matches:
    try:
        matches = await _search_path(source, "", query, limit, thread.framework)
    except UNREADABLE:
        matches = Matches(is_partial=True)
    if not matches.hits and (label := _matching_label(thread, query)):
        matches.hits.append(MatchedText("thread", excerpt=((label, True),)))
    return matches


def _matching_label(thread: Thread, query: TextQuery) -> str | None:
    """Return the thread's id, metadata value or tag that is the whole query, if there is one.

    A part of a label does not count, because any short number, such as 42, occurs in some UUID.
    """
    labels = [thread.thread_id]
    for values in thread.metadata.values():
        labels += values
    labels += thread.tags
    for label in labels:
        if query.equals(label):
            return label
    return None


@for_both_clients
async def search_conversation(
    client: AsyncStatehouse, agent_id: str, path: str | None, query: TextQuery, limit: int
) -> Matches:
    """Search the messages, tool calls, state, errors, questions and answers of a conversation."""
    source = Source(client, agent_id, (await client.as_of(None, agent_id)).commit_ts)
    return await _search_path(source, path, query, limit)


async def _search_path(
    source: Source, path: str | None, query: TextQuery, limit: int, framework: str | None = None
) -> Matches:
    decoder, paths, path = await find_conversation(source, path, framework)
    read = partial(decoder.read_with_abandoned, source, paths, path)
    collector = _Collector(query, limit)
    matches = collector.matches
    searched_paths = {""}
    before = None
    while True:
        page = await read(_STEPS_PER_READ, before)
        # The limit also cuts subgraphs, and no other page has their earlier steps.
        if _has_cut_subgraph(page):
            page = await read(None, before)
        steps = list(_newest_first(page.all_steps))
        collector.search_steps(steps)
        if matches.has_more:
            return matches
        for step in steps:
            searched_paths.update(subgraph.path for subgraph in step.subgraphs)
        if not (before := page.earlier):
            break
    collector.search_initial_state(await decoder.initial_state(source))
    is_main_conversation = not page.path
    # No step leads to a subagent that has not returned yet, so its messages were not searched.
    if is_main_conversation and not matches.hits and not searched_paths.issuperset(paths):
        matches.is_partial = True
    return matches


def _has_cut_subgraph(page: Conversation) -> bool:
    for step in _newest_first(page.all_steps):
        if any(subgraph.earlier for subgraph in step.subgraphs):
            return True
    return False


def _newest_first(steps: Sequence[Step]) -> Iterator[Step]:
    """Yield steps in reverse, each after those of its subgraphs."""
    for step in reversed(steps):
        for subgraph in reversed(step.subgraphs):
            yield from _newest_first(subgraph.steps)
        yield step


class _Passage(NamedTuple):
    """One text of a conversation. All terms of a query must occur in the same passage."""

    identity: str
    """Tells it apart from others with the same text, such as the id of a message."""
    source: str
    """As in `MatchedText`."""
    text: str
    is_partial: bool = False
    """Whether it, or a part of it, could not be read."""

    @classmethod
    def of_value(cls, identity: str, source: str, value: Any) -> _Passage:
        return cls(identity, source, text_of_value(value), is_partial=_has_placeholder(value))


class _Collector:
    """Gathers the passages that match a query, up to a limit."""

    def __init__(self, query: TextQuery, limit: int) -> None:
        self.matches = Matches()
        self._query = query
        self._limit = limit
        self._listed: set[tuple[str, str]] = set()

    def search_steps(self, steps: Sequence[Step]) -> None:
        for step in steps:
            for passage in _passages_of(step):
                self._search(passage, step)
                if self.matches.has_more:
                    return

    def search_initial_state(self, state: Mapping[str, Any]) -> None:
        for name, value in state.items():
            self._search(_Passage.of_value(name, "state", value), step=None)

    def _search(self, passage: _Passage, step: Step | None) -> None:
        if passage.is_partial:
            self.matches.is_partial = True
        # A step repeats the messages, errors and questions of its subgraphs.
        if (passage.identity, passage.text) in self._listed:
            return
        excerpt = self._query.excerpt(passage.text, is_typed=passage.source == "user")
        if not excerpt:
            return
        if len(self.matches.hits) == self._limit:
            self.matches.has_more = True
            return
        self._listed.add((passage.identity, passage.text))
        self.matches.hits.append(MatchedText(passage.source, excerpt, step))


def _passages_of(step: Step) -> Iterator[_Passage]:
    """Yield the texts of a step, in reverse of the order in which they came about."""
    if step.error:
        yield _Passage.of_value("error", "error", step.error)
    for interrupt in step.interrupts:
        yield _Passage.of_value(interrupt.id or step.id, "question", interrupt.value)
    for name, value in step.updates.items():
        yield _Passage.of_value(name, "state", value)
    for message in reversed(step.messages):
        is_unreadable = isinstance(message.text, Placeholder)
        text = text_of_message(message)
        yield _Passage(message.id or step.id, message.role, text, is_partial=is_unreadable)
    for answer in reversed(step.answers):
        yield _Passage.of_value(step.id, "answer", answer)


def text_of_message(message: Message) -> str:
    """Return all that a message says. It adds only punctuation, which the node ignores."""
    lines = []
    if message.role == "tool" and message.name:
        lines.append(f"{message.name}:")
    lines += [message.reasoning, message.text, message.artifact]
    for call in message.tool_calls:
        lines.append(f"{call.name}({text_of_value(call.arguments)})")
    return "\n".join(lines)


def text_of_value(value: Any) -> str:
    """Return a value much like JSON, but with plain strings, so that a phrase can span lines."""
    match value:
        case str():
            return value
        case dict():
            fields = [f"{name}: {text_of_value(item)}" for name, item in value.items()]
            return "{" + ", ".join(fields) + "}"
        case list():
            return "[" + ", ".join(map(text_of_value, value)) + "]"
    return json.dumps(value)


def _has_placeholder(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_placeholder, value.values()))
    if isinstance(value, list):
        return any(map(_has_placeholder, value))
    return isinstance(value, Placeholder)
