"""Describes the memories behind an answer: their text, their authors, and a guess at an order.

Which memory an answer relied on is not recorded, and with a real model no order was reliable. So
callers show every memory, and call the order a guess.
"""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from statehouse._shared.selection.words import STOP_WORDS
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.text_matching import WORD, words_in
from statehouse.conversations._attribution.attribution import written_by
from statehouse.conversations._decoding.tagging import Labels
from statehouse.conversations._formats.content import is_unreadable
from statehouse.conversations._threads.reading import read_page
from statehouse.conversations._threads.redaction import redacted_value
from statehouse.conversations._threads.thread_customers import read_customers
from statehouse.conversations._threads.threads import labels_at
from statehouse.conversations.customers import CustomerId
from statehouse.conversations.model import (
    CALLING_THREAD,
    IMPORT_REASON,
    UNRECORDED,
    AgentCommit,
    Conversation,
    Message,
    Placeholder,
    Step,
)
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.models import ABSENT
from statehouse.models.events import TRUNCATED, Metadata, Read

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

ORDER_NOTICE: Final = (
    "The order is a guess: by the words shared with the answer but not the question, then by"
    " search rank."
)

UNRECORDED_NOTICE: Final = (
    "There may be other readers: a read is recorded only with a step of a stored thread, or with a"
    " write that follows it."
)

_VERSIONS_COMPARED_MAX: Final = 100

_TURN_LOOKBACK_STEPS: Final = (16, 256)
"""How many steps to search for a turn's question: first a few, which usually suffices."""

_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)

_TEXT_FIELDS: Final = ("", "text", "content", "memory")
"""The names of fields that are not worth showing, because they only say that text follows."""

_INHERITED_NAME_MAX: Final = 100
"""Those fields repeat the name around them, so a long name is cut to this many characters."""

_ELLIPSIS: Final = "..."


@dataclass(frozen=True, slots=True)
class TurnInputs:
    """What a turn had received by the time of one of its steps. Any of it may have caused a write.

    Attributes:
        question: The user's last message, or "" if there is none or it cannot be read.
        tool_results: The results of tools since then, up to and including the step's own.
    """

    question: str = ""
    tool_results: tuple[Message, ...] = ()


class TextPart(NamedTuple):
    """A piece of a memory's text, and whether it consists of words that the answer has too."""

    text: str
    is_shared: bool


class _Span(NamedTuple):
    """The characters of a text from `start` up to, but not including, `end`."""

    start: int
    end: int

    def contains(self, other: _Span) -> bool:
        return self.start <= other.start and other.end <= self.end


@dataclass(frozen=True, slots=True)
class MemoryLine:
    """A version of a memory that was read for an answer, described for display.

    Attributes:
        read: The version.
        text: Its value as one line, or a `Placeholder` that says why there is none.
        shared_words: The case-folded words that it shares with the answer but not the question,
            except those such as "a" and "the".
        writer: The step or else the commit that wrote it, if the caller may read that.
        other_users: The users of the thread that wrote it, except those of the answer's thread.
    """

    read: Read
    text: str
    shared_words: frozenset[str] = frozenset()
    writer: AgentCommit | None = None
    other_users: tuple[CustomerId, ...] = ()

    def parts(self, width_max: int = 200) -> list[TextPart]:
        """Split the text into pieces, each with whether to highlight it.

        A longer text is cut to the `width_max` characters that have the most shared words.
        """
        shared_spans = []
        first_spans: dict[str, _Span] = {}
        for match in WORD.finditer(self.text):
            word = match.group().casefold()
            if word in self.shared_words:
                span = _Span(match.start(), match.end())
                shared_spans.append(span)
                first_spans.setdefault(word, span)
        window = _best_window(list(first_spans.values()), len(self.text), width_max)
        highlights = _join_adjacent(span for span in shared_spans if window.contains(span))

        parts = []
        if window.start > 0:
            parts.append(TextPart(_ELLIPSIS, is_shared=False))
        position = window.start
        for span in highlights:
            parts.append(TextPart(self.text[position : span.start], is_shared=False))
            parts.append(TextPart(self.text[span.start : span.end], is_shared=True))
            position = span.end
        rest = self.text[position : window.end]
        if window.end < len(self.text):
            rest += _ELLIPSIS
        parts.append(TextPart(rest, is_shared=False))
        return [part for part in parts if part.text]


