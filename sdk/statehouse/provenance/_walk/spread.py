"""Follows a text forward, from its origins to every version and turn that it reached.

The search keeps a queue of versions and a queue of turns, and each feeds the other:

* A matching version leads to the turns that read it, and to the versions that replaced it and
  kept the text.
* A turn leads to the later turns of its thread, which see its messages, to the forks that
  inherited it, and to the matching versions that all of these wrote.

A version that the search arrives at is *linked*, and a turn is *reached*. The readers of a version
that a judge has confirmed are followed too, even if it is not linked.

`word_search.py` finds the threads that no recorded read leads to.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from statehouse.conversations._attribution.attribution import CORRECTION
from statehouse.conversations._attribution.causes import has_unknown_sources
from statehouse.conversations._decoding.decoders import decoder_of
from statehouse.memories import store_layout as layout
from statehouse.models.events import Read, ReplayEvent
from statehouse.provenance._history.turns import Agent, ThreadTurn
from statehouse.provenance._history.versions import versions_written_by
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache


class _PendingTurn(NamedTuple):
    turn: ThreadTurn
    has_text_from: int
    """The commit from which it may have the text. A fork from before that commit does not."""


class SpreadSearch:
    """Finds the versions and turns that recorded reads lead to.

    Args:
        cache: What the walk knows.
        may_scan: False to stop at the versions whose readers no earlier walk has followed.

    Attributes:
        linked: The matching versions that it arrived at.
        reached: The turns that it arrived at, in the order found.
        versions_read: For each turn, the commit_ts of the linked versions that it read, or that
            work which it left running in the background read.
        followed: The versions whose readers it followed.
        pending: The versions at which it stopped, because it may not scan.
        written: All that the turns and commits on its way wrote, whether or not it has the text.
        writers: The reached turn that wrote each of those, if one did, by namespace and commit_ts.
    """

    def __init__(self, cache: TraceCache, *, may_scan: bool) -> None:
        self._cache = cache
        self._may_scan = may_scan
        self.linked: set[MatchingVersion] = set()
        self.reached: dict[ThreadTurn, None] = {}
        self.versions_read: dict[ThreadTurn, set[int]] = {}
        self.followed: set[MatchingVersion] = set()
        self.pending: set[MatchingVersion] = set()
        self.written: list[Read] = []
        self.writers: dict[tuple[str, int], ThreadTurn] = {}
        self._pending_versions: deque[MatchingVersion] = deque()
        self._pending_turns: deque[_PendingTurn] = deque()
        self._examined_for_forks: set[tuple[Agent, int]] = set()

    def add_turn(self, turn: ThreadTurn, *, has_text_from: int) -> None:
        """Queue a turn that may have the text from the given commit_ts on."""
        self._pending_turns.append(_PendingTurn(turn, has_text_from))

    def add_versions(self, versions: Iterable[MatchingVersion]) -> None:
        """Link versions, and queue those that were not linked yet."""
        for version in versions:
            if version not in self.linked:
                self.linked.add(version)
                self._pending_versions.append(version)

    async def run(self) -> None:
        """Work off both queues."""
        while self._pending_turns or self._pending_versions:
            if self._pending_turns:
                pending = self._pending_turns.popleft()
                await self._queue_forks(pending.turn, pending.has_text_from)
                await self._visit_turn(pending.turn)
            else:
                await self._visit_version(self._pending_versions.popleft())

    async def follow_guessed(self) -> None:
        """Continue from the unlinked versions that a judge has confirmed.

        For example, v2 of faq/limit is linked, nobody has checked v3, and a judge confirms v4.
        Its readers have read the wrong fact, however it got there.
        """
        examined_count = 0
        # Following them may add to the matches.
        while examined_count < len(self._cache.matches):
            versions = self._cache.matches[examined_count:]
            examined_count += len(versions)
            for version in sorted(versions, key=lambda version: version.commit_ts):
                if "judge" in self._cache.matcher.deciders_of(version.stored.value):
                    self._pending_versions.append(version)
            await self.run()

    async def _visit_version(self, version: MatchingVersion) -> None:
        if version in self.followed or version in self.pending:
            return
        self.add_versions(self._cache.successors_of(version))
        if version.is_imported and not _is_from_framework_without_reads(version):
            self._cache.gaps.add("imported")
        elif has_unknown_sources(version.stored.metadata):
            self._cache.gaps.add("unrecorded", version.name)

        # A subagent and its caller pass the text to each other in messages, so no recorded read
        # leads from one to the other. If a subagent wrote the version, both have been reached.
        write = await self._cache.write_of(version)
        was_written_by_subagent = len(write.turns) > 1
        if was_written_by_subagent:
            for turn in write.turns:
                self.add_turn(turn, has_text_from=version.commit_ts)

        if not write.turns and _is_from_framework_without_reads(version):
            self._cache.gaps.add("unrecorded", version.name)
            self._cache.unrecorded_namespaces.add(version.address.namespace)

        if not self._may_scan and version.reference not in self._cache.history.followed:
            self.pending.add(version)
            self._cache.gaps.add("pending", version.name)
            return
        self.followed.add(version)
        readers = list(filter(_can_pass_text_on, await self._cache.readers_of(version)))
        await _load_threads_of(self._cache, readers)
        for reader in readers:
            written = versions_written_by(reader)
            await self._link_writes(written)
            for turn in await _turns_that_made(self._cache, reader, written):
                self.versions_read.setdefault(turn, set()).add(version.commit_ts)
                self.add_turn(turn, has_text_from=reader.commit_ts)

    async def _queue_forks(self, turn: ThreadTurn, has_text_from: int) -> None:
        """Queue the same turn in each fork that was made after the thread got the text."""
        if (turn.thread, has_text_from) in self._examined_for_forks:
            return
        self._examined_for_forks.add((turn.thread, has_text_from))
        first_commit = min(turn.commits, default=0)
        for fork in self._cache.threads.history_of(turn).forks:
            if fork.commit_ts < has_text_from:
                continue
            agent = Agent(turn.thread.namespace, fork.agent_id)
            inherited = await self._cache.threads.turn_at(agent, first_commit)
            if inherited is not None:
                self.add_turn(inherited, has_text_from=has_text_from)

    async def _visit_turn(self, first: ThreadTurn) -> None:
        """Reach a turn and the later ones of its thread, and link what they wrote."""
        if first in self.reached:
            return
        if not first.records_reads:
            self._cache.gaps.add("unrecorded", first.thread.agent_id)
            self._cache.unrecorded_namespaces.add(first.thread.namespace)
        all_turns = self._cache.threads.history_of(first).turns
        for turn in all_turns[all_turns.index(first) :]:
            if turn not in self.reached:
                self.reached[turn] = None
                written = await self._cache.writes_of(turn)
                for version in written:
                    self.writers[version.namespace, version.commit_ts] = turn
                await self._link_writes(written)
        await self._link_writes_to_removed_stores(first.thread)

    async def _link_writes(self, written: list[Read]) -> None:
        self.written.extend(written)
        self.add_versions(await self._cache.matching_among(written))

    async def _link_writes_to_removed_stores(self, thread: Agent) -> None:
        """Link the matching versions that name the thread in a store that was since removed."""
        for version in self._cache.versions_naming(thread):
            if version in self.linked:
                continue
            write = await self._cache.write_of(version)
            was_written_by_a_reached_turn = any(turn in self.reached for turn in write.turns)
            if was_written_by_a_reached_turn:
                self.add_versions([version])


async def turns_behind(cache: TraceCache, commits: Iterable[ReplayEvent]) -> list[ThreadTurn]:
    """Return the turns that made these commits, without those that only maintain a memory."""
    turns = []
    readers = list(filter(_can_pass_text_on, commits))
    await _load_threads_of(cache, readers)
    for commit in readers:
        turns.extend(await _turns_that_made(cache, commit, versions_written_by(commit)))
    return turns


async def _load_threads_of(cache: TraceCache, commits: Iterable[ReplayEvent]) -> None:
    """Read the threads behind some commits together, which takes fewer requests."""
    agents = []
    for commit in commits:
        agents += _possible_threads(commit, versions_written_by(commit))
    await cache.threads.load(agents)


def _possible_threads(commit: ReplayEvent, written: list[Read]) -> list[Agent]:
    """Return the agents that may be the threads whose steps made a commit."""
    # A step's commit writes its thread's own keys, so the threads are among the agents in
    # which it changed anything else than a memory or a key of the application.
    candidates: list[Agent] = []
    for operation in commit.operations:
        if layout.is_memory(operation.agent_id, operation.key):
            continue
        version = Read(
            namespace=operation.namespace,
            agent_id=operation.agent_id,
            key=operation.key,
            version=operation.version,
            commit_ts=commit.commit_ts,
        )
        agent = Agent(operation.namespace, operation.agent_id)
        if version not in written and agent not in candidates:
            candidates.append(agent)
    return candidates


async def _turns_that_made(
    cache: TraceCache, commit: ReplayEvent, written: list[Read]
) -> list[ThreadTurn]:
    """Return the turns that made a commit, given the memories and other keys that it wrote."""
    turns = []
    for agent in _possible_threads(commit, written):
        turn = await cache.threads.turn_at(agent, commit.commit_ts)
        if turn is not None:
            turns.append(turn)
    if written and not turns:
        # Background work writes only to the store, and names its thread in the metadata.
        write = await cache.threads.write_of(written[0], commit.metadata)
        return list(write.turns)
    return turns


def _is_from_framework_without_reads(version: MatchingVersion) -> bool:
    """An integration writes in its framework's name, as ADK's memory service does."""
    decoder = decoder_of(version.stored.metadata.actor)
    return decoder is not None and not decoder.records_reads(())


def _can_pass_text_on(reader: ReplayEvent) -> bool:
    """Return whether a commit that read the text may have copied it or shown it to someone.

    Two kinds of commit read a memory only to maintain it, and would otherwise be listed as its
    readers. For example, the store reads faq/limit to attach its vectors, and a repair reads it to
    replace the wrong amount.
    """
    only_attaches_vectors = all(operation.action == "attach" for operation in reader.operations)
    is_correction = CORRECTION in reader.metadata.extra
    return not only_attaches_vectors and not is_correction
