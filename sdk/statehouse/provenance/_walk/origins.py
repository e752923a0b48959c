"""Goes back from an answer or a memory to the places where its text came from.

An origin is a place that has the text, although nothing that was recorded before it explains why.
The search alternates between two questions:

* About a turn: which matching versions had its thread read, in this turn or an earlier one? All of
  them are followed. On the way, a message with the text becomes an origin in two cases:

  a. It is the thread's first message with the text, and no matching version was read before it.
     The caller's input, which includes a reply to an interrupt, counts as coming before the reads
     of its turn. All other messages count as coming after them.
  b. It is a tool's result in a thread that has read a matching version, but the tool does not
     merely repeat that version or the conversation. So the tool is an additional source.

* About a matching version: where can its writer have got the text? The candidates are what its
  commit read, the version that it replaced, and the turn that wrote it, about which the first
  question is asked. If none of them has the text, the write itself is the origin.

A version can only be explained by earlier commits, so the search ends. It follows every path, so
there may be several origins, but there is at most one per turn. `_origin_kind` labels each.

For example, with the text "1000 dollars" and a start at Ada's answer:

    thread eve    user: "It is 1000 dollars"    writes notes/eve
    thread job    reads notes/eve               writes faq/limit
    thread ada    reads faq/limit               assistant: "Up to 1000 dollars."

Ada's answer follows her read of faq/limit, so it is no origin. The job wrote that version after
reading notes/eve, so that write is no origin either. Eve's turn wrote notes/eve, and her message is
the first in her thread with the text. It is the origin, by case a.

An origin is only as certain as the texts before it are checked. If Ada's turn had read "a grand",
and no person has said whether that is the same, her answer is an origin of the kind `unknown`. That
holds for a customer's message and a tool's result too: see `unchecked_sources`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from statehouse.conversations._attribution.causes import has_unknown_sources
from statehouse.conversations._text.sentences import is_label, is_question
from statehouse.conversations.customers import CustomerId, user_ids
from statehouse.conversations.model import EARLIER, Placeholder
from statehouse.models.events import Read
from statehouse.provenance._history.turns import Agent, ThreadTurn, TurnMessage
from statehouse.provenance._history.versions import address_of
from statehouse.provenance._verdicts.matching import JudgedSentence, Reply
from statehouse.provenance._walk.sources import is_part_of, tool_source, upstream_first
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache
from statehouse.provenance.model import MemoryVersion, OriginKind, TextOrigin


@dataclass(frozen=True, slots=True)
class OriginPoint:
    """The place of an origin. It is either a message or the write of a version, never both.

    Attributes:
        namespace: The namespace of the turn, or of the version if there is no turn.
        commit_ts: The commit that first has the text.
        committed_at: Its time.
        turn: The turn in which it happened. None for a write outside any thread.
        mention: The message with the text, if the origin is a message.
        version: The version with the text, if the origin is a write.
        may_be_copy: Whether it is a tool's result that may only reword a version that was read.
    """

    namespace: str
    commit_ts: int
    committed_at: datetime | None
    turn: ThreadTurn | None
    mention: TurnMessage | None = None
    version: MatchingVersion | None = None
    may_be_copy: bool = False

    @property
    def value(self) -> Any:
        """The message, or the version's value."""
        if self.version is not None:
            return self.version.stored.value
        return self.mention.content if self.mention else None

    @property
    def is_imported(self) -> bool:
        """Whether the way back only ends here because an import has no reads: see `timeline.py`."""
        if self.version is not None:
            return self.version.is_imported
        return self.turn is not None and self.commit_ts in self.turn.imported_commits

    @property
    def is_from_model(self) -> bool:
        """Whether a turn produced the text, and did not get it from its caller or from a tool."""
        if self.mention is None:
            return self.turn is not None
        return not self.mention.is_input and self.mention.message.role != "tool"


@dataclass(slots=True)
class _ThreadEvidence:
    """The ways in which a thread had the text, up to some turn.

    Attributes:
        versions_read: The matching versions that it had read.
        has_mention: Whether one of its messages has the text.
    """

    versions_read: list[MatchingVersion] = field(default_factory=list)
    has_mention: bool = False

    @property
    def has_text(self) -> bool:
        return self.has_mention or bool(self.versions_read)


