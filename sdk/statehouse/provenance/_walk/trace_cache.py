"""What one walk through history knows: the versions and messages that state the claim.

This depends on the verdicts, so each new verdict gets a new `TraceCache`. That is cheap, because
all of them read through the same `HistoryCache`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._text.sentences import is_label
from statehouse.conversations.model import IMPORT_REASON
from statehouse.errors import PermissionDeniedError
from statehouse.memories import store_layout as layout
from statehouse.models.diff import same
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.provenance._history.cache import VERSIONS_PER_SCAN, HistoryCache
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.thread_cache import WriteContext
from statehouse.provenance._history.turns import Agent, ThreadTurn, TurnMessage
from statehouse.provenance._history.versions import THREAD_FIELDS, address_of
from statehouse.provenance._verdicts.matching import Matcher


@dataclass(slots=True, eq=False)
class MatchingVersion:
    """A version of a memory, or of another key, that states the claim.

    The store attaches vectors to a value by writing another version. Those versions have the same
    value, so one object stands for all of them.

    Attributes:
        address: Its key.
        stored: The version, as the node returned it.
        previous: The matching version that it replaced, or whose value it restored.
        follows_loss: Whether the version before it was erased or trimmed.
        is_of_earlier_generation: Whether its agent was removed, and the id was used again.
        is_current: Whether the key still has this value.
    """

    address: Key
    stored: KeyVersion
    previous: MatchingVersion | None = field(repr=False)
    follows_loss: bool
    is_of_earlier_generation: bool
    is_current: bool = False

    @property
    def name(self) -> str:
        """The name of its memory."""
        return layout.memory_name(self.address.agent_id, self.address.key)

    @property
    def commit_ts(self) -> int:
        """The commit that wrote it."""
        return self.stored.commit_ts

    @property
    def is_imported(self) -> bool:
        """Whether it was copied from another database."""
        return self.stored.metadata.reason == IMPORT_REASON

    @property
    def reference(self) -> Read:
        """Its key, version and commit. Unlike this object, they compare equal across walks."""
        return Read(*self.address, version=self.stored.version, commit_ts=self.commit_ts)


class TraceCache:
    """Finds the matching versions and messages on demand.

    Attributes:
        history: Reads from the node.
        matcher: Decides what states the claim.
        end_ts: The last commit that the trace considers.
        threads: The threads.
        gaps: Why this walk may be incomplete, apart from the gaps of `history`.
        matches: The matching versions that are known so far.
        searched_namespaces: The namespaces whose store has been searched.
        unrecorded_namespaces: Those in which the walk met a framework that records no reads.
    """

    def __init__(self, history: HistoryCache, matcher: Matcher) -> None:
        self.history = history
        self.matcher = matcher
        self.end_ts = history.end_ts
        self.threads = history.threads
        self.gaps = Gaps()
        self.matches: list[MatchingVersion] = []
        self.searched_namespaces: set[str] = set()
        self.unrecorded_namespaces: set[str] = set()
        # Every version that was examined, by its key and commit_ts. None if it lacks the text.
        self._examined: dict[tuple[Key, int], MatchingVersion | None] = {}
        self._loaded: set[tuple[Key, int]] = set()
        self._by_named_thread: dict[str, list[MatchingVersion]] = defaultdict(list)
        self._successors: dict[MatchingVersion, list[MatchingVersion]] = defaultdict(list)
        self._mentions: dict[ThreadTurn, list[TurnMessage]] = {}
        self._answer_tools: dict[str, frozenset[str] | None] = {}

    def has_text(self, value: Any) -> bool:
        """Return whether a message or a JSON value states the claim, in any words.

        Every phase of a trace asks here, so this alone decides what is followed. The node's search
        in `search_store` only proposes candidates.
        """
        return self.matcher.is_in(value)

    def mentions(self, turn: ThreadTurn) -> list[TurnMessage]:
        """Return the messages of a turn that have the text, in order."""
        if turn not in self._mentions:
            self._mentions[turn] = [item for item in turn.messages if self.has_text(item.content)]
        return self._mentions[turn]

    def is_mere_option(self, item: TurnMessage) -> bool:
        """Return whether an item is an input's field that states nothing, as `role="buyer"` is."""
        if not (item.is_input and item.is_state):
            return False
        for sentence in self.matcher.sentences_in(item.content):
            if sentence.by != "nobody" or not is_label(sentence.string):
                return False
        return True

    def note_unknown_reads(self, turn: ThreadTurn) -> None:
        """Add the gap for a turn that may have read more than was recorded."""
        if turn.is_imported and turn.records_reads:
            self.gaps.add("imported")
        else:
            self.gaps.add("unrecorded", turn.thread.agent_id)

    async def answer_tools(self, namespace: str) -> frozenset[str] | None:
        """Return the tools that reach a namespace's customers, or None if they are not known."""
        if namespace not in self._answer_tools:
            try:
                self._answer_tools[namespace] = await self.history.answer_tools(namespace)
            except PermissionDeniedError:
                self._answer_tools[namespace] = None
                self.gaps.add("permissions", SETTINGS_AGENT)
        return self._answer_tools[namespace]

    # -- Finding the matching versions

    async def search_store(self, namespace: str) -> None:
        """Find the matching versions of all of a namespace's memories that ever had the words."""
        if namespace in self.searched_namespaces:
            return
        self.searched_namespaces.add(namespace)
        candidates = await self.history.versions_with_words(namespace)
        # Loading a version loads its key's whole history, so the newest saves loading the others.
        for done, (commit_ts, address) in enumerate(sorted(candidates, reverse=True), start=1):
            await self._load_version(address, commit_ts)
            self.history.progress("reading memories", done, len(candidates))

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
        for version in await self.history.read_values(unexamined):
            if self.has_text(version.value):
                # The search missed it. It is reworded, in another namespace, or not a memory.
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
        if (address, end_ts) in self._loaded:
            return
        self._loaded.add((address, end_ts))
        name = layout.memory_name(address.agent_id, address.key)
        is_earlier_generation = end_ts < self.end_ts
        matches: list[MatchingVersion] = []
        # The version that was examined last, or None if that one lacks the text.
        latest: MatchingVersion | None = None
        follows_loss = follows_trimmed = False
        for stored in await self.history.key_history(address, end_ts):
            known = self._examined.get((address, stored.commit_ts))
            if known is not None:
                latest = known
                matches.append(known)
            elif not stored.exists or not self.has_text(stored.value):
                latest = None
            elif stored.attached and latest is not None:
                pass  # It only adds vectors to `latest`, which stands for it too.
            else:
                latest = MatchingVersion(
                    address,
                    stored,
                    previous=latest or _last_with_value(matches, stored.value),
                    follows_loss=follows_loss,
                    is_of_earlier_generation=is_earlier_generation,
                )
                self._add(latest)
                matches.append(latest)
            self._examined[address, stored.commit_ts] = latest

            # Versions that were trimmed long before a memory got the text are on no path.
            if (stored.trimmed and matches) or (follows_trimmed and latest is not None):
                self.gaps.add("retention", name)
            follows_trimmed = stored.trimmed
            follows_loss = stored.erased or stored.trimmed
            if stored.erased:
                self.gaps.add("erasure", name)

        if is_earlier_generation:
            # The node finds readers only for an agent's latest generation.
            self.gaps.add("retention", name)
        elif latest is not None:
            latest.is_current = await self.history.exists(address)

    def _add(self, version: MatchingVersion) -> None:
        self.matches.append(version)
        if version.previous is not None:
            self._successors[version.previous].append(version)
        for field_name in THREAD_FIELDS:
            thread = version.stored.metadata.extra.get(field_name, "")
            self._by_named_thread[thread].append(version)

    # -- Writers and readers

    async def write_of(self, version: MatchingVersion) -> WriteContext:
        """Return the turns that wrote a version, and what its commit read."""
        return await self.threads.write_of(version.reference, version.stored.metadata)

    async def writes_of(self, turn: ThreadTurn) -> list[Read]:
        """Return all versions that a turn wrote, also in the background, oldest first."""
        return await self.threads.writes_of(turn, turn.thread.namespace)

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
        if version.is_of_earlier_generation:
            return []
        if self.history.known_readers(version.reference) is None:
            later = []
            for other in self.matches:
                if other is version or other.is_of_earlier_generation:
                    continue
                is_scanned = self.history.known_readers(other.reference) is not None
                is_same_namespace = other.address.namespace == version.address.namespace
                if is_same_namespace and not is_scanned and other.commit_ts >= version.commit_ts:
                    later.append(other.reference)
            later.sort(key=lambda other: other.commit_ts)
            await self.history.scan_for_readers(version.reference, later[:VERSIONS_PER_SCAN])
        return self.history.known_readers(version.reference) or []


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
