"""What one trace has read: the versions that contain its text, their readers, and the threads."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final

from statehouse.conversations.answer_tools import SETTINGS_AGENT, read_answer_tools
from statehouse.conversations.attribution import Key
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.model import Placeholder
from statehouse.conversations.wording import Wording
from statehouse.errors import PermissionDeniedError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.diff import same
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.provenance.gaps import Gaps
from statehouse.provenance.model import MemoryVersion
from statehouse.provenance.progress import StageProgress
from statehouse.provenance.thread_cache import ThreadCache, WriteContext
from statehouse.provenance.turns import Agent, ThreadTurn, TurnMessage
from statehouse.provenance.versions import THREAD_FIELDS, address_of, read_values

_VERSIONS_PER_SCAN: Final = 1024
"""How many more versions the node accepts in one scan for the readers of a version."""


@dataclass(slots=True, eq=False)
class MatchingVersion:
    """A version of a memory, or of another key, that contains the text.

    The store attaches vectors to a value by writing another version. Those versions have the same
    value, so one object stands for all of them.

    Attributes:
        address: Its key.
        stored: The version, as the node returned it.
        previous: The matching version that it replaced, or whose value it restored.
        follows_loss: Whether the version before it was erased or trimmed.
        is_current: Whether the key still has this value.
        readers: The commits that read it. None until they have been scanned for.
    """

    address: Key
    stored: KeyVersion
    previous: MatchingVersion | None = field(repr=False)
    follows_loss: bool
    is_current: bool = False
    readers: list[ReplayEvent] | None = None

    @property
    def name(self) -> str:
        """The name of its memory."""
        return layout.memory_name(self.address.agent_id, self.address.key)

    @property
    def commit_ts(self) -> int:
        """The commit that wrote it."""
        return self.stored.commit_ts


class TraceCache:
    """Reads history on demand for one trace, and each part of it at most once.

    Attributes:
        wording: The spellings of the text.
        end_ts: The last commit that the trace considers.
        progress: Receives the progress.
        gaps: What could not be read so far.
        threads: The threads.
        matches: The matching versions that are known so far.
        searched_namespaces: The namespaces whose store has been searched.
    """

    def __init__(
        self, client: Client, wording: Wording, *, end_ts: int, progress: StageProgress
    ) -> None:
        self._client = client
        self.wording = wording
        self.end_ts = end_ts
        self.progress = progress
        self.gaps = Gaps()
        self.threads = ThreadCache(client, end_ts=end_ts, gaps=self.gaps, progress=progress)
        self.matches: list[MatchingVersion] = []
        self.searched_namespaces: set[str] = set()
        # Every version that was examined, by its key and commit_ts. None if it lacks the text.
        self._examined: dict[tuple[Key, int], MatchingVersion | None] = {}
        self._by_named_thread: dict[str, list[MatchingVersion]] = defaultdict(list)
        self._successors: dict[MatchingVersion, list[MatchingVersion]] = defaultdict(list)
        self._mentions: dict[ThreadTurn, list[TurnMessage]] = {}
        self._answer_tools: dict[str, frozenset[str] | None] = {}

    def client(self, namespace: str) -> Client:
        """Return a client for a namespace."""
        return self._client.with_options(namespace=namespace)

    def has_text(self, value: Any) -> bool:
        """Return whether a message or a JSON value has the text that is being traced.

        Every phase of a trace asks here, so this alone decides what is followed. The node's search
        in `search_store` only proposes candidates.
        """
        return self.wording.is_in(value)

    def mentions(self, turn: ThreadTurn) -> list[TurnMessage]:
        """Return the messages of a turn that have the text, in order."""
        if turn not in self._mentions:
            self._mentions[turn] = [item for item in turn.messages if self.has_text(item.message)]
        return self._mentions[turn]

    async def answer_tools(self, namespace: str) -> frozenset[str] | None:
        """Return the tools that reach a namespace's customers, or None if they are not known."""
        if namespace not in self._answer_tools:
            try:
                self._answer_tools[namespace] = await read_answer_tools(self.client(namespace))
            except PermissionDeniedError:
                self._answer_tools[namespace] = None
                self.gaps.add("permissions", SETTINGS_AGENT)
        return self._answer_tools[namespace]

    async def search_threads(self, namespace: str) -> list[Agent]:
        """Return the agents outside the store that may ever have had the text.

        The node reads the namespace's whole history for this, so a trace avoids it if it can.
        """
        agent_ids = set()
        searched = 0
        search = self.client(namespace).find_text(
            self.wording.texts,
            history=True,
            commits=False,
            ignore_punctuation=self.wording.ignores_punctuation,
        )
        async with aclosing(each(search)) as pages:
            async for page in pages:
                searched += page.searched
                self.progress("searching imported threads", searched, 0)
                for match in page.matches:
                    is_in_store = match.agent_id.startswith(layout.AGENTS)
                    if match.place == "value" and not match.is_inherited and not is_in_store:
                        agent_ids.add(match.agent_id)
                for skipped in page.unsearchable:
                    is_in_store = skipped.agent_id.startswith(layout.AGENTS)
                    if skipped.reason == "opaque" and not is_in_store:
                        self.gaps.add("encryption", skipped.agent_id)
        return [Agent(namespace, agent_id) for agent_id in sorted(agent_ids)]

    # -- Finding the matching versions

    async def search_store(self, namespace: str) -> None:
        """Find all versions of a namespace's memories that contain the text."""
        if namespace in self.searched_namespaces:
            return
        self.searched_namespaces.add(namespace)
        client = self.client(namespace)
        await self._note_limits(client)
        candidates = await self._find_candidates(client)
        # Loading a version loads its key's whole history, so the newest saves loading the others.
        for done, (commit_ts, address) in enumerate(sorted(candidates, reverse=True), start=1):
            await self._load_version(address, commit_ts)
            self.progress("reading memories", done, len(candidates))

    async def _find_candidates(self, client: Client) -> set[tuple[int, Key]]:
        """Return the commit_ts and key of each version in which the node finds the text."""
        candidates = set()
        searched = 0
        search = client.find_text(
            self.wording.texts,
            history=True,
            prefix=layout.AGENTS,
            commits=False,
            ignore_punctuation=self.wording.ignores_punctuation,
        )
        async with aclosing(each(search)) as pages:
            async for page in pages:
                searched += page.searched
                self.progress("searching memories", searched, 0)
                for match in page.matches:
                    if match.place == "value" and layout.is_item(match.key):
                        address = Key(client.namespace, match.agent_id, match.key)
                        candidates.add((match.commit_ts, address))
                for skipped in page.unsearchable:
                    if skipped.reason == "opaque" and layout.is_item(skipped.key):
                        name = layout.memory_name(skipped.agent_id, skipped.key)
                        self.gaps.add("encryption", name)
        return candidates

    async def _note_limits(self, client: Client) -> None:
        """Note the permissions and retention rules that may hide versions from the search."""
        access = await resolved(client.auth.check_access("read"))
        if not access.allowed:
            self.gaps.add("permissions")
        try:
            rules = await resolved(client.retention.list())
        except PermissionDeniedError:
            return
        for rule in rules:
            covers_part_of_store = rule.agents.startswith(layout.AGENTS)
            covers_whole_store = layout.AGENTS.startswith(rule.agents)
            removes_versions = bool(rule.versions or rule.max_age)
            if removes_versions and (covers_part_of_store or covers_whole_store):
                self.gaps.add("retention")

    def known_match(self, read: Read) -> MatchingVersion | None:
        """Return the version that was read, if it is already known to contain the text."""
        return self._examined.get((address_of(read), read.commit_ts))

    async def matching_among(self, reads: Iterable[Read]) -> list[MatchingVersion]:
        """Return the given versions that contain the text, and note the unreadable ones as gaps."""
        reads = list(reads)
        unexamined = []
        for read in reads:
            if (address_of(read), read.commit_ts) not in self._examined:
                unexamined.append(read)
        for version in await self.read_values(unexamined):
            is_readable = not isinstance(version.value, Placeholder)
            if is_readable and self.has_text(version.value):
                # The search missed it, so it is in another namespace or is not a memory.
                await self.search_store(version.namespace)
                await self._load_version(address_of(version), version.commit_ts)
            else:
                self._examined[address_of(version), version.commit_ts] = None

        matches: dict[MatchingVersion, None] = {}
        for read in reads:
            match = self.known_match(read)
            if match is not None:
                matches[match] = None
        return list(matches)

    async def read_values(self, reads: Iterable[Read]) -> list[MemoryVersion]:
        """Return versions with their values, and note the unreadable ones as gaps."""
        versions = await read_values(self._client, reads)
        for version in versions:
            if isinstance(version.value, Placeholder):
                self.gaps.add_loss(version.value, version.name)
        return versions

    async def matching_versions_of(self, address: Key) -> list[MatchingVersion]:
        """Return the versions of a key that contain the text, oldest first."""
        is_loaded = any(version.address == address for version in self.matches)
        if not is_loaded:
            await self._load_key_history(address, self.end_ts)
        matches = [version for version in self.matches if version.address == address]
        return sorted(matches, key=lambda version: version.commit_ts)

    async def _load_version(self, address: Key, commit_ts: int) -> None:
        """Load the history of a key, so that it includes the version of the given commit."""
        if commit_ts > self.end_ts:
            return
        if (address, commit_ts) not in self._examined:
            await self._load_key_history(address, self.end_ts)
        # If it is still missing, its agent was removed since, and the id may have been used again.
        if (address, commit_ts) not in self._examined:
            await self._load_key_history(address, commit_ts)

    async def _load_key_history(self, address: Key, end_ts: int) -> None:
        """Examine all versions of a key, in the generation that its agent had at `end_ts`."""
        client = self.client(address.namespace)
        name = layout.memory_name(address.agent_id, address.key)
        matches: list[MatchingVersion] = []
        # The version that was examined last, or None if that one lacks the text.
        latest: MatchingVersion | None = None
        follows_loss = False
        history = client.history(address.agent_id, address.key, end_ts=end_ts)
        async with aclosing(each(history)) as versions:
            async for stored in versions:
                known = self._examined.get((address, stored.commit_ts))
                if known is not None:
                    latest = known
                    matches.append(known)
                elif not stored.exists or not self.has_text(stored.value):
                    latest = None
                elif stored.attached and latest is not None:
                    pass  # It only adds vectors to `latest`, which stands for it too.
                else:
                    previous = latest or _last_with_value(matches, stored.value)
                    latest = MatchingVersion(
                        address, stored, previous=previous, follows_loss=follows_loss
                    )
                    self._add(latest)
                    matches.append(latest)
                self._examined[address, stored.commit_ts] = latest

                follows_loss = stored.erased or stored.trimmed
                if stored.erased:
                    self.gaps.add("erasure", name)
                elif stored.trimmed:
                    self.gaps.add("retention", name)

        is_earlier_generation = end_ts < self.end_ts
        if is_earlier_generation:
            # The node finds readers only for an agent's latest generation.
            self.gaps.add("retention", name)
            for version in matches:
                if version.readers is None:
                    version.readers = []
        elif latest is not None:
            # The last version is not current if it has expired, or if its agent was removed.
            read = client.get_state(address.agent_id, address.key, at=end_ts, preview_bytes=0)
            latest.is_current = (await resolved(read)).exists

    def _add(self, version: MatchingVersion) -> None:
        self.matches.append(version)
        if version.previous is not None:
            self._successors[version.previous].append(version)
        for field_name in THREAD_FIELDS:
            thread = version.stored.metadata.extra.get(field_name, "")
            self._by_named_thread[thread].append(version)

    # -- The writers and readers of a matching version

    async def write_of(self, version: MatchingVersion) -> WriteContext:
        """Return the turns that wrote a version, and what its commit read."""
        written = Read(
            *version.address, version=version.stored.version, commit_ts=version.commit_ts
        )
        return await self.threads.write_of(written, version.stored.metadata)

    def successors_of(self, version: MatchingVersion) -> list[MatchingVersion]:
        """Return the matching versions that replaced this one, or restored its value."""
        return self._successors[version]

    def versions_naming(self, thread: Agent) -> list[MatchingVersion]:
        """Return the matching versions whose commit names a thread as its writer."""
        recorded_name = thread.agent_id[: layout.WRITER_NAME_CHARS_MAX]
        return list(self._by_named_thread[recorded_name])

    async def readers_of(self, version: MatchingVersion) -> list[ReplayEvent]:
        """Return the commits that read a version.

        The node finds them by scanning all later commits. That is the costly part of a trace, so
        the same scan also finds the readers of the later matching versions.
        """
        if version.readers is None:
            later = []
            for other in self.matches:
                if other is version or other.readers is not None:
                    continue
                is_same_namespace = other.address.namespace == version.address.namespace
                if is_same_namespace and other.commit_ts >= version.commit_ts:
                    later.append(other)
            later.sort(key=lambda other: other.commit_ts)
            await self._scan_for_readers(version, later[:_VERSIONS_PER_SCAN])
        return version.readers or []

    async def _scan_for_readers(self, first: MatchingVersion, later: list[MatchingVersion]) -> None:
        also = [(item.address.agent_id, item.address.key, item.stored.version) for item in later]
        scan = self.client(first.address.namespace).impact(
            first.address.agent_id,
            first.address.key,
            first.stored.version,
            also=also,
            limit=None,
            progress=lambda done, total: self.progress("scanning commits", done, total),
        )
        result = await resolved(scan)
        if result.trimmed:
            self.gaps.add("retention")

        readers: dict[MatchingVersion, list[ReplayEvent]] = {}
        # A read through a fork names the fork as its agent, so it is recognized without the agent.
        by_key_and_commit: dict[tuple[str, int], MatchingVersion] = {}
        for version in (first, *later):
            readers[version] = []
            by_key_and_commit[version.address.key, version.commit_ts] = version
        for event in result.readers:
            if event.commit_ts > self.end_ts:
                continue
            for read in event.reads or ():
                match = self.known_match(read) or by_key_and_commit.get((read.key, read.commit_ts))
                if match in readers:
                    readers[match].append(event)
        for version, events in readers.items():
            version.readers = events


def _last_with_value(versions: list[MatchingVersion], value: Any) -> MatchingVersion | None:
    """Return the version that a write of this value restores, if any.

    A restore does not read the old version, so only the equal value relates the two. For example,
    v1 has the text, a repair writes v2 without it, and its revert writes v1's value again as v3.
    Then v3 is a copy of v1, and not a new origin.
    """
    for version in reversed(versions):
        if same(version.stored.value, value):
            return version
    return None