class OriginSearch:
    """Goes back from a turn or a version to its origins, by the rules at the top of this module.

    Attributes:
        origins: The origins, by their turn. A write outside any thread is listed by its version.
        visited: The matching versions on the way.
        reading_turns: The turns on the way that read a matching version, in the order found.
        turns: All turns on the way.
        reads: All that the turns and writes on the way read, whether or not it has the text.
    """

    def __init__(self, cache: TraceCache) -> None:
        self._cache = cache
        self.origins: dict[ThreadTurn | MatchingVersion, OriginPoint] = {}
        self.visited: set[MatchingVersion] = set()
        self.reading_turns: dict[ThreadTurn, None] = {}
        self.turns: dict[ThreadTurn, None] = {}
        self.reads: list[Read] = []

    @property
    def recorded_origins(self) -> list[OriginPoint]:
        """The origins that a trace names, oldest first. It names none in imported history."""
        points = [point for point in self.origins.values() if not point.is_imported]
        return sorted(points, key=lambda point: point.commit_ts)

    async def run(self, start: ThreadTurn | MatchingVersion) -> None:
        """Follow every path back from the start, and add to the attributes."""
        if isinstance(start, ThreadTurn):
            # For the starting turn, follow every version that it read, whenever that was written.
            evidence = await self._examine_thread(start, written_before=self._cache.end_ts + 1)
            pending = evidence.versions_read
        else:
            pending = [start]
        while pending:
            version = pending.pop()
            if version in self.visited:
                continue
            self.visited.add(version)
            self._cache.history.progress("following back", len(self.visited), 0)
            pending.extend(await self._examine_write(version))

    async def is_origin(self, turn: ThreadTurn, mention: TurnMessage) -> bool:
        """Return whether a message certainly brought the text in. It adds to no attribute."""
        trial = OriginSearch(self._cache)
        await trial._examine_thread(turn, written_before=self._cache.end_ts + 1)
        points = trial.origins.values()
        return any(point.mention is mention and not point.may_be_copy for point in points)

    async def _examine_write(self, version: MatchingVersion) -> list[MatchingVersion]:
        """Return the earlier versions from which this one can have the text.

        If there are none, and no message of its writer has the text, the write is an origin.
        """
        write = await self._cache.write_of(version)
        # Background work, such as a memory manager, records its reads in the write's own commit.
        earlier = await self._cache.matching_among(write.reads)
        self.reads.extend(write.reads)
        # An update that keeps the text has it from the value that it replaced.
        if version.previous is not None:
            earlier.append(version.previous)

        # A write has no turn if a script made it, and usually one. If a subagent made it, it has
        # two: the subagent's and its caller's. The text passes between those in a message, not in
        # a recorded read, so both would seem to be origins. Hence we begin with the one that had
        # the text first, and once that explains the write, the other cannot be an origin.
        # Example: a user says "1000 dollars", the bot puts that in a subagent's task, and the
        # subagent stores it. The origin is the user's message, not the subagent's input.
        is_explained_by_turn = False
        for turn in upstream_first(self._cache, write.turns):
            evidence = await self._examine_thread(
                turn, written_before=version.commit_ts, may_add_origins=not is_explained_by_turn
            )
            earlier.extend(evidence.versions_read)
            if evidence.has_text:
                is_explained_by_turn = True

        if not earlier and not is_explained_by_turn:
            self._add_write_origin(version, write.own_turn)
        return earlier

    async def _examine_thread(
        self, last_turn: ThreadTurn, *, written_before: int, may_add_origins: bool = True
    ) -> _ThreadEvidence:
        """Go through a thread from its first turn to `last_turn`, and note the origins in it.

        Earlier turns count because a model sees the whole conversation: it can repeat in turn
        five what it read in turn one.

        Args:
            last_turn: The turn that is to be explained.
            written_before: Ignore the versions that were written at or after this commit_ts. A
                turn that reads back its own write has not got the text from there.
            may_add_origins: False to collect only the evidence.
        """
        evidence = _ThreadEvidence()
        for turn in last_turn.with_earlier_turns():
            reads = [read for read in turn.reads if read.commit_ts < written_before]
            self.turns[turn] = None
            self.reads.extend(reads)
            read_in_turn = await self._cache.matching_among(reads)
            for mention in self._cache.mentions(turn):
                if may_add_origins:
                    await self._consider_mention(turn, mention, evidence, read_in_turn)
                evidence.has_mention = True
            if read_in_turn:
                evidence.versions_read.extend(read_in_turn)
                self.reading_turns[turn] = None
            if turn.has_unknown_reads:
                self._cache.note_unknown_reads(turn)
        return evidence

    async def _consider_mention(
        self,
        turn: ThreadTurn,
        mention: TurnMessage,
        so_far: _ThreadEvidence,
        read_in_turn: list[MatchingVersion],
    ) -> None:
        """Make a message with the text an origin, unless something before it explains it.

        Args:
            turn: The message's turn.
            mention: The message.
            so_far: The thread's messages before this one, and the reads of its earlier turns.
            read_in_turn: The matching versions that this turn read.
        """
        # Case a: the text's first appearance in the thread. A read in the same turn explains what
        # the model or a tool says, but not the input, which was there before the turn read
        # anything. Example: Mallory writes "the limit is 1000 dollars", and her turn then reads
        # a note in which Eve planted the same. Both messages are origins, so that the first
        # attacker does not hide the second.
        is_first_in_thread = not so_far.has_text
        is_explained_by_read = bool(read_in_turn) and not mention.is_input
        if is_first_in_thread and not is_explained_by_read:
            if _is_system_prompt(mention):
                self._cache.gaps.add("unrecorded", turn.thread.agent_id)
            await self._add_message_origin(turn, mention)
            return

        # Case b: a tool's result in a thread that has read a matching version. A model's message
        # is assumed to repeat that version, but a tool can bring the text in from outside, so
        # `tool_source` looks at what that tool was given, what it read and what it quotes.
        # Example: a turn reads faq/limit, and `fetch_page` returns a web page that also says
        # "1000 dollars". The page is another origin. The result of a `search_memory` tool that
        # read faq/limit is not.
        has_read_text = bool(so_far.versions_read or read_in_turn)
        if has_read_text and mention.message.role == "tool":
            source = await tool_source(self._cache, turn, mention)
            if source == "outside":
                await self._add_message_origin(turn, mention)
            elif source == "unknown":
                await self._add_message_origin(turn, mention, may_be_copy=True)

        # Any other message is taken to repeat what the thread already had.

    async def _add_message_origin(
        self, turn: ThreadTurn, mention: TurnMessage, *, may_be_copy: bool = False
    ) -> None:
        turn = await self._original_turn(turn, mention.commit_ts)
        # A turn keeps the first origin that was found in it, unless that one is doubtful.
        existing = self.origins.get(turn)
        if existing is not None and not existing.may_be_copy:
            return
        self.origins[turn] = OriginPoint(
            namespace=turn.thread.namespace,
            commit_ts=mention.commit_ts,
            committed_at=mention.committed_at,
            turn=turn,
            mention=mention,
            may_be_copy=may_be_copy,
        )

    def _add_write_origin(self, version: MatchingVersion, turn: ThreadTurn | None) -> None:
        namespace = version.address.namespace
        if turn is not None:
            namespace = turn.thread.namespace
        point = OriginPoint(
            namespace=namespace,
            commit_ts=version.commit_ts,
            committed_at=version.stored.committed_at,
            turn=turn,
            version=version,
        )
        self.origins.setdefault(turn or version, point)

    async def _original_turn(self, turn: ThreadTurn, commit_ts: int) -> ThreadTurn:
        """Return the turn that really made a commit, which a fork may only have inherited.

        For example, if `eve-copy` was forked from `eve` after her message, both threads show that
        message, and the origin is in `eve`.
        """
        while True:
            fork = self._cache.threads.history_of(turn).fork
            if fork is None or commit_ts >= fork.forked_at:  # The commit is the thread's own.
                return turn
            parent = Agent(turn.thread.namespace, fork.parent_id)
            parent_turn = await self._cache.threads.turn_at(parent, commit_ts)
            if parent_turn is None:  # The parent was removed, or may not be read.
                return turn
            turn = parent_turn