def _best_window(words: Sequence[_Span], text_length: int, width: int) -> _Span:
    """Return the part of a text, `width` characters wide, that contains the most of these words.

    The candidates begin at the start of the text, or shortly before one of the words, so that the
    word has some context. The earliest of the best wins. For example, with a width of 80 and words
    at 300 and 340, the window begins at 290.
    """
    margin = width // 8
    last_start = max(text_length - width, 0)
    starts = {0}
    for word in words:
        starts.add(min(max(word.start - margin, 0), last_start))
    windows = [_Span(start, start + width) for start in sorted(starts)]

    # The words are in order and do not overlap, so those in a window are consecutive.
    word_starts = [word.start for word in words]
    word_ends = [word.end for word in words]

    def word_count(window: _Span) -> int:
        return max(bisect_right(word_ends, window.end) - bisect_left(word_starts, window.start), 0)

    return max(windows, key=word_count)


def _join_adjacent(spans: Iterable[_Span]) -> list[_Span]:
    """Join the words that at most one character separates, so that a phrase is one highlight."""
    joined: list[_Span] = []
    for span in spans:
        if joined and span.start - joined[-1].end <= 1:
            joined[-1] = _Span(joined[-1].start, span.end)
        else:
            joined.append(span)
    return joined


def in_guessed_order(lines: Iterable[MemoryLine]) -> list[MemoryLine]:
    """Sort memories by a guess at how much the answer relied on each.

    The rule: first by the number of words that a memory shares with the answer but not with the
    question, because the model must have taken those from somewhere else. Then by search rank. For
    example, after "How long do refunds take?" and "Refunds take 90 days", the memory "refund
    window: 90 days" shares two words, and precedes "refunds take a form", which shares none.
    """

    def order(line: MemoryLine) -> tuple[int, int]:
        # A memory that was requested by name has rank 0, and counts as a first search result.
        rank = max(line.read.rank, 1)
        return -len(line.shared_words), rank

    return sorted(lines, key=order)


@for_both_clients
async def memory_line(
    client: AsyncStatehouse, read: Read, *, question: str, answer: str, users: Sequence[CustomerId]
) -> MemoryLine:
    """Describe a version that an answer read. `users` are those of the answer's thread."""
    if not read.version:
        return MemoryLine(read, text=Placeholder("<absent>"))
    scoped: Any = client.with_options(namespace=read.namespace)
    text = await text_of_version(scoped, read)
    line = MemoryLine(read, text=text)
    if not isinstance(text, Placeholder):
        new_in_answer = words_in(answer) - words_in(question) - STOP_WORDS
        line = replace(line, shared_words=words_in(text) & new_in_answer)

    try:
        writer = await written_by(scoped, read.agent_id, read.key, read.version)
        if writer is None:
            return line
        write = await _metadata_of_write(scoped, read)
        if write is None:
            return line
        authors = await authors_of(scoped, writer, write)
    except _READ_ERRORS:
        return line
    other_users = tuple(author for author in authors if not any(map(author.may_be, users)))
    return replace(line, writer=writer, other_users=other_users)


async def text_of_version(client: AsyncStatehouse, read: Read) -> str:
    """Return the value that was read as one line, or a `Placeholder` that says why it cannot."""
    if not read.commit_ts:
        return Placeholder.of("trimmed")
    try:
        record = await client.get_state(read.agent_id, read.key, at=read.commit_ts)
    except TrimmedError:
        return Placeholder.of("trimmed")
    except (NotFoundError, PermissionDeniedError):
        return Placeholder("<not readable>")
    if record.erased:
        return Placeholder.of("erased")
    if not record.exists:
        return Placeholder("<deleted>")
    return text_of(redacted_value(read.key, record.value))


