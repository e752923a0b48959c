"""Says where to look for a fact that threads have without having read it in a memory.

Such a fact enters each thread anew, so each would be an origin. Here they are grouped by what had
the words first:

* A tool's result, unless the tool only repeats a memory, its arguments or the conversation.
* A field of the state, such as the one in which a retrieval step keeps its pages.
* The model's own message, or a system message. Then the prompt or the model is the likely source.

A field or the prompt is reported only if at least two threads have an answer with the text from it.
A single answer may just reword an earlier message or memory, and the trace asks about those.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from statehouse.conversations._text.sentences import is_label
from statehouse.conversations.model import Placeholder
from statehouse.provenance._history.turns import ThreadHistory, ThreadTurn, TurnMessage
from statehouse.provenance._walk.origins import OriginPoint
from statehouse.provenance._walk.paths import PlacedText
from statehouse.provenance._walk.sources import tool_source
from statehouse.provenance._walk.spread import SpreadSearch
from statehouse.provenance._walk.timeline import appearance_of_answer, appearance_of_message
from statehouse.provenance._walk.trace_cache import TraceCache
from statehouse.provenance._walk.word_search import WordSearch
from statehouse.provenance.model import (
    AffectedThread,
    Appearance,
    LikelySource,
    SourceKind,
    time_order,
)

_THREADS_MIN: Final = 2
_RECORDS_TRIED_MAX: Final = 5


class _Entry(NamedTuple):
    """The message with which the text entered a thread."""

    turn: ThreadTurn
    mention: TurnMessage
    may_be_memory: bool


@dataclass(slots=True)
class _Group:
    """The threads that have the text from one source."""

    kind: SourceKind
    name: str
    entries: dict[ThreadHistory, _Entry] = field(default_factory=dict)


class LikelySources:
    """Groups the threads of a finished walk by their source."""

    def __init__(self, cache: TraceCache, spread: SpreadSearch, search: WordSearch) -> None:
        self._cache = cache
        self._spread = spread
        self._search = search
        self._groups: dict[tuple[SourceKind, str], _Group] = {}

    async def load(self) -> None:
        """Examine the threads that were reached or found."""
        reached = map(self._cache.threads.history_of, self._spread.reached)
        for history in dict.fromkeys([*reached, *self._search.unconnected()]):
            await self._add_tool_results(history)
            await self._add_first_mention(history)
        for name, group in list(self._groups.items()):
            if group.kind != "tool" and len(group.entries) < _THREADS_MIN:
                del self._groups[name]

    def _add(self, kind: SourceKind, name: str, entry: _Entry) -> None:
        history = self._cache.threads.history_of(entry.turn)
        if not history.is_inherited(entry.mention.commit_ts):
            group = self._groups.setdefault((kind, name), _Group(kind, name))
            group.entries.setdefault(history, entry)

    async def _add_tool_results(self, history: ThreadHistory) -> None:
        cache = self._cache
        for turn in history.turns:
            for mention in self._search.mentions(turn):
                is_result = mention.message.role == "tool" and mention in cache.mentions(turn)
                if is_result and await tool_source(cache, turn, mention) == "outside":
                    entry = _Entry(turn, mention, may_be_memory=self._may_have_read_a_copy(turn))
                    self._add("tool", _tool_name(turn, mention), entry)

    async def _add_first_mention(self, history: ThreadHistory) -> None:
        cache = self._cache
        mentions = [(turn, item) for turn in history.turns for item in self._search.mentions(turn)]
        answer_tools = await cache.answer_tools(history.agent.namespace) or frozenset()
        if history.losses or not any(_answers(item, answer_tools) for _, item in mentions):
            return
        turn, first = mentions[0]
        if first.message.role in ("user", "tool") or self._may_have_read_a_copy(turn):
            return
        reads = [read for earlier in turn.with_earlier_turns() for read in earlier.reads]
        if any(map(cache.known_match, reads)):
            return
        values = [version.value for version in await cache.history.read_values(reads)]
        if cache.has_text(values) or any(isinstance(value, Placeholder) for value in values):
            return
        is_any_unchecked = any(item.by != "person" for item in cache.matcher.sentences_in(values))
        # A bot may search its store before `invoke`, where reads are not recorded.
        is_after_copy = any(version.commit_ts < first.commit_ts for version in cache.matches)
        entry = _Entry(turn, first, may_be_memory=is_any_unchecked or is_after_copy)
        if first.is_state:
            self._add("state", first.message.name, entry)
        else:
            self._add("prompt", "", entry)

    def _may_have_read_a_copy(self, turn: ThreadTurn) -> bool:
        """Return whether a turn may have got the text from a memory through an unrecorded read.

        That is possible if some version of a memory has the text, and the reads of this turn or an
        earlier one were not all recorded, as in an imported thread.
        """
        has_unknown_reads = any(item.has_unknown_reads for item in turn.with_earlier_turns())
        return has_unknown_reads and bool(self._cache.matches)

    def separate_origins(self, points: Iterable[OriginPoint]) -> list[OriginPoint]:
        """Return the origins to list, without those that a shared likely source already covers.

        If `search_docs` returned the words in 40 threads, the trace names that tool once, instead
        of 40 origins. For each such source, at most one origin is kept: the first that a model
        produced after reading a memory, or whose thread wrote one. That shows which memory the
        model may have reworded, or how the fact got into the memories. An origin that is a user's
        message is always kept.
        """
        group_by_turn = {}
        for name, group in self._groups.items():
            if len(group.entries) >= _THREADS_MIN:
                group_by_turn.update({entry.turn: name for entry in group.entries.values()})
        writing_threads = {turn.thread for turn in self._spread.writers.values()}
        kept, represented = [], set()
        for point in points:
            turn, mention = point.turn, point.mention
            is_from_user = mention is not None and mention.message.role == "user"
            if turn is None or turn not in group_by_turn or is_from_user:
                kept.append(point)
                continue
            has_read = any(earlier.reads for earlier in turn.with_earlier_turns())
            uses_memory = (has_read and point.is_from_model) or turn.thread in writing_threads
            if uses_memory and group_by_turn[turn] not in represented:
                represented.add(group_by_turn[turn])
                kept.append(point)
        return kept

    def is_background(self, text: PlacedText) -> bool:
        """Return whether to skip the question about a message in a thread with a likely source.

        It skips the customer's messages, the answers before the fact came up, and records of ids
        and dates. A page that a tool returned may state the fact in other words, and so may a later
        answer, so those are still asked about.
        """
        if text.turn is None or text.place.kind == "memory":
            return False
        history = self._cache.threads.history_of(text.turn)
        if not any(history in group.entries for group in self._groups.values()):
            return False
        if any(sentence.states or sentence.by == "person" for sentence in text.sentences):
            return False
        role = text.place.role
        if role == "assistant" and text.turn not in self._spread.reached:
            return True
        return role == "user" or all(_is_mere_value(item.string) for item in text.sentences)

    async def describe(
        self, threads: dict[ThreadHistory, AffectedThread]
    ) -> tuple[LikelySource, ...]:
        """Return the sources: the connected ones first, then by having answers, then by size."""
        sources = [await self._describe(group, threads) for group in self._groups.values()]
        sources.sort(key=lambda source: (source.first_answer is None, -source.threads, source.name))
        sources.sort(key=lambda source: not source.is_connected)
        return tuple(sources)

    async def _describe(
        self, group: _Group, threads: dict[ThreadHistory, AffectedThread]
    ) -> LikelySource:
        answers = []
        for history, entry in group.entries.items():
            earlier = {at for turn in entry.turn.with_earlier_turns()[:-1] for at in turn.commits}
            thread = threads[history]
            for answer in (*thread.answers, *thread.unconfirmed_answers):
                if answer.commit_ts not in earlier:
                    answers.append(appearance_of_answer(thread, answer))
        if group.kind == "prompt":
            answers += self._unexplained_answers(threads)
        answers.sort(key=lambda answer: time_order(answer.time))
        dated = [answer for answer in answers if answer.time] or answers

        entries = list(group.entries.values())
        connected = [entry for entry in entries if entry.turn in self._spread.reached]
        # A thread that only the search found may have the words in a true sentence. It cannot rule
        # out the memories that the traced answer read.
        may_be_memory = all(entry.may_be_memory for entry in connected or entries)
        given_lines = None
        if group.kind == "prompt":
            given_lines = await self._given_lines(connected or entries)
            entries = [entry for entry in entries if entry.mention.message.role == "system"]
        first_seen = call = None
        if entries:
            first = min(entries, key=lambda entry: time_order(entry.mention.committed_at))
            first_seen = await appearance_of_message(self._cache, first.turn, first.mention)
            call = first.turn.call_of(first.mention)
        return LikelySource(
            kind=group.kind,
            name=group.name,
            threads=len(group.entries),
            first_seen=first_seen,
            call=call,
            first_answer=dated[0] if dated else None,
            latest_answer=dated[-1] if dated else None,
            may_be_memory=may_be_memory,
            is_connected=bool(connected),
            given_lines=given_lines,
        )

    async def _given_lines(self, entries: list[_Entry]) -> tuple[str, ...] | None:
        """Return the lines with the words in the request of one of the latest answers.

        Each of those answers is the first message of its thread with the words. So such a line
        was added to the request, and does not come from the thread.
        """
        answers = [entry for entry in entries if entry.mention.message.role == "assistant"]
        answers.sort(key=lambda entry: entry.mention.commit_ts, reverse=True)
        result = None
        for turn, mention, _ in answers[:_RECORDS_TRIED_MAX]:
            lines = await self._cache.history.given_lines(turn.thread, mention.step)
            if lines:
                return lines
            if lines is not None:
                result = lines
        return result

    def _unexplained_answers(
        self, threads: dict[ThreadHistory, AffectedThread]
    ) -> list[Appearance]:
        """Return the answers of the threads that have no likely source, and have read no copy.

        A customer who asks "Is it 90 days?" has the words first, but the answer may still come
        from the prompt. Without it, the latest answer could suggest that a fix has worked.
        """
        answers = []
        for history, thread in threads.items():
            has_source = any(history in group.entries for group in self._groups.values())
            if not has_source and not thread.read:
                for answer in (*thread.answers, *thread.unconfirmed_answers):
                    answers.append(appearance_of_answer(thread, answer))
        return answers


def _answers(item: TurnMessage, answer_tools: frozenset[str]) -> bool:
    return item.is_answer or any(call.name in answer_tools for call in item.message.tool_calls)


def _is_mere_value(string: str) -> bool:
    # "Within a week." is as short as a date or a name, but ends like a sentence.
    return is_label(string) and not string.endswith((".", "!"))


def _tool_name(turn: ThreadTurn, result: TurnMessage) -> str:
    """Return the tool of a result. In some formats, only the call names it."""
    call_id = result.message.tool_call_id
    names = (outcome.call.name for outcome in turn.calls if outcome.call.id == call_id)
    return result.message.name or next(names, "")
