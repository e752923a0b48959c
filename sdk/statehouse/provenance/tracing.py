"""Follows a text back to where it came from, and forward to everywhere it went.

History is a graph. A turn of a thread reads versions of memories, sees the turns before it, and
writes versions. Following every edge would reach almost everything, because each turn reads
several memories and writes some. So a trace follows only the versions that contain the text, which
the code calls matching versions. `TraceCache.has_text` is the one test of that.

A trace has four phases, and reads only the threads that they come across:

1. The node searches the store's history for the matching versions (`trace_cache.py`).
2. `_OriginSearch`, in this module, goes back from the answer or memory to the origins.
3. `SpreadSearch` goes forward to all readers, and on to what they wrote (`spread.py`).
4. `Sources` marks what may have the same words for another reason (`sources.py`), and
   `findings.py` turns all of this into lists of copies and threads. `exposure.py` decides who
   was told.

How an origin is chosen
-----------------------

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

See docs/design/history.md#tracing-a-text for the reasons behind this design.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime

from statehouse.conversations.attribution import Key
from statehouse.conversations.causes import has_unknown_sources
from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.model import EARLIER, Placeholder
from statehouse.conversations.reading import check_positive
from statehouse.conversations.wording import Wording
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.events import Read
from statehouse.provenance.findings import Findings
from statehouse.provenance.model import MemoryVersion, OriginKind, TextOrigin, Trace
from statehouse.provenance.progress import StageProgress, ignore_progress
from statehouse.provenance.sources import Sources, tool_source, upstream_first
from statehouse.provenance.spread import SpreadSearch
from statehouse.provenance.trace_cache import MatchingVersion, TraceCache
from statehouse.provenance.turns import Agent, ThreadTurn, TurnMessage
from statehouse.provenance.versions import event_at, versions_written_by


@for_both_clients
async def trace(
    client: Client,
    texts: str | Iterable[str],
    *,
    thread: str | None = None,
    at: int | None = None,
    memory: str | tuple[str, str] | None = None,
    version: int | None = None,
    progress: StageProgress | None = None,
) -> Trace:
    """Follow a text from an answer or a memory to its origin, its copies and its readers.

    It follows whole words through recorded reads. A paraphrase is not followed.

    Args:
        client: The client.
        texts: The text, or up to 32 spellings of it. Case and whitespace are ignored.
        thread: Start at this thread's last answer with the text, or else its last such message.
        at: With `thread`, ignore the messages after this commit_ts.
        memory: Start at this memory: a name such as `faq/returns`, or any agent and key.
        version: With `memory`, the version. Defaults to the last one with the text.
        progress: Called with the stage, the amount done, and the total or 0 if that is unknown.

    Returns:
        The trace. Its `gaps` say whether it may be incomplete.

    Raises:
        InvalidRequestError: A text is blank, or there is not exactly one of `thread` and `memory`.
        NotFoundError: The thread or memory does not contain the text.
        PermissionDeniedError: The caller may not read it.
    """
    _check_start(thread=thread, at=at, memory=memory, version=version)
    head = await resolved(client.head())
    cache = TraceCache(
        client, Wording(texts), end_ts=head.commit_ts, progress=progress or ignore_progress
    )
    start: ThreadTurn | MatchingVersion
    if thread is not None:
        start = await _starting_turn(cache, Agent(client.namespace, thread), at or cache.end_ts)
    elif memory is not None:
        start = await _starting_version(cache, _address_of(client, memory), version)
    await cache.search_store(client.namespace)

    backward = _OriginSearch(cache)
    await backward.run(start)
    points = sorted(backward.origins.values(), key=lambda point: point.commit_ts)
    forward = await _follow_forward(cache, backward)
    origins = await _describe_origins(cache, points)

    sources = Sources(cache)
    await sources.load(forward.linked)
    origin_turns = {point.turn for point in points if point.turn is not None}
    findings = Findings(cache, forward, origin_turns)
    await findings.mark_uncertain(sources, start)
    copies, unlinked = await findings.copies()
    threads = await findings.threads()
    answer_tools = await cache.answer_tools(client.namespace)
    return Trace(
        texts=cache.wording.texts,
        origins=origins,
        copies=copies,
        unlinked=unlinked,
        threads=threads,
        gaps=cache.gaps.result(),
        commit_ts=cache.end_ts,
        answer_tools=None if answer_tools is None else tuple(sorted(answer_tools)),
        other_tools=tuple(sorted(findings.other_tools)),
    )


# -- Where a trace starts


def _check_start(
    *, thread: str | None, at: int | None, memory: str | tuple[str, str] | None, version: int | None
) -> None:
    check_positive(at=at, version=version)
    if thread is None and memory is None:
        raise InvalidRequestError("pass either thread or memory, to say where the trace starts")
    if thread is not None and memory is not None:
        raise InvalidRequestError("pass either thread or memory, not both")
    if thread is not None and version is not None:
        raise InvalidRequestError("version applies to a memory; with a thread, pass at")
    if memory is not None and at is not None:
        raise InvalidRequestError("at applies to a thread; with a memory, pass version")


def _address_of(client: Client, memory: str | tuple[str, str]) -> Key:
    if isinstance(memory, str):
        agent_id, key = layout.memory_address(memory)
    else:
        agent_id, key = memory
    return Key(client.namespace, agent_id, key)


async def _starting_turn(cache: TraceCache, thread: Agent, at: int) -> ThreadTurn:
    """Return the turn of the last answer with the text, or else of the last such message."""
    # A thread that the trace merely comes across becomes a gap if it cannot be read. The one that
    # the caller named must be readable, so this call is made for the error that it raises.
    await resolved(cache.client(thread.namespace).get_attributes(thread.agent_id))
    histories = await cache.threads.generations(thread)
    if not histories:
        raise NotFoundError(f"agent {thread.agent_id!r} is not a thread")

    mentions: dict[TurnMessage, ThreadTurn] = {}
    loss_reasons: set[str] = set()
    for history in histories:
        for loss in history.losses:
            loss_reasons.add(loss.reason)
        for turn in history.turns:
            for mention in cache.mentions(turn):
                if mention.commit_ts <= at:
                    mentions[mention] = turn
    if not mentions:
        problem = f"no message of thread {thread.agent_id!r} has this text as whole words"
        if loss_reasons:
            problem += f"; some of them are {' or '.join(sorted(loss_reasons))}"
        raise NotFoundError(problem)

    answers = [mention for mention in mentions if mention.is_answer]
    latest = max(answers or mentions, key=lambda mention: mention.commit_ts)
    return mentions[latest]


async def _starting_version(cache: TraceCache, address: Key, number: int | None) -> MatchingVersion:
    """Return the version with this number, or else the last one with the text."""
    matches = await cache.matching_versions_of(address)
    subject = "no version"
    if number is not None:
        subject = f"no version {number}"
        client = cache.client(address.namespace)
        stored = await resolved(
            client.get_state(address.agent_id, address.key, version=number, preview_bytes=0)
        )
        matches = []
        if stored.exists:
            wanted = Read(*address, version=number, commit_ts=stored.commit_ts)
            matches = await cache.matching_among([wanted])
    if not matches:
        name = layout.memory_name(address.agent_id, address.key)
        raise NotFoundError(f"{name} has {subject} with this text as whole words")
    return matches[-1]


# -- The search for origins


@dataclass(frozen=True, slots=True)
class _OriginPoint:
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


class _OriginSearch:
    """Goes back from a turn or a version to its origins, by the rules at the top of this module.

    Attributes:
        origins: The origins, by their turn. A write outside any thread is listed by its version.
        visited: The matching versions on the way.
        reading_turns: The turns on the way that read a matching version, in the order found.
    """

    def __init__(self, cache: TraceCache) -> None:
        self._cache = cache
        self.origins: dict[ThreadTurn | MatchingVersion, _OriginPoint] = {}
        self.visited: set[MatchingVersion] = set()
        self.reading_turns: dict[ThreadTurn, None] = {}

    async def run(self, start: ThreadTurn | MatchingVersion) -> None:
        """Follow every path back from the start, and fill in the attributes."""
        if isinstance(start, ThreadTurn):
            # No version is too late to explain the starting turn.
            evidence = await self._examine_thread(start, written_before=self._cache.end_ts + 1)
            pending = evidence.versions_read
        else:
            pending = [start]
        while pending:
            version = pending.pop()
            if version in self.visited:
                continue
            self.visited.add(version)
            self._cache.progress("following back", len(self.visited), 0)
            pending.extend(await self._examine_write(version))

    async def _examine_write(self, version: MatchingVersion) -> list[MatchingVersion]:
        """Return the earlier versions from which this one can have the text.

        If there are none, and no message of its writer has the text, the write is an origin.
        """
        write = await self._cache.write_of(version)
        # Background work, such as a memory manager, records its reads in the write's own commit.
        earlier = await self._cache.matching_among(write.reads)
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
            read_in_turn = await self._cache.matching_among(reads)
            for mention in self._cache.mentions(turn):
                if may_add_origins:
                    await self._consider_mention(turn, mention, evidence, read_in_turn)
                evidence.has_mention = True
            if read_in_turn:
                evidence.versions_read.extend(read_in_turn)
                self.reading_turns[turn] = None
            if turn.has_unknown_reads:
                self._cache.gaps.add("unrecorded", turn.thread.agent_id)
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
        self.origins[turn] = _OriginPoint(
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
        point = _OriginPoint(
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


async def _follow_forward(cache: TraceCache, backward: _OriginSearch) -> SpreadSearch:
    """Find everything that the text reached.

    The search starts from all that the way back came across, and not only from the origins.
    Otherwise a gap in history could lose a thread or a version that is already known.
    """
    forward = SpreadSearch(cache)
    for point in backward.origins.values():
        if point.turn is not None:
            forward.add_turn(point.turn, has_text_from=point.commit_ts)
    for turn in backward.reading_turns:
        forward.add_turn(turn, has_text_from=turn.commits[-1])
    # The oldest comes first, so that the node's scan for its readers also covers the others.
    forward.add_versions(sorted(backward.visited, key=lambda version: version.commit_ts))
    await forward.run()
    await forward.search_imports()
    return forward


# -- Describing the origins


async def _describe_origins(
    cache: TraceCache, points: list[_OriginPoint]
) -> tuple[TextOrigin, ...]:
    turns = [point.turn for point in points if point.turn is not None]
    writes_by_turn = await cache.threads.writes_of(turns, sorted(cache.searched_namespaces))
    origins = []
    for point in points:
        writes: list[Read] = []
        if point.turn is not None:
            writes = writes_by_turn[point.turn]
        else:
            event = await event_at(cache.client(point.namespace), point.commit_ts)
            if event is not None:
                writes = versions_written_by(event)
        origins.append(await _describe_origin(cache, point, writes))
    return tuple(origins)


async def _describe_origin(
    cache: TraceCache, point: _OriginPoint, writes: list[Read]
) -> TextOrigin:
    """Return an origin with what a person needs to judge it: who, what was read, what else."""
    reads: list[Read] = []
    thread, question, actor = "", "", ""
    users: tuple[str, ...] = ()
    if point.turn is not None:
        reads.extend(point.turn.reads)
        thread = point.turn.thread.agent_id
        question = point.turn.question
        users = await cache.threads.users_of(point.turn)
    if point.version is not None:
        write = await cache.write_of(point.version)
        reads.extend(write.reads)
        if point.turn is None:
            actor = point.version.stored.metadata.actor

    inputs = await cache.read_values(reads)
    other_writes = []
    for written in await cache.read_values(writes):
        if not cache.has_text(written.value):
            other_writes.append(written)
    return TextOrigin(
        kind=_origin_kind(point, are_inputs_known=_are_inputs_known(cache, point, inputs)),
        namespace=point.namespace,
        thread=thread,
        users=users,
        commit_ts=point.commit_ts,
        committed_at=point.committed_at,
        message=point.mention.message if point.mention else None,
        question=question,
        actor=actor,
        reads=tuple(inputs),
        other_writes=tuple(other_writes),
    )


def _origin_kind(point: _OriginPoint, *, are_inputs_known: bool) -> OriginKind:
    """Return what brought the text in, or `unknown` if history cannot show that."""
    mention = point.mention
    # An input came from outside whatever its turn read, so missing reads do not matter.
    if mention is not None and mention.is_input:
        return "message"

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


def _are_inputs_known(cache: TraceCache, point: _OriginPoint, inputs: list[MemoryVersion]) -> bool:
    """Return whether the trace could examine everything that came before an origin."""
    if "permissions" in cache.gaps:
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
    return True