async def _metadata_of_write(client: AsyncStatehouse, read: Read) -> Metadata | None:
    """Return the metadata of the commit that wrote the version that was read.

    Returns None if the agent's name has been reused, because the same version number then belongs
    to a different write.
    """
    versions = client.history(
        read.agent_id, read.key, after_version=read.version - 1, limit=1, preview_bytes=0
    )
    rows = [row async for row in versions]
    if rows and rows[0].commit_ts == read.commit_ts:
        return rows[0].metadata
    return None


def text_of(value: Any) -> str:
    """Return a value as one line: its text, or `name: value` for each field."""
    if isinstance(value, dict) and value.keys() == {"kind", "content"}:  # LangMem's envelope.
        value = value["content"]
    text = "; ".join(_fields(value, name=""))
    return " ".join(text.split())


def _fields(value: Any, name: str) -> Iterator[str]:
    """Yield `name: value` for each field of a value, with nested fields flattened.

    A field in `_TEXT_FIELDS` takes the name of the field around it. For example,
    `{"diet": {"text": "vegan"}, "tags": ["a", "b"]}` yields `diet: vegan` and `tags: a, b`.
    """
    if isinstance(value, dict) and value:
        for inner_name, inner_value in value.items():
            shown_name = name[:_INHERITED_NAME_MAX] if inner_name in _TEXT_FIELDS else inner_name
            yield from _fields(inner_value, shown_name)
        return
    if isinstance(value, list) and value:
        item_texts: list[str] = []
        for item in value:
            item_texts.extend(_fields(item, name=""))
        text = ", ".join(item_texts)
    elif isinstance(value, bytes):
        text = f"<{len(value)} bytes>"
    elif isinstance(value, str):
        text = value
    else:
        text = json.dumps(value)
    yield f"{name}: {text}" if name else text


@for_both_clients
async def thread_users(
    client: AsyncStatehouse, agent_id: str, at: int | None = None
) -> tuple[CustomerId, ...]:
    """Return a thread's users; none if it has none, or the caller may not read it."""
    with suppress(*_READ_ERRORS):
        _, labels = await labels_at(client, agent_id, at, Labels())
        return await read_customers(client, agent_id, labels.redacted().metadata, at)
    return ()


@for_both_clients
async def authors_of(
    client: AsyncStatehouse, writer: AgentCommit, write: Metadata | None = None
) -> tuple[CustomerId, ...]:
    """Return the users of the thread that `written_by` found, or else of one that called it.

    `write` is the metadata of the store write, which names those threads.
    """
    scoped: Any = client.with_options(namespace=writer.namespace)
    # Where to look, in order: an agent, and a commit or None for now.
    candidates: list[tuple[str, int | None]] = []
    if writer.steps:
        candidates.append((writer.agent_id, applied_at(writer.steps[-1])))
        # A thread gets its user with its first checkpoint, which may follow its first step.
        candidates.append((writer.agent_id, None))
    extra = (write or writer.metadata).extra
    for name in (CALLING_THREAD, "thread_id"):
        if extra.get(name):
            candidates.append((extra[name], None))

    for agent_id, at in candidates:
        with suppress(InvalidRequestError):  # Anyone can write metadata, so the id may be invalid.
            users = await thread_users(scoped, agent_id, at)
            if users:
                return tuple(users)
    return ()


def has_unknown_sources(write: Metadata) -> bool:
    """Return whether a commit may be based on reads besides those that it records."""
    return UNRECORDED in write.extra or TRUNCATED in write.extra or write.reason == IMPORT_REASON