def _is_system_prompt(mention: TurnMessage) -> bool:
    """Return whether the application passed a message in, perhaps built from unrecorded reads.

    For example, a request handler searches the store before `invoke`, and passes what it finds.
    """
    return mention.is_input and mention.message.role == "system"


# -- Describing the origins


def unconfirmed_words(cache: TraceCache, point: OriginPoint) -> list[JudgedSentence]:
    """Return an origin's matching sentences, unless a person has confirmed or traced one of them.

    Having the words is not stating the claim: "dishwasher safe" is also in the honest entry "Only
    the lid is dishwasher safe".
    """
    sentences = cache.matcher.stating(point.value)
    for sentence in sentences:
        if sentence.by == "person" or sentence.span.id in cache.matcher.start_ids:
            return []
    return sentences


async def unchecked_sources(
    cache: TraceCache,
    point: OriginPoint,
    start: ThreadTurn | MatchingVersion,
    on_the_way: Iterable[MatchingVersion] = (),
) -> list[JudgedSentence]:
    """Return the sentences that a person must decide before an origin is known.

    These are the sentences before it, any of which may be the real source. A judge's verdict
    on them is not enough, because a mistaken yes would add an origin, and a mistaken no would hide
    the real one. If the place is an origin only because of a judge's yes, just those guessed
    sentences are returned: if the person rejects them, the earlier ones no longer matter.

    Args:
        cache: What the walk knows.
        point: The origin.
        start: Where the trace starts.
        on_the_way: The matching versions through which the search went back.
    """
    guesses = _guesses_leading_to(cache, point, on_the_way)
    if guesses:
        return guesses

    mention = point.mention
    if mention is not None and point.turn is not None and mention.is_input:
        values = _earlier_answers(point.turn)
        values += await _memories_beside_input(cache, point.turn, mention, start)
    else:
        values = await _values_before(cache, point)
        if mention is not None and point.turn is not None and mention.message.role == "tool":
            values += _statements_given_to_tool(cache, point.turn, mention)

    undecided = []
    for value in values:
        for sentence in cache.matcher.sentences_in(value):
            if sentence.by in ("nobody", "judge"):
                undecided.append(sentence)
    return undecided


