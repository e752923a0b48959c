"""Reads commits, and the versions of memories that they read or wrote."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations._decoding.decoders import fits_any_layout
from statehouse.conversations._decoding.source import Source
from statehouse.conversations.model import CALLING_THREAD, Placeholder
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.memories import store_layout as layout
from statehouse.models.events import Read, ReplayEvent
from statehouse.provenance.model import MemoryVersion

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

THREAD_FIELDS: Final = ("thread_id", CALLING_THREAD)
"""In a store write's `extra` metadata: its thread, and the one that called that as a subagent."""


def address_of(version: Read | MemoryVersion) -> Key:
    """Return the key that a version belongs to."""
    return Key(version.namespace, version.agent_id, version.key)


async def read_values(client: AsyncStatehouse, reads: Iterable[Read]) -> list[MemoryVersion]:
    """Return the distinct versions with their values, except those that the caller may not read."""
    by_agent: dict[tuple[str, str], dict[tuple[str, int], Read]] = {}
    for read in reads:
        distinct = by_agent.setdefault((read.namespace, read.agent_id), {})
        distinct.setdefault((read.key, read.version), read)

    versions = []
    for (namespace, agent_id), distinct in by_agent.items():
        source = Source(client.with_options(namespace=namespace), agent_id, 0)
        versions.extend(await _read_agent_values(source, distinct.values()))
    return versions


async def _read_agent_values(source: Source, reads: Iterable[Read]) -> list[MemoryVersion]:
    versions = []
    retained = []
    for read in reads:
        if read.commit_ts:
            retained.append(read)
        else:  # The node reports no commit for a version that retention has removed.
            versions.append(_with_value(read, Placeholder.of("trimmed")))
    try:
        results = await source.versions([source.key(read.key, read.commit_ts) for read in retained])
    except (NotFoundError, PermissionDeniedError):
        return versions
    for read, result in zip(retained, results, strict=True):
        value = result if isinstance(result, Placeholder) else result.value
        versions.append(_with_value(read, value))
    return versions


def _with_value(read: Read, value: Any) -> MemoryVersion:
    return MemoryVersion(
        namespace=read.namespace,
        agent_id=read.agent_id,
        key=read.key,
        name=layout.memory_name(read.agent_id, read.key),
        version=read.version,
        commit_ts=read.commit_ts,
        value=value,
    )


async def event_at(
    client: AsyncStatehouse, commit_ts: int, agent_id: str = ""
) -> ReplayEvent | None:
    """Return a commit of the client's namespace with its reads and without values.

    A caller who may not read the whole namespace gets the part that wrote `agent_id`. The result
    is None if the commit cannot be read.
    """
    scopes = [""]  # The whole namespace.
    if agent_id:
        scopes.append(agent_id)
    for scope in scopes:
        try:
            replay = client.replay(scope, commit_ts, commit_ts, with_reads=True, preview_bytes=0)
            events = [event async for event in replay]
        except (NotFoundError, PermissionDeniedError, TrimmedError):
            continue
        return events[0] if events else None
    return None


def application_reads(event: ReplayEvent) -> list[Read]:
    """Return the values that a commit read, without an integration's reads of its own keys."""
    reads = []
    for read in event.reads or ():
        key_existed = read.version != 0
        is_bookkeeping = not read.observed and fits_any_layout(read.agent_id, read.key)
        if key_existed and not is_bookkeeping:
            reads.append(read)
    return reads


def versions_written_by(event: ReplayEvent) -> list[Read]:
    """Return the versions of memories and other application keys that a commit wrote.

    They have the type `Read`, which names a version without its value.
    """
    versions = []
    for operation in event.operations:
        if not operation.key or operation.action == "attach":
            continue
        is_memory = layout.is_memory(operation.agent_id, operation.key)
        if is_memory or not fits_any_layout(operation.agent_id, operation.key):
            version = Read(
                namespace=operation.namespace,
                agent_id=operation.agent_id,
                key=operation.key,
                version=operation.version,
                commit_ts=event.commit_ts,
            )
            versions.append(version)
    return versions


async def store_commits_by_thread(
    client: AsyncStatehouse, threads: Sequence[str]
) -> dict[str, dict[int, str]]:
    """Return the store's commits that name each thread as their writer, oldest first.

    Only these show what a turn's background work wrote, such as a memory manager that rewords an
    answer. Each commit_ts comes with an agent that the commit wrote, for `event_at`.
    """
    names = {thread: thread[: layout.WRITER_NAME_CHARS_MAX] for thread in threads}
    by_name: dict[str, dict[int, str]] = defaultdict(dict)
    for start in range(0, len(threads), SEARCH_TEXTS_MAX):
        batch = [names[thread] for thread in threads[start : start + SEARCH_TEXTS_MAX]]
        for version in await client.tooling.find_memories(threads=batch):
            for name in version.threads:
                by_name[name][version.commit_ts] = version.agent_id
    return {thread: dict(sorted(by_name[name].items())) for thread, name in names.items()}