@for_both_clients
async def replaced_value(client: AsyncStatehouse, read: Read) -> Any:
    """Return the last different value that a key had before the version that was read, or ABSENT.

    Versions that repeat the value, as a backfill of vectors does, are skipped. For example, if
    version 1 is "30 days" and versions 2 and 3 are "90 days", then version 3 replaced "30 days".
    """
    if read.version < 2 or not read.commit_ts:
        return ABSENT
    versions = client.with_options(namespace=read.namespace).history(
        read.agent_id,
        read.key,
        reverse=True,
        after_version=read.version + 1,
        limit=_VERSIONS_COMPARED_MAX,
    )
    value_read = ABSENT
    with suppress(*_READ_ERRORS):
        async with aclosing(versions) as stream:
            async for row in stream:
                if row.erased or row.trimmed:
                    break
                if row.version == read.version:
                    if row.commit_ts != read.commit_ts:  # The agent's name has been reused.
                        break
                    value_read = row.value if row.exists else ABSENT
                elif row.exists and row.value != value_read:
                    return row.value
    return ABSENT


@for_both_clients
async def turn_inputs(client: AsyncStatehouse, commit: AgentCommit) -> TurnInputs:
    """Return the user's last message before a commit's step, and the tool results since."""
    inputs = TurnInputs()
    if not commit.steps:
        return inputs
    step = commit.steps[-1]
    scoped: Any = client.with_options(namespace=commit.namespace)
    with suppress(*_READ_ERRORS):
        for limit in _TURN_LOOKBACK_STEPS:
            request = read_page(
                scoped,
                commit.agent_id,
                at=applied_at(step),
                path=step.path or None,
                limit=limit,
                with_abandoned=False,
            )
            page = await request
            messages = _messages_leading_to(step, page)
            inputs = _inputs_of_last_turn(messages)
            if inputs.question or page.earlier is None or any(map(is_unreadable, messages)):
                break
    return inputs


def _inputs_of_last_turn(messages: Sequence[Message]) -> TurnInputs:
    """Return the user's last text among some messages, and the tool results after it."""
    question = ""
    tool_results: list[Message] = []
    for message in messages:
        if message.role == "user" and message.text and not message.is_internal:
            question = message.text
            tool_results.clear()
        elif is_unreadable(message):  # It may be a later question.
            question = ""
            tool_results.clear()
        elif message.role == "tool":
            tool_results.append(message)
    return TurnInputs(question=question, tool_results=tuple(tool_results))


def _messages_leading_to(step: Step, page: Conversation) -> list[Message]:
    """Return the messages of a page that a step can have seen, oldest first."""
    messages: list[Message] = []
    for earlier_step in _without_concurrent_turns(step, page.steps):
        messages.extend(earlier_step.messages)

    # One step can hold an answer and then the user's next message, as with a node that answers and
    # then asks for input. That message came after the step's work, so it did not lead to it.
    if any(message.role != "user" for message in step.messages):
        while messages and messages[-1].role == "user" and messages[-1].step_id == step.id:
            messages.pop()

    has_question = any(message.role == "user" for message in messages)
    if step.path and not has_question:
        # A subgraph inherits its caller's messages. They are in its state, but in none of its
        # steps.
        messages = []
        for message in page.messages:
            if message.step_id != step.id or message.role == "tool":
                messages.append(message)
    return messages


def _without_concurrent_turns(step: Step, steps: Sequence[Step]) -> list[Step]:
    """Leave out the steps of other runs that were stored after a step's own run began.

    For example, of the steps A1, B1, C1, B2, where the letter is the run, those that led to B2 are
    A1, B1 and B2. Without run ids, nothing is left out.
    """
    kept = []
    has_run_begun = False
    for other in steps:
        is_own_run = bool(step.run_id) and other.run_id == step.run_id
        has_run_begun = has_run_begun or is_own_run
        if is_own_run or not has_run_begun:
            kept.append(other)
    return kept


def applied_at(step: Step) -> int:
    """Return the first commit whose state includes the result of a step.

    LangGraph commits a node's result first, and then the checkpoint that applies it.
    """
    if step.resume is None:
        return step.commit_ts
    return max(step.commit_ts, step.resume.commit_ts)
