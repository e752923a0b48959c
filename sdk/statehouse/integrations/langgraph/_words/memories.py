"""Looks for the words in the versions of a memory that came before one that a step read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse._values.formatting import counted
from statehouse.conversations._attribution.attribution import written_by
from statehouse.conversations._attribution.causes import text_of
from statehouse.conversations._threads.redaction import redacted_value
from statehouse.conversations.model import Step
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph._words.matching import Matcher
from statehouse.integrations.langgraph._words.model import Finding, MemoryWrite, Passage, node_of
from statehouse.memories.store_layout import memory_name
from statehouse.models.events import Read, format_metadata
from statehouse.models.history import KeyVersion

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

VERSIONS_SEARCHED_MAX: Final = 20
"""How far to go back from one read, so that the work does not grow with a memory's age."""

_NAMES_LISTED_MAX: Final = 3
_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)


class Reading(NamedTuple):
    """A read of a memory, with the step that made it and the name of that step's node."""

    read: Read
    step: Step
    node: str


class _Lookback(NamedTuple):
    """The result of going back from one read.

    Attributes:
        versions: The numbers of the earlier versions that were searched, newest first.
        passage: Where the last of those had the words, if it had them.
        next_version: The version after that one, which dropped them.
        is_blocked: Whether the search ended at a version that cannot be read.
    """

    versions: Sequence[int]
    passage: Passage | None = None
    next_version: KeyVersion | None = None
    is_blocked: bool = False


class EarlierVersions:
    """Searches the earlier versions of memories, and keeps count of how far it has looked."""

    def __init__(self, client: AsyncStatehouse, matcher: Matcher) -> None:
        self._client = client
        self._matcher = matcher
        self._version_count = 0
        self._memory_count = 0
        self._unfinished: list[str] = []
        """The names of the memories that have further versions."""
        self._blocked: list[str] = []
        """The names of those with a version that cannot be read."""

    async def write_that_dropped(self, read: Read) -> MemoryWrite | None:
        """Return the write that last took the words out of a memory, up to a read without them."""
        lookback = await self._look_back(read)
        return await self._write_of(read, lookback.next_version) if lookback.next_version else None

    async def losses_before(self, memories: Iterable[Sequence[Reading]]) -> list[Finding]:
        """Return a finding for each memory that once had the words. No read of it has them."""
        findings = []
        for readings in memories:
            if finding := await self._loss_before(readings):
                findings.append(finding)
        return findings

    async def _loss_before(self, readings: Sequence[Reading]) -> Finding | None:
        """Go back from the thread's first read of a memory, and from the newest version it read.

        The first finds what was lost before the thread. The second finds what was written and lost
        again during its last turns, between two of its reads.
        """
        known = {reading.read.version for reading in readings}
        searched: set[int] = set()
        finding, is_blocked = None, False
        newest = max(readings, key=lambda reading: reading.read.version)
        for read, step, node in (newest, readings[0]):
            nearby = range(max(read.version - VERSIONS_SEARCHED_MAX, 1), read.version)
            if (known | searched).issuperset(nearby):
                continue
            lookback = await self._look_back(read)
            searched.update(lookback.versions)
            is_blocked |= lookback.is_blocked
            if dropping := lookback.next_version:
                # It belongs to the first step that missed the words.
                later = [item for item in readings if item.read.version >= dropping.version]
                _, step, node = later[0]
                write = await self._write_of(read, dropping)
                finding = Finding("overwritten", step, node, lookback.passage, dropped_by=write)
                break
        self._version_count += len(searched - known)
        self._memory_count += bool(searched - known)
        name = memory_name(newest.read.agent_id, newest.read.key)
        if finding is None and is_blocked:
            self._blocked.append(name)
        elif finding is None and len((known | searched) - {0}) < newest.read.version:
            self._unfinished.append(name)
        return finding

    async def _look_back(self, read: Read) -> _Lookback:
        """Search the versions before one that was read, newest first, until one has the words."""
        client = self._client.with_options(namespace=read.namespace)
        history: list[KeyVersion] = []
        if read.commit_ts:  # It is 0 if the version was trimmed.
            with suppress(*_READ_ERRORS):
                stream = client.history(
                    read.agent_id,
                    read.key,
                    end_ts=read.commit_ts,
                    reverse=True,
                    limit=VERSIONS_SEARCHED_MAX + 1,
                )
                history = [version async for version in stream]
        if not history or history[0].commit_ts != read.commit_ts:
            return _Lookback([], is_blocked=True)
        versions: list[int] = []
        for later, earlier in pairwise(history):
            if earlier.erased or earlier.trimmed:
                return _Lookback(versions, is_blocked=True)
            versions.append(earlier.version)
            if earlier.exists:
                place = f"memory {memory_name(read.agent_id, read.key)} v{earlier.version}"
                text = text_of(redacted_value(read.key, earlier.value))
                if passage := self._matcher.in_text(place, text):
                    return _Lookback(versions, passage, later)
        return _Lookback(versions)

    async def _write_of(self, read: Read, version: KeyVersion) -> MemoryWrite:
        """Describe the write of a version, with its step if the caller may read that."""
        write = MemoryWrite(
            version=version.version,
            commit_ts=version.commit_ts,
            committed_at=version.committed_at,
            is_deletion=not version.exists,
            author="  ".join(format_metadata(version.metadata, version.login)),
        )
        client = self._client.with_options(namespace=read.namespace)
        with suppress(*_READ_ERRORS):
            # If the agent's name was reused, the number of a version now stands for another write.
            now = await client.get_state(
                read.agent_id, read.key, version=version.version, preview_bytes=0
            )
            if now.commit_ts != version.commit_ts:
                return write
            writer = await written_by(client, read.agent_id, read.key, version.version)
            if writer is not None and writer.steps:
                step = writer.steps[-1]
                return replace(
                    write,
                    author=f"in thread {writer.agent_id}  [{node_of(step)}]",
                    namespace=writer.namespace,
                    agent_id=writer.agent_id,
                    step_commit_ts=step.commit_ts,
                )
        return write

    def notices(self) -> Iterator[str]:
        """Say how far `losses_before` has looked."""
        if self._version_count:
            versions = counted(self._version_count, "earlier version")
            memories = "1 memory" if self._memory_count == 1 else f"{self._memory_count:,} memories"
            yield f"Also searched: {versions} of {memories} that the thread read."
        if self._unfinished:
            yield (
                f"Not searched: further versions of {_listed(self._unfinished)}. The search goes"
                f" back {VERSIONS_SEARCHED_MAX} versions from the first and the last read;"
                " `history` shows all."
            )
        if self._blocked:
            yield (
                f"Not searched: earlier versions of {_listed(self._blocked)} that were erased or"
                " trimmed, or that you may not read."
            )


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _NAMES_LISTED_MAX
    return ", ".join(names[:_NAMES_LISTED_MAX]) + (f" and {more:,} more" if more > 0 else "")
