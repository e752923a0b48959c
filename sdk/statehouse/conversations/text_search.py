"""Finds text in conversations, newest first. There is no index.

The node's search of stored values rules out most threads, and the others are decoded.
"""

import json
import re
import string
import unicodedata
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.model import Message, Placeholder, Step, Thread
from statehouse.conversations.overview import UNREADABLE
from statehouse.conversations.reading import list_paths, read
from statehouse.conversations.threads import find_threads, position_of
from statehouse.errors import InvalidRequestError

_TERMS_MAX: Final = 32
_STEPS_PER_READ: Final = 200
_THREADS_PER_READ: Final = 100
_EXCERPT_LENGTH: Final = 240
_EXCERPT_LEAD: Final = 60
"""An excerpt starts this many characters before the first match."""
_TERM: Final = re.compile(r'"([^"]*)"|([^\s"]+)')
# Markdown's punctuation, which a reader does not see. Only the console has a parser for it.
_MARKS: Final = re.compile(r"\*\*|~~|`|\|(?: ?:?-{2,}:? ?\|)+")
"""Bold, strikethrough and code marks, and the rule below a table's header."""
_LINE_MARKS: Final = re.compile(r"^[ \t]*(?:(?:#{1,6}|[-*+>]) +)+", re.MULTILINE)
"""The start of a heading, a list item or a quote."""
_TABLE_ROW: Final = re.compile(r"^[ \t]*\|.*\|[ \t\r]*$", re.MULTILINE)
_EMPHASIS: Final = re.compile(r"([*_])(?<!\w.)(?!\s)([^*_\n]+)(?<!\s)\1(?!\w)")
_LINK: Final = re.compile(r"\[([^\[\]\n]+)\]\((https?://[^()\s]+)\)")
_WORD: Final = re.compile(r"""[^\x00-\x20\s{}\[\]()<>:,"]{1,64}""")
"""A piece of a term without the characters that a decoder puts between stored strings."""
_DECODER_WORDS: Final = (
    "calls returned true false null nan inf days image node arg unknown error the model reported"
)
"""Decoded text can have these although the stored data does not."""
_PACKED_NUMBER: Final = re.compile(r"[0-9]{1,2}|1[0-2][0-9]")
"""MessagePack stores a number below 128 in one byte, which cannot be searched for."""
_DATE_END: Final = re.compile(r"(?:-[0-9]{0,2}){1,2}$")
"""The month and the day of a `date` are such numbers."""
_WITHOUT_PUNCTUATION: Final = str.maketrans("", "", string.punctuation + "\u2212\u0307")

Excerpt = tuple[tuple[str, bool], ...]
"""Pieces of a text, each with whether it matches."""


class TextQuery:
    """Words and "quoted phrases" that must all occur in one text, in any case.

    Attributes:
        words: The pieces of the terms to search for with `find_text`, ignoring punctuation.

    Raises:
        InvalidRequestError: There are no words, or too many.
    """

    def __init__(self, text: str) -> None:
        terms = {(phrase or word).strip() for phrase, word in _TERM.findall(_plain(text))} - {""}
        if not 0 < len(terms) <= _TERMS_MAX:
            raise InvalidRequestError(f"a search needs 1 to {_TERMS_MAX} words or phrases")
        patterns = [re.escape(term) for term in sorted(terms, key=lambda term: (-len(term), term))]
        self._terms = [re.compile(pattern, re.IGNORECASE) for pattern in patterns]
        self._any_term = re.compile("|".join(patterns), re.IGNORECASE)
        self._whole = _plain(text).strip('"').casefold()
        words = {word for term in terms for word in _WORD.findall(term) if _bare(word)}
        self.words = sorted(words, key=lambda word: (-len(word), word))[:_TERMS_MAX]

    @property
    def stored_words(self) -> list[str]:
        """The words that the stored form of any matching conversation has."""
        words = (_DATE_END.sub("", word) for word in self.words)
        return [
            word
            for word in words
            if _bare(word).lower() not in _DECODER_WORDS
            and not _PACKED_NUMBER.fullmatch(_bare(word))
        ]

    def equals(self, text: str) -> bool:
        """Return whether the query is this whole text."""
        return _plain(text).casefold() == self._whole

    def excerpt(self, text: str) -> Excerpt:
        """Return the text around the first match, or nothing unless every term occurs."""
        text = _plain(text)
        matches = [match for term in self._terms if (match := term.search(text))]
        if len(matches) < len(self._terms):
            return ()
        first = min(matches, key=lambda match: match.start())
        start = max(first.start() - _EXCERPT_LEAD, 0)
        end = max(start + _EXCERPT_LENGTH, first.end())
        pieces, position = [("…" if start else "", False)], start
        for match in self._any_term.finditer(text, start, end):
            pieces += [(text[position : match.start()], False), (match[0], True)]
            position = match.end()
        pieces.append((text[position:end] + ("…" if end < len(text) else ""), False))
        return tuple(piece for piece in pieces if piece[0])


