"""Describes the memories behind an answer: their text, their authors, and a guess at an order.

Which memory an answer relied on is not recorded, and with a real model no order was reliable. So
callers show every memory, and call the order a guess.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, Final

from statehouse import ABSENT
from statehouse._text_matching import WORD, words_in
from statehouse.conversations.attribution import written_by
from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.model import (
    CALLING_THREAD,
    IMPORT_REASON,
    UNRECORDED,
    AgentCommit,
    Message,
    Placeholder,
    Step,
)
from statehouse.conversations.reading import read as read_conversation
from statehouse.conversations.redaction import redacted_value
from statehouse.conversations.tagging import Labels
from statehouse.conversations.threads import labels_at
from statehouse.conversations.users import User, users_of
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.models.events import TRUNCATED, Metadata, Read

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
_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)
_TEXT_FIELDS: Final = ("", "text", "content", "memory")


@dataclass(frozen=True, slots=True)
class Turn:
    """What had entered a conversation, in the turn of a step. Any of it may have caused a write.

    Attributes:
        question: The user's last message, or "" if there is none or it cannot be read.
        tool_results: The results of tools since then, up to and including the step's own.
    """

    question: str = ""
    tool_results: tuple[Message, ...] = ()


@dataclass(frozen=True, slots=True)
class MemoryLine:
    """A version that an answer read.

    Attributes:
        read: The version.
        text: Its value as one line, or a `Placeholder` that says why there is none.
        shared_words: The case-folded words that it shares with the answer but not the question.
        writer: The step or else the commit that wrote it, if the caller may read that.
        other_users: The users of the thread that wrote it, except those of the answer's thread.
    """

    read: Read
    text: str
    shared_words: frozenset[str] = frozenset()
    writer: AgentCommit | None = None
    other_users: tuple[User, ...] = ()

    def parts(self, width_max: int = 200) -> list[tuple[str, bool]]:
        """Split the text into pieces, each with whether to highlight it.

        A longer text is cut to the `width_max` characters that have the most shared words.
        """
        found = [
            (match.span(), word)
            for match in WORD.finditer(self.text)
            if (word := match[0].casefold()) in self.shared_words
        ]
        start = _best_start(found, len(self.text), width_max)
        end = start + width_max
        spans: list[tuple[int, int]] = []
        for (first, last), _ in found:
            if start <= first and last <= end:
                is_adjacent = spans and first - spans[-1][1] <= 1
                spans.append((spans.pop()[0] if is_adjacent else first, last))
        parts, position = [("..." * bool(start), False)], start
        for first, last in spans:
            parts += [(self.text[position:first], False), (self.text[first:last], True)]
            position = last
        parts.append((self.text[position:end] + "..." * (end < len(self.text)), False))
        return [part for part in parts if part[0]]


def _best_start(found: Sequence[tuple[tuple[int, int], str]], length: int, width: int) -> int:
    """Return where the window with the most distinct words begins. The earliest wins."""
    margin = width // 8
    firsts = {word: span for span, word in reversed(found)}.values()
    starts = sorted({0, *(max(min(first - margin, length - width), 0) for first, _ in firsts)})
    return max(starts, key=lambda at: sum(at <= a and b <= at + width for a, b in firsts))


def in_guessed_order(lines: Iterable[MemoryLine]) -> list[MemoryLine]:
    """Sort as `ORDER_NOTICE` says. A memory that was requested by name counts as a first result."""
    return sorted(lines, key=lambda line: (-len(line.shared_words), max(line.read.rank, 1)))


@for_both_clients
async def memory_line(
    client: Client, read: Read, *, question: str, answer: str, users: Sequence[User]
) -> MemoryLine:
    """Describe a version that an answer read. `users` are those of the answer's thread."""
    if not read.version:
        return MemoryLine(read, Placeholder("<absent>"))
    scoped: Any = client.with_options(namespace=read.namespace)
    text = await _text_read(scoped, read)
    line = MemoryLine(read, text)
    if not isinstance(text, Placeholder):
        line = replace(line, shared_words=words_in(text) & words_in(answer) - words_in(question))
    with suppress(*_READ_ERRORS):
        writer = await resolved(written_by(scoped, read.agent_id, read.key, read.version))
        if writer is not None and (write := await _write_of(scoped, read)) is not None:
            authors = await resolved(authors_of(scoped, writer, write))
            others = tuple(user for user in authors if user.id not in {own.id for own in users})
            line = replace(line, writer=writer, other_users=others)
    return line


async def _text_read(client: Client, read: Read) -> str:
    if not read.commit_ts:
        return Placeholder.of("trimmed")
    try:
        record = await resolved(client.get_state(read.agent_id, read.key, at=read.commit_ts))
    except TrimmedError:
        return Placeholder.of("trimmed")
    except (NotFoundError, PermissionDeniedError):
        return Placeholder("<not readable>")
    if record.erased:
        return Placeholder.of("erased")
    if not record.exists:
        return Placeholder("<deleted>")
    return text_of(redacted_value(read.key, record.value))


async def _write_of(client: Client, read: Read) -> Metadata | None:
    """None if the agent's name has been reused, so that the version's number means another."""
    options: dict[str, Any] = {"after_version": read.version - 1, "limit": 1, "preview_bytes": 0}
    rows = [row async for row in each(client.history(read.agent_id, read.key, **options))]
    return next((row.metadata for row in rows if row.commit_ts == read.commit_ts), None)


