"""The part of the record that one trace has read: the copies of its text, and their readers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from statehouse.conversations.attribution import Key
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.model import Placeholder
from statehouse.conversations.wording import Wording
from statehouse.errors import PermissionDeniedError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.diff import same
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.history import KeyVersion
from statehouse.provenance.model import MemoryVersion
from statehouse.provenance.turns import Agent, Said, Turn
from statehouse.provenance.versions import THREAD_NAMES, values_of
from statehouse.provenance.writers import Progress, Writers

_VERSIONS_PER_SCAN: Final = 1024


@dataclass(slots=True, eq=False)
class Hit:
    """A version that contains the text. Versions that only replaced its attachment are part of it.

    Attributes:
        address: Its key.
        row: The version.
        previous: The version with the text that it replaced, or whose value it restored.
        follows_loss: Whether the version before it was erased or trimmed.
        is_current: Whether the key still has this value.
        readers: The commits that read it, once they have been scanned for.
    """

    address: Key
    row: KeyVersion
    previous: Hit | None = field(repr=False)
    follows_loss: bool
    is_current: bool = False
    readers: list[ReplayEvent] | None = None

    @property
    def name(self) -> str:
        """The name of its memory."""
        return layout.memory_name(*self.address[1:])

    @property
    def as_read(self) -> Read:
        """Identifies the version."""
        return Read(*self.address, self.row.version, self.row.commit_ts)


class Record(Writers):
    """Also reads the versions that contain a text, and their readers."""

    def __init__(self, client: Client, wording: Wording, end_ts: int, progress: Progress) -> None:
        super().__init__(client, end_ts, progress)
        self.wording = wording
        self.hits: list[Hit] = []
        self.namespaces: set[str] = set()
        """Those whose store has been searched."""
        self._by_version: dict[tuple[Key, int], Hit | None] = {}
        """By the key and a commit_ts. None for a version without the text."""
        self._by_thread = defaultdict[str, list[Hit]](list)
        self._successors = defaultdict[Hit, list[Hit]](list)
        self._mentions: dict[Turn, list[int]] = {}

    def mentions(self, turn: Turn) -> list[Said]:
        """Return the messages of a turn that contain the text."""
        if turn not in self._mentions:
            self._mentions[turn] = [
                index for index, said in enumerate(turn.said) if self.wording.is_in(said.message)
            ]
        return [turn.said[index] for index in self._mentions[turn]]

    async def search_store(self, namespace: str) -> None:
        """Find all versions of a namespace's memories that contain the text."""
        if namespace in self.namespaces:
            return
        self.namespaces.add(namespace)
        client, found, searched = self.client(namespace), set[tuple[int, Key]](), 0
        await self._check_limits(client)
        search = client.find_text(
            self.wording.texts,
            history=True,
            prefix=layout.AGENTS,
            commits=False,
            ignore_punctuation=self.wording.ignores_punctuation,
        )
        async with aclosing(each(search)) as pages:
            async for page in pages:
                self.progress("searching memories", searched := searched + page.searched, 0)
                found.update(
                    (match.commit_ts, Key(namespace, match.agent_id, match.key))
                    for match in page.matches
                    if match.place == "value" and layout.is_item(match.key)
                )
                for row in page.unsearchable:
                    if row.reason == "opaque" and layout.is_item(row.key):
                        self.gaps.add("encryption", layout.memory_name(row.agent_id, row.key))
        for done, (commit_ts, address) in enumerate(sorted(found, reverse=True), 1):
            await self._load_versions(address, commit_ts)
            self.progress("reading memories", done, len(found))

    async def _check_limits(self, client: Client) -> None:
        if not (await resolved(client.auth.check_access("read"))).allowed:
            self.gaps.add("permissions")
        with suppress(PermissionDeniedError):
            for rule in await resolved(client.retention.list()):
                covers = rule.agents.startswith(layout.AGENTS) or layout.AGENTS.startswith(
                    rule.agents
                )
                if covers and (rule.versions or rule.max_age):
                    self.gaps.add("retention")

    def known_hit(self, read: Read) -> Hit | None:
        """Return a version, if it has been found to contain the text."""
        return self._by_version.get((Key(read.namespace, read.agent_id, read.key), read.commit_ts))

    async def hits_among(self, versions: Iterable[Read]) -> list[Hit]:
        """Return those of some versions that contain the text, and note the unreadable ones."""
        versions = list(versions)
        unknown = [
            read
            for read in versions
            if (Key(read.namespace, read.agent_id, read.key), read.commit_ts)
            not in self._by_version
        ]
        for version in await self.values(unknown):
            address = Key(version.namespace, version.agent_id, version.key)
            if isinstance(version.value, Placeholder) or not self.wording.is_in(version.value):
                self._by_version[address, version.commit_ts] = None
            else:
                await self.search_store(version.namespace)
                await self._load_versions(address, version.commit_ts)
        return list(dict.fromkeys(filter(None, map(self.known_hit, versions))))

    async def values(self, reads: Iterable[Read]) -> list[MemoryVersion]:
        """Read versions, and note the unreadable ones."""
        versions = await values_of(self._client, reads)
        for version in versions:
            if isinstance(version.value, Placeholder):
                self.gaps.add_loss(version.value, version.name)
        return versions

    async def versions_of(self, address: Key) -> list[Hit]:
        """Return the versions of a key that contain the text, oldest first."""
        if not any(hit.address == address for hit in self.hits):
            await self._load_generation(address, self.end_ts)
        hits = [hit for hit in self.hits if hit.address == address]
        return sorted(hits, key=lambda hit: hit.row.commit_ts)

    async def _load_versions(self, address: Key, commit_ts: int) -> None:
        """Load the history of a key that includes a commit."""
        for end_ts in (self.end_ts, commit_ts):
            if commit_ts <= self.end_ts and (address, commit_ts) not in self._by_version:
                await self._load_generation(address, end_ts)

    async def _load_generation(self, address: Key, end_ts: int) -> None:
        client, name = self.client(address.namespace), layout.memory_name(*address[1:])
        hits: list[Hit] = []
        last: Hit | None = None
        follows_loss = False
        async with aclosing(each(client.history(*address[1:], end_ts=end_ts))) as rows:
            async for row in rows:
                if known := self._by_version.get((address, row.commit_ts)):
                    hits.append(last := known)
                elif not (row.exists and self.wording.is_in(row.value)):
                    last = None
                elif not (row.attached and last):
                    restored = (hit for hit in reversed(hits) if same(hit.row.value, row.value))
                    previous = last or next(restored, None)
                    hits.append(last := self._add(Hit(address, row, previous, follows_loss)))
                self._by_version[address, row.commit_ts] = last
                if follows_loss := row.erased or row.trimmed:
                    self.gaps.add("erasure" if row.erased else "retention", name)
        if end_ts < self.end_ts:  # The node finds readers only for an agent's latest generation.
            self.gaps.add("retention", name)
            for hit in hits:
                hit.readers = hit.readers or []
        elif last:
            now = await resolved(client.get_state(*address[1:], at=end_ts, preview_bytes=0))
            last.is_current = now.exists

    def _add(self, hit: Hit) -> Hit:
        self.hits.append(hit)
        if hit.previous:
            self._successors[hit.previous].append(hit)
        for name in THREAD_NAMES:
            self._by_thread[hit.row.metadata.extra.get(name, "")].append(hit)
        return hit

    def successors(self, hit: Hit) -> list[Hit]:
        """Return the versions whose `previous` this is."""
        return self._successors[hit]

    def written_in_name_of(self, thread: Agent) -> list[Hit]:
        """Return the versions whose commit names a thread."""
        return list(self._by_thread[thread.agent_id[: layout.WRITER_NAME_CHARS_MAX]])

    async def readers(self, hit: Hit) -> list[ReplayEvent]:
        """Return the commits that read a version. One scan serves all versions that are known."""
        if hit.readers is None:
            namespace = hit.address.namespace
            others = [
                other
                for other in self.hits
                if other.readers is None
                and other.address.namespace == namespace
                and other.row.commit_ts >= hit.row.commit_ts
                and other is not hit
            ]
            others.sort(key=lambda other: other.row.commit_ts)
            await self._scan(hit, others[:_VERSIONS_PER_SCAN])
        return hit.readers or []

    async def _scan(self, first: Hit, others: list[Hit]) -> None:
        readers: dict[Hit | None, list[ReplayEvent]] = {hit: [] for hit in (first, *others)}
        scan = self.client(first.address.namespace).impact(
            *first.address[1:],
            first.row.version,
            also=[(*hit.address[1:], hit.row.version) for hit in others],
            limit=None,
            progress=lambda done, total: self.progress("scanning commits", done, total),
        )
        page = await resolved(scan)
        if page.trimmed:
            self.gaps.add("retention")
        by_commit = {(hit.address.key, hit.row.commit_ts): hit for hit in (first, *others)}
        for event in page.readers:
            for read in event.reads or () if event.commit_ts <= self.end_ts else ():
                # A read through a fork names the fork.
                hit = self.known_hit(read) or by_commit.get((read.key, read.commit_ts))
                readers.get(hit, []).append(event)
        for hit in (first, *others):
            hit.readers = readers[hit]
