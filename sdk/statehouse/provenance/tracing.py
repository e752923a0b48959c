"""Follows a text back to where it came from, and forward to everywhere it went.

The record is a graph. A turn of a thread reads versions of memories, sees the turns before it,
and writes versions. Following every edge reaches almost everything, because each turn reads
several memories and writes some. So only versions that contain the text are followed.

1. The node searches the store's history for those versions.
2. `_Backward` goes from the answer or memory through the versions that were read, until a turn has
   the text without having read it. Each step leads to an earlier commit, so it ends.
3. `_Forward` goes from those origins to the readers, which the node finds in one scan for all
   versions, and on to what they wrote.
4. `Sources` marks what may have the same words for another reason.

Only the threads on these paths are read. See docs/design/history.md#tracing-a-text.
"""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from statehouse.conversations.attribution import CORRECTION, Key
from statehouse.conversations.causes import has_unknown_sources
from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.model import EARLIER, Placeholder
from statehouse.conversations.reading import check_positive
from statehouse.conversations.wording import Wording
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.events import Read, ReplayEvent
from statehouse.provenance.model import (
    AffectedThread,
    Answer,
    Copy,
    Exposure,
    MemoryVersion,
    Origin,
    OriginKind,
    Trace,
)
from statehouse.provenance.record import Hit, Record
from statehouse.provenance.sources import Sources, giver_first, tool_source
from statehouse.provenance.turns import Agent, Said, Turn
from statehouse.provenance.versions import event_at, written_in
from statehouse.provenance.writers import Progress


