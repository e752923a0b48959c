"""Reads the outlines of a thread, and keeps them current by reading only its new commits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.decoders import OutlineCache
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.outline import Outline
from statehouse.conversations._threads.reading import find_conversation, recorded_calls
from statehouse.conversations.model import Conversation
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.models.events import ErasureChange, ForkChange, RemovalChange
from statehouse.models.state import Get, Scan

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_RECORD_BYTES: Final = 1024
"""What each record counts as, besides a binary value, so that many small ones are limited too."""
_NEW_COMMITS_MAX: Final = 1000
"""After this many new commits, a thread is read afresh."""


class OutlineTooLargeError(Exception):
    """An outline needs more bytes than its caller allowed. Another call continues the work."""


@dataclass(slots=True)
class OutlineMemo:
    """What `read_outline` knows of one thread as of a commit. Only one call may use it at once."""

    commit_ts: int = 0
    cache: OutlineCache = field(default_factory=OutlineCache)
    outlines: dict[tuple[str, int | None, str | None], Outline] = field(default_factory=dict)
    """By path, limit and cursor."""
    whole_paths: set[str] = field(default_factory=set)
    """The conversations of which every step has been read."""


@dataclass(slots=True)
class _Allowance:
    bytes_left: float


@dataclass(frozen=True, slots=True)
class _LimitedSource(Source):
    """A source that refuses to read on once it has used up an allowance."""

    allowance: _Allowance

    async def _read(self, queries: Sequence[Get | Scan], **options: Any) -> list[Any]:
        if not queries:
            return []
        if self.allowance.bytes_left <= 0:
            raise OutlineTooLargeError
        results = await self.client.read(*queries, **options)
        for result in results:
            for row in result if isinstance(result, list) else [result]:
                size_bytes = len(row.value) if isinstance(row.value, bytes) else 0
                self.allowance.bytes_left -= _RECORD_BYTES + size_bytes
        return results


@for_both_clients
async def read_outline(
    client: AsyncStatehouse,
    agent_id: str,
    at: int,
    *,
    path: str = "",
    limit: int | None = None,
    before: str | None = None,
    memo: OutlineMemo | None = None,
    bytes_max: float = math.inf,
) -> Outline:
    """Read the outline of a conversation.

    Args:
        client: The client.
        agent_id: The agent.
        at: The commit to read at. If `memo` is already past it, that later commit is read.
        path: One of `list_paths`.
        limit: Read about this many of the latest steps, and the rest of their first run.
        before: Read the previous page, as with `read`.
        memo: What earlier calls have read of this agent. It is updated.
        bytes_max: Give up after reading about this much.

    Raises:
        NotFoundError: The agent has no such conversation.
        OutlineTooLargeError: `bytes_max` was not enough.
    """
    memo = memo or OutlineMemo()
    at = max(at, memo.commit_ts)
    # This is also where the node checks that the caller may still read the thread.
    decoder, paths, path = await find_conversation(Source(client, agent_id, at), path or None)
    await _catch_up(client, agent_id, at, memo)
    if (path, limit, before) not in memo.outlines:
        source = _LimitedSource(client, agent_id, at, _Allowance(bytes_max))
        page = await decoder.outline(source, paths, path, limit, before, memo.cache)
        await decoder.add_recorded_calls(source, page, memo.cache.calls)
        outline = Outline(page, memo.cache.calls, has_later=before is not None)
        memo.outlines[path, limit, before] = outline
        if limit is None:
            memo.whole_paths.add(path)
    return memo.outlines[path, limit, before]


@for_both_clients
async def outline_of_page(client: AsyncStatehouse, page: Conversation) -> Outline:
    """Return the outline of a page that has been decoded in full, with its recorded calls."""
    return Outline.of_page(page, await recorded_calls(client, page))


async def _catch_up(client: AsyncStatehouse, agent_id: str, at: int, memo: OutlineMemo) -> None:
    """Tell the cache which keys were written since, or empty it if anything was taken away."""
    if 0 < memo.commit_ts < at:
        changes = await _changed_keys(client, agent_id, memo.commit_ts + 1, at)
        if changes is None:
            memo.cache, memo.outlines = OutlineCache(), {}
        elif changes:
            memo.outlines = {}
            memo.cache.changes += changes
    memo.commit_ts = at


async def _changed_keys(
    client: AsyncStatehouse, agent_id: str, start: int, end: int
) -> list[tuple[str, bool]] | None:
    """Return each key and whether it was deleted, or None if more than those may have changed."""
    replay = client.replay(agent_id, start, end, limit=_NEW_COMMITS_MAX, preview_bytes=0)
    try:
        events = [event async for event in replay]
    except (NotFoundError, PermissionDeniedError, TrimmedError):
        return None
    operations = [operation for event in events for operation in event.operations]
    changes_history = any(
        isinstance(operation.system_change, ErasureChange | RemovalChange | ForkChange)
        for operation in operations
    )
    if changes_history or len(events) == _NEW_COMMITS_MAX:
        return None
    return [(operation.key, operation.deleted) for operation in operations if operation.key]