def text_of(value: Any) -> str:
    """Return a value as one line: its text, or `name: value` for each field."""
    if isinstance(value, dict) and value.keys() == {"kind", "content"}:  # LangMem's envelope.
        value = value["content"]
    return " ".join("; ".join(_fields(value, "")).split())


def _fields(value: Any, name: str) -> Iterator[str]:
    if isinstance(value, dict) and value:
        for inner_name, inner in value.items():
            yield from _fields(inner, name if inner_name in _TEXT_FIELDS else inner_name)
        return
    if isinstance(value, list) and value:
        text = ", ".join(field for item in value for field in _fields(item, ""))
    elif isinstance(value, bytes):
        text = f"<{len(value)} bytes>"
    else:
        text = value if isinstance(value, str) else json.dumps(value)
    yield f"{name}: {text}" if name else text


@for_both_clients
async def thread_users(client: Client, agent_id: str, at: int | None = None) -> tuple[User, ...]:
    """Return a thread's users; none if it has none, or the caller may not read it."""
    with suppress(*_READ_ERRORS):
        _, labels = await labels_at(client, agent_id, at, Labels())
        return users_of(labels.redacted().metadata)
    return ()


@for_both_clients
async def authors_of(
    client: Client, writer: AgentCommit, write: Metadata | None = None
) -> tuple[User, ...]:
    """Return the users of the thread that `written_by` found, or else of one that called it.

    `write` is the metadata of the store write, which names those threads.
    """
    scoped: Any = client.with_options(namespace=writer.namespace)
    threads: list[tuple[str, int | None]] = []
    if writer.steps:
        # A thread's first checkpoint may follow the result of its first step.
        threads += [(writer.agent_id, applied_at(writer.steps[-1])), (writer.agent_id, None)]
    extra = (write or writer.metadata).extra
    threads += [(extra[name], None) for name in (CALLING_THREAD, "thread_id") if extra.get(name)]
    for agent_id, at in threads:
        with suppress(InvalidRequestError):  # Anyone can write metadata.
            if users := await resolved(thread_users(scoped, agent_id, at)):
                return tuple(users)
    return ()


def has_unknown_sources(write: Metadata) -> bool:
    """Return whether a commit may be based on reads besides those that it records."""
    return UNRECORDED in write.extra or TRUNCATED in write.extra or write.reason == IMPORT_REASON


@for_both_clients
async def replaced_value(client: Client, read: Read) -> Any:
    """Return the last different value that a key had before the version that was read, or ABSENT.

    A version that repeats its value, such as a backfill of vectors, neither is nor hides a change.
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
    value = ABSENT
    with suppress(*_READ_ERRORS):
        async with aclosing(each(versions)) as stream:
            async for row in stream:
                if row.erased or row.trimmed:
                    break
                if row.version == read.version:
                    if row.commit_ts != read.commit_ts:  # The agent's name has been reused.
                        break
                    value = row.value if row.exists else ABSENT
                elif row.exists and row.value != value:
                    return row.value
    return ABSENT


@for_both_clients
async def question_before(client: Client, commit: AgentCommit) -> str:
    """Return the text of the user's last message before a commit's step, or "" if there is none."""
    return (await _turn_of(client, commit)).question


@for_both_clients
async def turn_of(client: Client, commit: AgentCommit) -> Turn:
    """Return the user's last message before a commit's step, and the tool results since."""
    return await _turn_of(client, commit)


async def _turn_of(client: Client, commit: AgentCommit) -> Turn:
    turn = Turn()
    with suppress(*_READ_ERRORS):
        for limit in _TURN_LOOKBACK_STEPS if commit.steps else ():
            messages, has_earlier = await _messages_before(client, commit, limit)
            since = list(takewhile(lambda item: item.role != "user" or not item.text, messages))
            question = next((item.text for item in messages[len(since) :]), "")
            turn = Turn(question, tuple(item for item in since[::-1] if item.role == "tool"))
            if question or not has_earlier:
                break
    return turn


async def _messages_before(
    client: Client, commit: AgentCommit, limit: int
) -> tuple[list[Message], bool]:
    """Return the messages up to a commit's step, newest first, and whether there are more."""
    step = commit.steps[-1]
    scoped: Any = client.with_options(namespace=commit.namespace)
    page = await resolved(
        read_conversation(
            scoped, commit.agent_id, applied_at(step), path=step.path or None, limit=limit
        )
    )
    messages = [message for each in _leading_to(step, page.steps) for message in each.messages]
    if any(item.role != "user" for item in step.messages):
        # What the user said after the step's own work did not lead to it.
        while messages and (messages[-1].role, messages[-1].step_id) == ("user", step.id):
            messages.pop()
    if step.path and not any(item.role == "user" for item in messages):
        # No step of a subgraph shows the messages that it inherits.
        messages = [
            item for item in page.messages if item.step_id != step.id or item.role == "tool"
        ]
    return messages[::-1], page.earlier is not None


def _leading_to(step: Step, steps: Sequence[Step]) -> list[Step]:
    """Leave out the turns that began while the step's own run was under way."""
    own = [each for each in steps if step.run_id and each.run_id == step.run_id]
    return [*takewhile(lambda each: each not in own[:1], steps), *own]


def applied_at(step: Step) -> int:
    """Return the first commit whose state includes the result of a step."""
    return max(step.commit_ts, step.resume.commit_ts if step.resume else 0)
