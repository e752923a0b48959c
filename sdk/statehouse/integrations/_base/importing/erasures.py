"""Finds what was erased in Statehouse, which an import must not bring back.

An erasure leaves no value and no digest. What it does leave is its own event, which retention never
trims, and for a while the names of the keys.
"""

import asyncio
from typing import Final

from statehouse import AsyncStatehouse, StateResult
from statehouse.conversations._threads.generations import last_removal, replay_generations
from statehouse.integrations._base.recorded_requests import erases_only_requests
from statehouse.models.events import ErasureChange, ReplayEvent

_CACHED_AGENTS_MAX: Final = 1000


def erasures_in(event: ReplayEvent, prefixes: tuple[str, ...] = ("",)) -> list[ErasureChange]:
    """Return a commit's erasures of some or all keys with these prefixes, other than requests."""
    erasures = []
    for operation in event.operations:
        change = operation.system_change
        # `forget` takes notes by erasing what precedes the first commit, which is nothing.
        if not isinstance(change, ErasureChange) or change.before == 1:
            continue
        is_within = (change.key or change.prefix).startswith(prefixes)
        is_around = any(change.covers(prefix, 0) for prefix in prefixes)
        if (is_within or is_around) and not erases_only_requests(change):
            erasures.append(change)
    return erasures


class ErasedItems:
    """Tells the store items that were erased from those that were deleted, or are new."""

    def __init__(self, client: AsyncStatehouse) -> None:
        self._client = client
        self._erasures: dict[str, list[ErasureChange]] = {}
        self._replay_lock = asyncio.Lock()
        """One agent may hold every customer's items, so the workers share one replay of it."""

    async def includes(self, agent_id: str, row: StateResult) -> bool:
        """Return whether a key that has no value was ever erased."""
        if row.version:
            readable_versions = 0
            async for version in self._client.history(agent_id, row.key, preview_bytes=0):
                if version.erased:
                    return True
                readable_versions += not version.trimmed
            if readable_versions == row.version:
                return False
        elif not await last_removal(self._client, agent_id):
            return False
        # Retention may have removed the versions, and those of a removed agent without a trace.
        async with self._replay_lock:
            erasures = await self._erasures_of(agent_id)
        return any(erasure.covers(row.key, 0) for erasure in erasures)

    async def _erasures_of(self, agent_id: str) -> list[ErasureChange]:
        if agent_id not in self._erasures:
            erasures = []
            async for event in replay_generations(self._client, agent_id, preview_bytes=0):
                erasures += erasures_in(event)
            if len(self._erasures) >= _CACHED_AGENTS_MAX:
                self._erasures.clear()
            self._erasures[agent_id] = erasures
        return self._erasures[agent_id]