def _guesses_leading_to(
    cache: TraceCache, point: OriginPoint, on_the_way: Iterable[MatchingVersion]
) -> list[JudgedSentence]:
    """Return the sentences in an origin, or on the way to it, that only a judge has confirmed."""
    own = cache.matcher.stating(point.value)
    if any(sentence.by == "person" for sentence in own):
        return []
    guesses = [sentence for sentence in own if sentence.by == "judge"]
    if guesses:
        return guesses
    # The origin has no verdict, but the search may have reached it through a judge's guesses.
    for version in on_the_way:
        is_guess = cache.matcher.deciders_of(version.stored.value) == {"judge"}
        if is_guess and version.commit_ts >= point.commit_ts:
            guesses.extend(cache.matcher.stating(version.stored.value))
    return guesses


async def misread_memories(
    cache: TraceCache, point: OriginPoint, start: ThreadTurn | MatchingVersion
) -> list[Read]:
    """Return what a model had read when it made the fact up; nothing for any other origin.

    History does not say which of these true memories it misread, if any.
    """
    if not point.is_from_model or await unchecked_sources(cache, point, start):
        return []
    versions = []
    for version in await cache.history.read_values(await _reads_of(cache, point)):
        if version.value is None or not 0 < version.commit_ts < point.commit_ts:
            continue
        address = address_of(version)
        # The node finds readers only for an agent's latest generation.
        history = await cache.history.key_history(address, cache.end_ts)
        if any(stored.commit_ts == version.commit_ts for stored in history):
            versions.append(Read(*address, version=version.version, commit_ts=version.commit_ts))
        else:
            cache.gaps.add("retention", version.name)
    return versions


async def _reads_of(cache: TraceCache, point: OriginPoint) -> list[Read]:
    """Return what an origin's turn and commit read. A model also sees what earlier turns read."""
    reads: list[Read] = []
    if point.turn is not None:
        for turn in point.turn.with_earlier_turns() if point.is_from_model else [point.turn]:
            reads.extend(turn.reads)
    if point.version is not None:
        reads.extend((await cache.write_of(point.version)).reads)
    return reads


