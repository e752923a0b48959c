"""Reads the versions of memories that commits read or wrote."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final

from statehouse.conversations.clients import Client, each
from statehouse.conversations.decoders import fits_any_layout
from statehouse.conversations.model import CALLING_THREAD, Placeholder
from statehouse.conversations.source import Source
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.models.events import Read, ReplayEvent
from statehouse.provenance.model import MemoryVersion

THREAD_NAMES: Final = ("thread_id", CALLING_THREAD)
"""In a store write's `extra` metadata: its thread, and the one that called that as a subagent."""

_SEARCHED_CHARS_MAX: Final = 200
"""Keeps a thread's id below the size limit of a searched text."""


async def values_of(client: Client, reads: Iterable[Read]) -> list[MemoryVersion]:
    """Return the distinct versions that were read, except those that the caller may not read."""
    by_agent = defaultdict[tuple[str, str], dict[tuple[str, int], Read]](dict)
    for read in reads:
        by_agent[read.namespace, read.agent_id].setdefault((read.key, read.version), read)
    versions = []
    for (namespace, agent_id), group in by_agent.items():
        source = Source(client.with_options(namespace=namespace), agent_id, 0)
        kept = [read for read in group.values() if read.commit_ts]
        versions += [
            _version(read, Placeholder.of("trimmed"))
            for read in group.values()
            if not read.commit_ts
        ]
        with suppress(NotFoundError, PermissionDeniedError):
            rows = await source.versions([source.key(read.key, read.commit_ts) for read in kept])
            versions += [
                _version(read, row if isinstance(row, Placeholder) else row.value)
                for read, row in zip(kept, rows, strict=True)
            ]
    return versions


async def event_at(client: Client, commit_ts: int, agent_id: str = "") -> ReplayEvent | None:
    """Return a commit of the client's namespace with its reads and without values, if it can.

    A caller who may not read the whole namespace gets the part that wrote `agent_id`.
    """
    for scope in dict.fromkeys(("", agent_id)):
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            events = client.replay(scope, commit_ts, commit_ts, with_reads=True, preview_bytes=0)
            return next(iter([event async for event in each(events)]), None)
    return None


def written_in(event: ReplayEvent) -> list[Read]:
    """Return the versions of memories and other application keys that a commit wrote."""
    return [
        Read(row.namespace, row.agent_id, row.key, row.version, event.commit_ts)
        for row in event.operations
        if row.key
        and row.action != "attach"
        and (layout.is_memory(row.agent_id, row.key) or not fits_any_layout(row.agent_id, row.key))
    ]


async def store_writes(client: Client, threads: Sequence[str]) -> list[ReplayEvent]:
    """Return the store's commits that may name one of the threads, as background work does."""
    found: dict[int, str] = {}
    for start in range(0, len(threads), SEARCH_TEXTS_MAX):
        group = threads[start : start + SEARCH_TEXTS_MAX]
        texts = [f"thread_id={name};"[:_SEARCHED_CHARS_MAX] for name in group]
        search = client.find_text(texts, history=True, prefix=layout.AGENTS)
        async with aclosing(each(search)) as pages:
            async for page in pages:
                found |= {
                    row.commit_ts: row.agent_id for row in page.matches if row.place == "commit"
                }
    return [event for names in sorted(found.items()) if (event := await event_at(client, *names))]


def _version(read: Read, value: Any) -> MemoryVersion:
    name = layout.memory_name(read.agent_id, read.key)
    return MemoryVersion(
        read.namespace, read.agent_id, read.key, name, read.version, read.commit_ts, value
    )
