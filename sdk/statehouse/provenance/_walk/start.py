"""Finds the answer or the memory at which a trace starts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations._threads.reading import check_positive
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.memories import store_layout as layout
from statehouse.models.events import Read
from statehouse.provenance._history.cache import HistoryCache
from statehouse.provenance._history.turns import Agent, ThreadTurn, TurnMessage
from statehouse.provenance._verdicts.matching import JudgedSentence, Matcher

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse
    from statehouse.provenance.model import Trace


@dataclass(frozen=True, slots=True)
class Start:
    """Where a trace starts. No later verdict moves it.

    Attributes:
        place: The turn with the message, or the version.
        value: The message, or the version's value.
        commit_ts: The commit that wrote it.
    """

    place: ThreadTurn | Read
    value: Any
    commit_ts: int


def start_commit_of(trace: Trace) -> int:
    """Return the commit that wrote the message or the version at which a trace starts."""
    start: Start = trace._session.start  # noqa: SLF001
    return start.commit_ts


def sentences_with_words(matcher: Matcher, value: Any) -> list[JudgedSentence]:
    """Return the sentences of a value that have the traced words, even if they were rejected."""
    return [sentence for sentence in matcher.sentences_in(value) if sentence.span.occurrences]


def check_start(
    *, thread: str | None, at: int | None, memory: str | tuple[str, str] | None, version: int | None
) -> None:
    """Raise InvalidRequestError unless the arguments of `trace` name one start."""
    check_positive(at=at, version=version)
    if thread is None and memory is None:
        raise InvalidRequestError("pass either thread or memory, to say where the trace starts")
    if thread is not None and memory is not None:
        raise InvalidRequestError("pass either thread or memory, not both")
    if thread is not None and version is not None:
        raise InvalidRequestError("version applies to a memory; with a thread, pass at")
    if memory is not None and at is not None:
        raise InvalidRequestError("at applies to a thread; with a memory, pass version")


def memory_key(client: AsyncStatehouse, memory: str | tuple[str, str]) -> Key:
    """Return the key of a memory's name, or of an agent and a key."""
    if isinstance(memory, str):
        agent_id, key = layout.memory_address(memory)
    else:
        agent_id, key = memory
    return Key(client.namespace, agent_id, key)


async def start_in_thread(history: HistoryCache, matcher: Matcher, thread: Agent, at: int) -> Start:
    """Return the last answer with the words, or else the last such message.

    A message that has been rejected is chosen only if there is no other.
    """
    # A thread that the trace merely comes across becomes a gap if it cannot be read. The one that
    # the caller named must be readable, so this call is made for the error that it raises.
    await history.client(thread.namespace).get_attributes(thread.agent_id)
    generations = await history.threads.generations(thread)
    if not generations:
        raise NotFoundError(f"agent {thread.agent_id!r} is not a thread")

    mentions: dict[TurnMessage, ThreadTurn] = {}
    loss_reasons: set[str] = set()
    for generation in generations:
        for loss in generation.losses:
            loss_reasons.add(loss.reason)
        for turn in generation.turns:
            for item in turn.messages:
                if item.commit_ts <= at and sentences_with_words(matcher, item.content):
                    mentions[item] = turn
    if not mentions:
        problem = f"no message of thread {thread.agent_id!r} has this text as whole words"
        if loss_reasons:
            problem += f"; some of them are {' or '.join(sorted(loss_reasons))}"
        raise NotFoundError(problem)

    best = max(
        mentions, key=lambda item: (matcher.is_in(item.content), item.is_answer, item.commit_ts)
    )
    return Start(place=mentions[best], value=best.content, commit_ts=best.commit_ts)


async def start_in_memory(
    history: HistoryCache, matcher: Matcher, address: Key, number: int | None
) -> Start:
    """Return the version with this number, or else the last one with the words."""
    candidates = []
    versions = await history.key_history(address, history.end_ts)
    for stored in versions:
        is_wanted = stored.exists and number in (None, stored.version)
        if is_wanted and sentences_with_words(matcher, stored.value):
            candidates.append(stored)
    if not candidates:
        name = layout.memory_name(address.agent_id, address.key)
        if number is None:
            raise NotFoundError(f"no version of {name} contains this text as whole words")
        if not any(stored.exists and stored.version == number for stored in versions):
            raise NotFoundError(f"{name} has no readable version {number}")
        raise NotFoundError(f"version {number} of {name} does not contain this text as whole words")
    best = max(candidates, key=lambda stored: (matcher.is_in(stored.value), stored.commit_ts))
    version = Read(*address, version=best.version, commit_ts=best.commit_ts)
    return Start(place=version, value=best.value, commit_ts=best.commit_ts)