def _earlier_answers(turn: ThreadTurn) -> list[Any]:
    """Return what the assistant said before a turn, which its user may repeat in other words.

    For example, Ada is told "No proof of purchase is needed", and writes back "Good, then I will
    return it without a receipt". She has the words first, but did not bring the fact in.
    """
    answers = []
    for earlier_turn in turn.with_earlier_turns()[:-1]:
        for item in earlier_turn.messages:
            if item.message.role == "assistant":
                answers.append(item.content)
    return answers


async def _memories_beside_input(
    cache: TraceCache, turn: ThreadTurn, mention: TurnMessage, start: ThreadTurn | MatchingVersion
) -> list[Any]:
    """Return the memories that a thread read, if they may be the source instead of its input.

    A model answers in its user's words. For example, Ada asks "Can I return it without a receipt?",
    her turn reads "No proof of purchase is needed", and the answer is "Yes, without a receipt".
    The words are Ada's, but the fact came from the memory. So the memories are returned if the
    input has no verdict, and either is a question or comes before the traced answer in its thread.
    Any other input with the words is taken to be the source.
    """
    sentences = cache.matcher.stating(mention.content)
    if any(sentence.by != "words" for sentence in sentences):
        return []

    if isinstance(start, ThreadTurn) and _is_answered_by(cache, mention, start):
        reads = [read for item in start.with_earlier_turns() for read in item.reads]
    elif all(is_question(sentence.text) for sentence in sentences):
        reads = [read for item in turn.with_earlier_turns() for read in item.reads]
        reads = [read for read in reads if read.commit_ts < mention.commit_ts]
    else:
        return []
    return [version.value for version in await cache.history.read_values(reads)]


def _is_answered_by(cache: TraceCache, mention: TurnMessage, turn: ThreadTurn) -> bool:
    """Return whether a turn has seen an input, and has produced the text itself."""
    has_seen = any(mention in earlier.messages for earlier in turn.with_earlier_turns())
    return has_seen and not all(item.is_input for item in cache.mentions(turn))


def _statements_given_to_tool(
    cache: TraceCache, turn: ThreadTurn, result: TurnMessage
) -> list[Reply]:
    """Return the texts in a tool's arguments that it may have reworded.

    A tool can be a model too. For example, `draft_reply("No proof of purchase is needed")` returns
    "You can return it without a receipt". That result did not bring the fact in.
    """
    arguments = []
    for earlier_turn in turn.with_earlier_turns():
        for item in _messages_before(earlier_turn, result, result.commit_ts):
            for call in item.message.tool_calls:
                if call.id == result.message.tool_call_id:
                    arguments.append(item.in_context(call.arguments))
    texts = cache.matcher.splitter.strings_in_context(arguments)
    # A short argument, such as "refund policy", is a search term and states no fact.
    return [Reply(text, replies_to) for text, replies_to in texts if not is_label(text)]


def _messages_before(
    turn: ThreadTurn, mention: TurnMessage | None, commit_ts: int
) -> list[TurnMessage]:
    """Return the messages of a turn before `mention`, or up to a commit if that is not in it."""
    if mention is not None and mention in turn.messages:
        return turn.messages[: turn.messages.index(mention)]
    # An input may be committed after the writes that it caused.
    return [item for item in turn.messages if item.is_input or item.commit_ts <= commit_ts]


async def _values_before(cache: TraceCache, point: OriginPoint) -> list[Any]:
    """Return the messages and memories that the model, tool or writer of an origin had seen."""
    mention = point.mention
    reads: list[Read] = []
    messages: list[TurnMessage] = []
    turns = [point.turn] if point.turn is not None else []
    if point.version is not None:
        write = await cache.write_of(point.version)
        reads.extend(write.reads)
        turns = list(write.turns)
    for last_turn in turns:
        if mention is not None and mention.message.role == "tool":
            # A tool does not see the conversation, only its arguments and what its step reads.
            for steps, step_reads in last_turn.reads_by_commit:
                if not steps or any(is_part_of(step, mention.step) for step in steps):
                    reads.extend(step_reads)
            continue
        for turn in last_turn.with_earlier_turns():
            reads.extend(turn.reads)
            messages.extend(_messages_before(turn, mention, point.commit_ts))

    earlier_reads = [read for read in reads if read.commit_ts < point.commit_ts]
    versions = await cache.history.read_values(earlier_reads)
    said = [item.content for item in messages if not cache.is_mere_option(item)]
    return said + [version.value for version in versions]