@dataclass(frozen=True, slots=True)
class MatchedText:
    """A text that matches.

    Attributes:
        source: What has the text: a message's role, `state`, `error`, `question`, `answer` or
            `thread`.
        excerpt: The text around the match.
        step: The step that shows it. None for a thread's id, metadata and tags.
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
    """The hits in one conversation.

    Attributes:
        hits: The hits, newest first.
        has_more: Whether the limit left some out.
        is_partial: Whether something could not be read, for example because it is encrypted.
    """

    hits: list[MatchedText] = field(default_factory=list)
    has_more: bool = False
    is_partial: bool = False


class Candidate(NamedTuple):
    """A thread to search. Unless `may_match`, its conversation lacks a word of the query."""

    thread: Thread
    may_match: bool = True


class ScanProgress(NamedTuple):
    """How many stored versions of the next threads the node has searched so far."""

    versions: int


@for_both_clients
async def search_conversation(
    client: Client, agent_id: str, path: str | None, query: TextQuery, limit: int
) -> Matches:
    """Search the messages, tool calls, state, errors, questions and answers of a conversation."""
    matches, seen, paths = Matches(), set(), {""}
    at, before = None, None
    while True:
        page = await resolved(
            read(client, agent_id, at, path=path, limit=_STEPS_PER_READ, before=before)
        )
        if any(inner.earlier for step in _newest_first(page.steps) for inner in step.subgraphs):
            # The limit applies to subgraphs too, and no later page has their earlier steps.
            page = await resolved(
                read(client, agent_id, page.commit_ts, path=path, limit=None, before=before)
            )
        for step in _newest_first(page.steps):
            paths.update(inner.path for inner in step.subgraphs)
            values = [*step.updates.values(), *step.answers, *(i.value for i in step.interrupts)]
            matches.is_partial |= _has_placeholder(values)
            for identity, source, text in _texts_of(step):
                if isinstance(text, Placeholder):
                    matches.is_partial = True
                # A step repeats the messages, errors and questions of its subgraphs.
                elif (excerpt := query.excerpt(text)) and (identity, text) not in seen:
                    if len(matches.hits) == limit:
                        matches.has_more = True
                        return matches
                    seen.add((identity, text))
                    matches.hits.append(MatchedText(source, excerpt, step))
        if not page.earlier:
            break
        at, before = page.commit_ts, page.earlier
    if not (matches.hits or page.path):
        # No step leads to a subagent that has not returned yet, for example.
        stored = await resolved(list_paths(client, agent_id, page.commit_ts))
        matches.is_partial |= not paths.issuperset(stored)
    return matches


@for_both_clients
async def search_thread(
    client: Client, candidate: Candidate, query: TextQuery, limit: int
) -> Matches:
    """Search a thread from `candidates`, including its id, metadata and tags."""
    thread, matches = candidate.thread, Matches()
    try:
        if candidate.may_match:
            matches = await resolved(search_conversation(client, thread.agent_id, "", query, limit))
    except UNREADABLE:
        matches.is_partial = True
    values = (value for values in thread.metadata.values() for value in values)
    # Only whole values count, because any short number occurs in some UUID.
    label = next(filter(query.equals, [thread.thread_id, *values, *thread.tags]), None)
    if label and not matches.hits:
        matches.hits.append(MatchedText("thread", ((label, True),)))
    return matches


async def candidates(
    client: Client, query: TextQuery, cursor: str | None = None, **filters: Any
) -> AsyncGenerator[Candidate | ScanProgress, None]:
    """Yield a candidate for each of `threads_to_search`, and progress while the node searches."""
    words, may_match = query.stored_words, dict[str, bool]()
    async with aclosing(threads_to_search(client, cursor, **filters)) as threads:
        while page := await _next_page(threads):
            if words:
                agent_ids = {thread.agent_id for thread in page}
                async with aclosing(_scan(client, words, agent_ids, may_match)) as scan:
                    async for progress in scan:
                        yield progress
            for thread in page:
                yield Candidate(thread, may_match.get(thread.agent_id, True))


async def _next_page(threads: AsyncIterator[Thread]) -> list[Thread]:
    page: list[Thread] = []
    while len(page) < _THREADS_PER_READ and (thread := await anext(threads, None)):
        page.append(thread)
    return page


async def _scan(
    client: Client, words: list[str], agent_ids: set[str], may_match: dict[str, bool]
) -> AsyncGenerator[ScanProgress, None]:
    """Record which agents ever stored all the words, or could not be searched by the node."""
    found, unsearched, versions = defaultdict[str, set[int]](set), set[str](), 0
    search = client.find_text(
        words, agent_ids=agent_ids, history=True, commits=False, ignore_punctuation=True
    )
    async with aclosing(each(search)) as pages:
        async for page in pages:
            for match in page.matches:
                found[match.agent_id].update(match.texts)
            unsearched.update(row.agent_id for row in page.unsearchable if row.reason == "opaque")
            unsearched.update(agent_ids if page.is_limited else ())
            versions += page.searched
            yield ScanProgress(versions)
    for agent_id in agent_ids:
        may_match[agent_id] = agent_id in unsearched or len(found[agent_id]) == len(words)


async def threads_to_search(
    client: Client, cursor: str | None = None, **filters: Any
) -> AsyncGenerator[Thread, None]:
    """Yield the threads that match the filters of `find_threads`, each once, newest first.

    A thread that becomes active moves ahead of the scan, so those come last.
    """
    newest = await resolved(find_threads(client, limit=1, **filters))
    if not newest:
        return
    seen = set()
    async for thread in _all_threads(client, cursor, filters):
        seen.add(thread.agent_id)
        yield thread
    async for thread in _all_threads(client, None, filters):
        if position_of(thread) <= position_of(newest[0]):
            return
        if thread.agent_id not in seen:
            yield thread


async def _all_threads(
    client: Client, cursor: str | None, filters: dict[str, Any]
) -> AsyncGenerator[Thread, None]:
    while True:
        page = await resolved(
            find_threads(client, limit=_THREADS_PER_READ, cursor=cursor, **filters)
        )
        for thread in page:
            yield thread
        if len(page) < _THREADS_PER_READ:
            return
        cursor = page[-1].cursor


def _newest_first(steps: Iterable[Step]) -> Iterator[Step]:
    for step in reversed(list(steps)):
        for subgraph in reversed(step.subgraphs):
            yield from _newest_first(subgraph.steps)
        yield step


def _texts_of(step: Step) -> Iterator[tuple[str, str, str]]:
    """Yield the identity, the source and the content of each text in a step, last first."""
    if step.error:
        yield "error", "error", step.error
    for interrupt in step.interrupts:
        yield interrupt.id or step.id, "question", _text_of(interrupt.value)
    for name, value in step.updates.items():
        yield name, "state", _text_of(value)
    for message in reversed(step.messages):
        yield message.id or step.id, message.role, _content_of(message)
    for answer in reversed(step.answers):
        yield step.id, "answer", _text_of(answer)


def _has_placeholder(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_placeholder, value.values() if isinstance(value, dict) else value))
    return isinstance(value, Placeholder)


def _content_of(message: Message) -> str:
    if isinstance(message.text, Placeholder):
        return message.text
    tool = f"{message.name} returned" if message.role == "tool" and message.name else ""
    calls = [f"calls {call.name} {_text_of(call.arguments)}" for call in message.tool_calls]
    return "\n".join([tool, message.reasoning, message.text, *calls])


def _text_of(value: Any) -> str:
    """Like JSON, but strings are not escaped, so that a phrase can span a line break."""
    match value:
        case str():
            return value
        case dict():
            fields = (f"{name}: {_text_of(item)}" for name, item in value.items())
            return f"{{{', '.join(fields)}}}"
        case list():
            return f"[{', '.join(map(_text_of, value))}]"
    return json.dumps(value)


def _bare(word: str) -> str:
    """Return what `find_text` compares of a word, apart from its case."""
    word = unicodedata.normalize("NFKD", word).translate(_WITHOUT_PUNCTUATION)
    kept = (char for char in word if not unicodedata.category(char).startswith(("P", "Cf")))
    return "".join("".join(kept).split())


def _plain(text: str) -> str:
    text = _MARKS.sub("", unicodedata.normalize("NFC", text))
    text = _TABLE_ROW.sub(lambda row: row[0].replace("|", " "), _LINE_MARKS.sub("", text))
    return " ".join(_LINK.sub(r"\1 (\2)", _EMPHASIS.sub(r"\2", text)).split())