@for_both_clients
async def trace(
    client: Client,
    texts: str | Iterable[str],
    *,
    thread: str | None = None,
    at: int | None = None,
    memory: str | tuple[str, str] | None = None,
    version: int | None = None,
    progress: Progress | None = None,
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
    check_positive(at=at, version=version)
    if (thread is None) == (memory is None) or (version if memory is None else at):
        raise InvalidRequestError("pass either thread, perhaps with at, or memory and its version")
    end_ts = (await resolved(client.head())).commit_ts
    record = Record(client, Wording(texts), end_ts, progress or (lambda *_: None))
    backward = _Backward(record)
    if thread is not None:
        start = await _starting_turn(record, Agent(client.namespace, thread), at or end_ts)
        await record.search_store(client.namespace)
        await backward.from_turn(start)
    elif memory is not None:
        names = layout.memory_address(memory) if isinstance(memory, str) else memory
        hit = await _starting_hit(record, Key(client.namespace, *names), version)
        await record.search_store(client.namespace)
        await backward.follow([hit])
    roots = sorted(backward.roots.values(), key=lambda root: root.commit_ts)
    forward = _Forward(record)
    await forward.run(backward)
    origins = await _origins(record, roots)
    sources = Sources(record)
    await sources.load(forward.linked)
    wrong = sources.of_hits([hit]) if thread is None else await sources.of_turn(start, end_ts + 1)
    uncertain = await _uncertain(record, forward, sources, wrong)
    copies = await _copies(record, forward, roots, uncertain)
    threads = await _threads(record, forward, roots, uncertain)
    unlinked = tuple(copy for copy in copies if copy.hops is None)
    for copy in unlinked:
        record.gaps.add("unrecorded", copy.name)
    linked = tuple(copy for copy in copies if copy.hops is not None)
    gaps = record.gaps.result()
    return Trace(record.wording.texts, origins, linked, unlinked, threads, gaps, end_ts)


async def _starting_turn(record: Record, thread: Agent, at: int) -> Turn:
    # Unlike the threads that a trace comes across, this one must be readable.
    await resolved(record.client(thread.namespace).get_attributes(thread.agent_id))
    histories = await record.thread(thread)
    found = [
        (said.is_answer, said.step.commit_ts, turn)
        for history in histories
        for turn in history.turns
        for said in record.mentions(turn)
        if said.step.commit_ts <= at
    ]
    if found:
        return max(found, key=lambda item: item[:2])[2]
    if not histories:
        raise NotFoundError(f"agent {thread.agent_id!r} is not a thread")
    reasons = sorted({loss.reason for history in histories for loss in history.losses})
    raise NotFoundError(
        f"no message of thread {thread.agent_id!r} has this text as whole words"
        + (f"; some of them are {' or '.join(reasons)}" if reasons else "")
    )


async def _starting_hit(record: Record, address: Key, version: int | None) -> Hit:
    hits = await record.versions_of(address)
    if version is not None:
        client = record.client(address.namespace)
        row = await resolved(client.get_state(*address[1:], version=version, preview_bytes=0))
        hits = await record.hits_among([Read(*address, version, row.commit_ts)] * row.exists)
    if not hits:
        subject = "no version" if version is None else f"no version {version}"
        name = layout.memory_name(*address[1:])
        raise NotFoundError(f"{name} has {subject} with this text as whole words")
    return hits[-1]


class _Root(NamedTuple):
    """An origin: a message, or else the write of a version."""

    commit_ts: int
    turn: Turn | None
    said: Said | None = None
    hit: Hit | None = None
    may_be_copy: bool = False


class _Backward:
    """Finds the origins of a turn's messages or of a version."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.roots: dict[Turn | Hit, _Root] = {}
        self.visited: set[Hit] = set()
        self.readers: dict[Turn, None] = {}
        """The turns on the way that read a version with the text."""

    async def from_turn(self, turn: Turn) -> None:
        sources, _ = await self._examine(turn, self._record.end_ts + 1)
        await self.follow(sources)

    async def follow(self, hits: Iterable[Hit]) -> None:
        pending = list(hits)
        while pending:
            if (hit := pending.pop()) not in self.visited:
                self.visited.add(hit)
                self._record.progress("following back", len(self.visited), 0)
                pending += await self._sources(hit)

    async def _sources(self, hit: Hit) -> list[Hit]:
        record, commit_ts = self._record, hit.row.commit_ts
        write = await record.write_of(hit.as_read, hit.row.metadata)
        sources = await record.hits_among(write.reads)
        sources += [hit.previous] if hit.previous else []
        is_explained = False
        for turn in giver_first(record, write.turns):
            read, is_mentioned = await self._examine(turn, commit_ts, seeks_origin=not is_explained)
            sources, is_explained = sources + read, is_explained or is_mentioned or bool(read)
        if not (sources or is_explained):
            writer = next(iter(write.turns), None)
            self.roots.setdefault(writer or hit, _Root(commit_ts, writer, hit=hit))
        return sources

    async def _examine(
        self, last: Turn, before: int, *, seeks_origin: bool = True
    ) -> tuple[list[Hit], bool]:
        """Return the versions with the text that a thread had read, and whether it says the text.

        Its first message with the text is an origin, unless a read can explain it. An input comes
        before the reads of its turn, and a tool's result is explained only by what that tool had.
        """
        sources: list[Hit] = []
        is_mentioned = False
        for turn in last.with_earlier():
            read = await self._record.hits_among(
                row for row in turn.reads if row.commit_ts < before
            )
            for said in self._record.mentions(turn):
                if seeks_origin and not (is_mentioned or sources) and (said.is_input or not read):
                    await self._add_root(turn, said)
                elif seeks_origin and (sources or read) and said.message.role == "tool":
                    source = await tool_source(self._record, turn, said)
                    if source != "repeated":
                        await self._add_root(turn, said, may_be_copy=source == "unknown")
                is_mentioned = True
            sources += read
            self.readers |= {turn: None} if read else {}
            if turn.has_unknown_reads:
                self._record.gaps.add("unrecorded", turn.thread.agent_id)
        return sources, is_mentioned

    async def _add_root(self, turn: Turn, said: Said, *, may_be_copy: bool = False) -> None:
        """A message that a fork inherited first appeared in an ancestor."""
        commit_ts = said.step.commit_ts
        while (fork := self._record.history_of(turn).fork) and commit_ts < fork.forked_at:
            parent = Agent(turn.thread.namespace, fork.parent_id)
            if (inherited := await self._record.turn_at(parent, commit_ts)) is None:
                break
            turn = inherited
        if turn not in self.roots or self.roots[turn].may_be_copy:
            self.roots[turn] = _Root(commit_ts, turn, said, may_be_copy=may_be_copy)


class _Forward:
    """Finds the versions and turns that recorded reads lead to."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.linked: set[Hit] = set()
        self.reached: dict[Turn, None] = {}
        self.read: dict[Turn, set[int]] = {}
        """The commit_ts of the versions that a turn, or work that it left running, read."""
        self._hits = deque[Hit]()
        self._turns = deque[tuple[Turn, int]]()
        """Each with a commit from which it may have the text."""
        self._commits: set[int] = set()
        self._forked: set[tuple[Agent, int]] = set()

    async def run(self, backward: _Backward) -> None:
        """Start from all that the way back found, so that a gap cannot lose any of it."""
        self._turns += [
            (root.turn, root.commit_ts) for root in backward.roots.values() if root.turn
        ]
        self._turns += [(turn, turn.commits[-1]) for turn in backward.readers]
        # The oldest comes first, so that its scan covers the others.
        self._link(sorted(backward.visited, key=lambda hit: hit.row.commit_ts))
        while self._turns or self._hits:
            if self._turns:
                await self._visit_turn(*self._turns.popleft())
            else:
                await self._visit_hit(self._hits.popleft())

    def _link(self, hits: Iterable[Hit]) -> None:
        for hit in hits:
            if hit not in self.linked:
                self.linked.add(hit)
                self._hits.append(hit)

    async def _visit_hit(self, hit: Hit) -> None:
        record = self._record
        self._link(record.successors(hit))
        if has_unknown_sources(hit.row.metadata):
            record.gaps.add("unrecorded", hit.name)
        writers = (await record.write_of(hit.as_read, hit.row.metadata)).turns
        if len(writers) > 1:  # A subagent and its caller pass the text on without reading it.
            self._turns += [(turn, hit.row.commit_ts) for turn in writers]
        for event in await record.readers(hit):
            is_upkeep = all(row.action == "attach" for row in event.operations)
            if not (is_upkeep or CORRECTION in event.metadata.extra):
                for turn in await self._turns_of(event):
                    self.read.setdefault(turn, set()).add(hit.row.commit_ts)
                    self._turns.append((turn, event.commit_ts))

    async def _turns_of(self, reader: ReplayEvent) -> list[Turn]:
        """Return the turns that made a commit, and link what the commit wrote."""
        record, written = self._record, written_in(reader)
        self._link(await record.hits_among(written))
        agents = dict.fromkeys(
            Agent(row.namespace, row.agent_id)
            for row in reader.operations
            if not layout.is_memory(row.agent_id, row.key)
            and Read(row.namespace, row.agent_id, row.key, row.version, reader.commit_ts)
            not in written
        )
        turns = [
            turn for agent in agents if (turn := await record.turn_at(agent, reader.commit_ts))
        ]
        if written and not turns:
            return list((await record.write_of(written[0], reader.metadata)).turns)
        return turns

    async def _visit_turn(self, first: Turn, commit_ts: int) -> None:
        """Reach a turn and the later ones of its thread."""
        record, history = self._record, self._record.history_of(first)
        if (first.thread, commit_ts) not in self._forked:
            self._forked.add((first.thread, commit_ts))
            for fork in history.forks:
                if fork.commit_ts >= commit_ts:
                    agent = Agent(first.thread.namespace, fork.agent_id)
                    inherited = await record.turn_at(agent, min(first.commits, default=0))
                    self._turns += [(inherited, commit_ts)] if inherited else []
        if first in self.reached:
            return
        turns = [
            turn for turn in history.turns[history.turns.index(first) :] if turn not in self.reached
        ]
        self.reached |= dict.fromkeys(turns)
        for written_at in (ts for turn in turns for ts in turn.writes if ts not in self._commits):
            self._commits.add(written_at)
            if event := await event_at(record.client(first.thread.namespace), written_at):
                self._link(await record.hits_among(written_in(event)))
        for hit in record.written_in_name_of(first.thread):
            if hit not in self.linked:
                write = await record.write_of(hit.as_read, hit.row.metadata)
                self._link([hit] * any(turn in self.reached for turn in write.turns))


# -- The result


async def _origins(record: Record, roots: list[_Root]) -> tuple[Origin, ...]:
    turns = [root.turn for root in roots if root.turn]
    writes = await record.writes_of(turns, sorted(record.namespaces))
    return tuple(
        [await _origin(record, root, writes[root.turn] if root.turn else []) for root in roots]
    )


async def _origin(record: Record, root: _Root, writes: list[Read]) -> Origin:
    turn, said, hit = root.turn, root.said, root.hit
    namespace = turn.thread.namespace if turn else hit.address.namespace if hit else ""
    reads = list(turn.reads) if turn else []
    reads += (await record.write_of(hit.as_read, hit.row.metadata)).reads if hit else ()
    if not turn and (event := await event_at(record.client(namespace), root.commit_ts)):
        writes = written_in(event)
    inputs, written = await record.values(reads), await record.values(writes)
    return Origin(
        kind=_kind(root, knows_inputs=_knows_inputs(record, root, inputs)),
        namespace=namespace,
        thread=turn.thread.agent_id if turn else "",
        users=await record.users_of(turn) if turn else (),
        commit_ts=root.commit_ts,
        committed_at=said.committed_at if said else hit.row.committed_at if hit else None,
        message=said.message if said else None,
        question=turn.question if turn else "",
        actor=hit.row.metadata.actor if hit and not turn else "",
        reads=tuple(inputs),
        other_writes=tuple(row for row in written if not record.wording.is_in(row.value)),
    )


def _kind(root: _Root, *, knows_inputs: bool) -> OriginKind:
    """Only an input is an origin whatever its turn read."""
    said = root.said
    if said and said.is_input:
        return "message"
    if root.may_be_copy or not knows_inputs or (said and said.step.name == EARLIER):
        return "unknown"
    if said and said.message.role == "tool":
        return "tool"
    return "model" if root.turn else "write"


def _knows_inputs(record: Record, root: _Root, reads: list[MemoryVersion]) -> bool:
    turn, hit = root.turn, root.hit
    if "permissions" in record.gaps or any(isinstance(row.value, Placeholder) for row in reads):
        return False
    if turn and (turn.has_unknown_reads or record.history_of(turn).losses):
        return False
    if hit is None:
        return True
    names_unknown_thread = turn is None and "thread_id" in hit.row.metadata.extra
    return not (hit.follows_loss or has_unknown_sources(hit.row.metadata) or names_unknown_thread)


async def _uncertain(
    record: Record, forward: _Forward, sources: Sources, wrong: set[Hashable]
) -> set[Hit | Turn]:
    """Return the versions, and the last turns of threads, that may have another source."""
    found: dict[Hit | Turn, set[Hashable]] = {hit: sources.of_hits([hit]) for hit in forward.linked}
    for last in dict.fromkeys(record.history_of(turn).turns[-1] for turn in forward.reached):
        found[last] = await sources.of_turn(last, record.end_ts + 1)
    return {item for item, own in found.items() if len(wrong) > 1 or not own <= wrong}


async def _copies(
    record: Record, forward: _Forward, roots: list[_Root], uncertain: set[Hit | Turn]
) -> list[Copy]:
    copies: dict[Hit, Copy] = {}
    first_turns = {root.turn for root in roots}
    for hit in sorted(record.hits, key=lambda hit: (hit.row.commit_ts, hit.address)):
        row, hops, sources = hit.row, None, list[Copy]()
        thread = row.metadata.extra.get("thread_id", "")
        if hit in forward.linked:
            write = await record.write_of(hit.as_read, row.metadata)
            turns = [earlier for turn in write.turns for earlier in turn.with_earlier()]
            reads = [*write.reads, *(read for turn in turns for read in turn.reads)]
            hits = dict.fromkeys([hit.previous, *map(record.known_hit, reads)])
            sources = [copies[item] for item in hits if item in copies and item in forward.linked]
            distances = [copy.hops or 0 for copy in sources]
            hops = 1 if first_turns.intersection(write.turns) else 1 + min(distances, default=0)
            thread = write.turns[0].thread.agent_id if write.turns else thread
        copies[hit] = Copy(
            *hit.address,
            hit.name,
            row.version,
            row.commit_ts,
            row.value,
            row.committed_at,
            hit.is_current,
            thread,
            hops,
            tuple(sorted({copy.commit_ts for copy in sources})),
            is_uncertain=hops is None or hit in uncertain,
        )
    return list(copies.values())


async def _answer(record: Record, turn: Turn, said: Said) -> Answer:
    users = await record.users_of(turn)
    user = users[0] if len(users) == 1 else ""
    return Answer(said.message.text, said.step.commit_ts, said.committed_at, user)


async def _threads(
    record: Record, forward: _Forward, roots: list[_Root], uncertain: set[Hit | Turn]
) -> tuple[AffectedThread, ...]:
    groups: dict[int, list[Turn]] = {}
    for turn in forward.reached:
        groups.setdefault(id(record.history_of(turn)), []).append(turn)
    first_turns, threads = {root.turn for root in roots}, []
    for turns in groups.values():
        history = record.history_of(turns[0])
        own_from = history.fork.forked_at if history.fork else 0
        mentions = [
            (turn, said)
            for turn in turns
            for said in record.mentions(turn)
            if said.step.commit_ts > own_from
        ]
        answers = [
            await _answer(record, turn, said)
            for turn, said in mentions
            if said.is_answer and record.wording.is_in(said.message.text)
        ]
        for loss in history.losses:
            record.gaps.add_loss(loss, history.agent.agent_id)
        is_unknown = history.losses or any(said.may_be_shown for _, said in mentions)
        exposure: Exposure = "told" if answers else "unknown" if is_unknown else "read"
        threads.append(
            AffectedThread(
                *history.agent,
                history.thread_id,
                history.users,
                exposure,
                tuple(sorted(answers, key=lambda answer: answer.commit_ts)),
                tuple(sorted({ts for turn in turns for ts in forward.read.get(turn, ())})),
                is_origin=bool(first_turns.intersection(turns)),
                is_uncertain=history.turns[-1] in uncertain,
            )
        )
    return tuple(sorted(threads, key=lambda row: (row.exposure != "told", row.agent_id)))