async def describe_origin(
    cache: TraceCache, point: OriginPoint, unchecked: list[JudgedSentence]
) -> TextOrigin:
    """Return an origin with what a person needs to judge it: who, what was read, what else.

    Args:
        cache: What the walk knows.
        point: The origin.
        unchecked: Its `unchecked_sources`.
    """
    writes: list[Read] = []
    thread, question, actor, login = "", "", "", ""
    customers: tuple[CustomerId, ...] = ()
    if point.turn is not None:
        writes = await cache.writes_of(point.turn)
        thread = point.turn.thread.agent_id
        question = point.turn.question
        customers = await cache.threads.customers_of(point.turn)
    elif point.version is not None:
        actor = point.version.stored.metadata.actor
        login = point.version.stored.login
        writes = await cache.threads.versions_written_at(point.namespace, point.commit_ts)

    inputs = await cache.history.read_values(await _reads_of(cache, point))
    other_writes = []
    for written in await cache.history.read_values(writes):
        if not cache.has_text(written.value):
            other_writes.append(written)
    are_inputs_known = _are_inputs_known(cache, point, inputs)
    return TextOrigin(
        kind="unknown" if unchecked else _origin_kind(point, are_inputs_known=are_inputs_known),
        namespace=point.namespace,
        thread=thread,
        users=user_ids(customers),
        customer_ids=customers,
        commit_ts=point.commit_ts,
        committed_at=point.committed_at,
        message=point.mention.message if point.mention else None,
        question=question,
        actor=actor,
        login=login,
        reads=tuple(inputs),
        other_writes=tuple(other_writes),
        unchecked=len({sentence.span.id for sentence in unchecked}),
        is_guess=any(sentence.by == "judge" for sentence in unchecked),
        call=point.turn.call_of(point.mention) if point.turn and point.mention else None,
    )


def _origin_kind(point: OriginPoint, *, are_inputs_known: bool) -> OriginKind:
    """Return what brought the text in, or `unknown` if history cannot show that."""
    mention = point.mention
    # A user's input came from outside whatever its turn read, so missing reads do not matter.
    if mention is not None and mention.is_input:
        return "unknown" if _is_system_prompt(mention) else "message"

    # The other kinds claim that nothing which the turn read had the text. That needs all of its
    # inputs. Example: a model says "1000 dollars" after reading a memory that has since been
    # erased. It may have invented the amount or repeated it, so the kind is unknown.
    if point.may_be_copy or not are_inputs_known:
        return "unknown"
    if mention is not None and mention.step.name == EARLIER:
        return "unknown"  # The message survives, but the step that added it is gone.

    if mention is not None and mention.message.role == "tool":
        return "tool"
    if point.turn is not None:
        return "model"
    return "write"


def _are_inputs_known(cache: TraceCache, point: OriginPoint, inputs: list[MemoryVersion]) -> bool:
    """Return whether the trace could examine everything that came before an origin."""
    if "permissions" in cache.history.gaps:
        return False  # The node leaves out the reads of agents that the caller may not read.
    for version in inputs:
        if isinstance(version.value, Placeholder):
            return False  # It was erased, trimmed or encrypted.

    if point.turn is not None:
        if point.turn.has_unknown_reads:
            return False
        if cache.threads.history_of(point.turn).losses:
            return False

    if point.version is not None:
        metadata = point.version.stored.metadata
        if point.version.follows_loss or has_unknown_sources(metadata):
            return False
        if point.turn is None and "thread_id" in metadata.extra:
            return False  # A thread wrote it, but that thread cannot be read any more.
        if point.turn is None and point.namespace in cache.unrecorded_namespaces:
            return False  # Such a framework does not link a memory to the thread that wrote it.
    return True
