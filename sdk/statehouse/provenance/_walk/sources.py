"""Tells the wrong fact from other uses of its words, as far as the record can.

Only the answer or memory at which a trace starts is known to be wrong. Another text with the words
is certainly the same fact only if both have exactly one possible source, and it is the same. For
example, two turns read faq/limit, and got "1000 dollars" from nowhere else. In the graph of reads,
that source is their common dominator. See docs/design/history.md#tracing-a-text.

This matters only for a match of the words that nobody has judged. A verdict settles the question.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Final, Literal

from statehouse.conversations._text.wording import Wording, texts_in
from statehouse.conversations.model import INPUT, Step
from statehouse.provenance._history.turns import ThreadTurn, TurnMessage
from statehouse.provenance._verdicts.matching import Matcher
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache

_QUOTE_WORDS: Final = 4
"""A quotation also has this many words on each side of the text, if its line does."""
_QUOTE_CHARS_MAX: Final = 200


class Sources:
    """Finds the users, tool results and writes from which something can have the text."""

    def __init__(self, cache: TraceCache) -> None:
        self._cache = cache
        self._by_version: dict[MatchingVersion, set[Hashable]] = {}

    async def load(self, linked: Iterable[MatchingVersion]) -> None:
        """Find the sources of these versions. A version that is not loaded is its own source."""
        for version in sorted(linked, key=lambda version: version.commit_ts):
            found = await self._of_write(version)
            sentences = self._cache.matcher.stating(version.stored.value)
            # If a version has several possible sources but states the claim only once, all its
            # readers got the same fact. So the version itself counts as their single source.
            is_single = len(sentences) == 1 and sentences[0].span.occurrences <= 1
            self._by_version[version] = {version} if len(found) > 1 and is_single else found

    def of_versions(self, versions: Iterable[MatchingVersion]) -> set[Hashable]:
        """Return the sources of versions."""
        return {
            source for version in versions for source in self._by_version.get(version, {version})
        }

    async def of_turn(
        self, last: ThreadTurn, before: int, *, is_relay: bool = False
    ) -> set[Hashable]:
        """Return the sources of a turn and the earlier ones, among versions before a commit.

        `is_relay` means that the turn's subagent or caller already had the text. The turn's own
        first message with the text is then not assumed to be a new source.
        """
        cache, found = self._cache, set[Hashable]()
        if cache.threads.history_of(last).losses:
            found.add(await self._speaker(last))
        for turn in last.with_earlier_turns():
            reads = (row for row in turn.reads if row.commit_ts < before)
            found |= self.of_versions(await cache.matching_among(reads))
            for mention in cache.mentions(turn):
                is_first = not (found or is_relay)
                if mention.is_input:
                    found.add(await self._speaker(turn))
                elif mention.message.role == "tool":
                    if is_first or await tool_source(cache, turn, mention) != "repeated":
                        found.add(mention.message.text)
                elif is_first:
                    found.add(mention.step.commit_ts)
        return found

    async def _of_write(self, version: MatchingVersion) -> set[Hashable]:
        cache, commit_ts = self._cache, version.commit_ts
        write = await cache.write_of(version)
        found = set[Hashable]()
        for turn in upstream_first(cache, write.turns):
            found |= await self.of_turn(turn, commit_ts, is_relay=bool(found))
        found |= self.of_versions(
            filter(None, [version.previous, *await cache.matching_among(write.reads)])
        )
        return found or {next(iter(write.turns), version)}

    async def _speaker(self, turn: ThreadTurn) -> Hashable:
        """Identify who wrote a turn's input: its customers, or else its thread's first commit.

        A fork has the same first commit, so an anonymous thread and its forks are one source.
        """
        return await self._cache.threads.customers_of(turn) or tuple(
            turn.with_earlier_turns()[0].commits[:1]
        )


def upstream_first(cache: TraceCache, turns: Sequence[ThreadTurn]) -> Sequence[ThreadTurn]:
    """Order a subagent and its caller by who had the text first.

    A subagent that was given the text has it from its caller. Otherwise the caller merely repeats
    what the subagent found.
    """
    was_given = turns and any(mention.step.name == INPUT for mention in cache.mentions(turns[0]))
    return turns[::-1] if was_given else turns


async def tool_source(
    cache: TraceCache, turn: ThreadTurn, result: TurnMessage
) -> Literal["repeated", "outside", "unknown"]:
    """Return whether a tool repeats what it read or was given, or has the text from outside.

    It is unknown if the tool may have reworded a copy: reads are recorded per commit, not per tool.
    """
    mentions = [item for past in turn.with_earlier_turns() for item in cache.mentions(past)]
    earlier = [item.message for item in mentions[: mentions.index(result)]]
    calls = [call for message in earlier for call in message.tool_calls]
    given = [call.arguments for call in calls if call.id == result.message.tool_call_id]
    if cache.has_text(given):
        return "repeated"
    copies = []
    for steps, reads in turn.reads_by_commit:
        is_own = [is_part_of(step, result.step) for step in steps]
        if (any(is_own) or not steps) and (versions := await cache.matching_among(reads)):
            if steps and all(is_own) and len(result.step.messages) == 1:
                return "repeated"
            copies += [version.stored.value for version in versions]
    if _only_quotes(result.message.text, [*earlier, *copies], cache.matcher):
        return "repeated"
    return "unknown" if copies else "outside"


def is_part_of(step: Step, outer: Step) -> bool:
    """Attempts share their task's id, which is also in the paths of its subgraphs."""
    return step.task_id == outer.task_id or f":{outer.task_id}" in step.path


def _only_quotes(text: str, values: list[Any], matcher: Matcher) -> bool:
    """Return whether each occurrence has the same words around it as one in the values.

    A reworded sentence has no occurrence, so the values must have that whole sentence.
    """
    sentence_id = matcher.splitter.sentence_id
    known_ids = {sentence_id(sentence.text) for sentence in matcher.stating(values)}
    for sentence in matcher.stating(text):
        if not sentence.span.occurrences and sentence_id(sentence.text) not in known_ids:
            return False

    wording = matcher.splitter.wording
    originals, quotes = set(texts_in(values)), set[str]()
    for line in (line for original in originals for line in original.splitlines()):
        for start, end in wording.spans(line):
            before = line[:start][-_QUOTE_CHARS_MAX:].split(" ")[-_QUOTE_WORDS - 1 :]
            after = line[end:][:_QUOTE_CHARS_MAX].split(" ")[: _QUOTE_WORDS + 1]
            if any(map(str.isalnum, "".join(before + after))):
                quotes.add(" ".join(before) + line[start:end] + " ".join(after))
    quoted = [span for quote in quotes for span in Wording(quote).spans(text)]
    return text in originals or all(
        any(first <= start and end <= last for first, last in quoted)
        for start, end in wording.spans(text)
    )
