"""Replays every agent that has had an id. `replay` alone covers one generation."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from statehouse.conversations.clients import Client, each, resolved
from statehouse.models.events import ReplayEvent
from statehouse.models.state import StateResult


async def replay_generations(
    client: Client, agent_id: str, end_ts: int | None = None, **options: Any
) -> AsyncGenerator[ReplayEvent, None]:
    """Yield each event of all generations, the oldest generation first.

    `options` are those of `replay`.
    """
    ends, seen = [end_ts], set()
    lineage = await resolved(client.lineage(agent_id, at=end_ts))
    while removed_at := lineage.removed_at:
        # From the removal on, a replay shows a fork that has reused the id.
        ends.append(removed_at - bool(lineage.ancestry))
        lineage = await resolved(client.lineage(agent_id, at=removed_at - 1))
    for end in reversed(ends):
        async with aclosing(each(client.replay(agent_id, end_ts=end, **options))) as events:
            async for event in events:
                if event.commit_ts not in seen:
                    seen.add(event.commit_ts)
                    yield event


async def readable_versions(
    client: Client, agent_id: str, prefix: str, end_ts: int | None = None
) -> list[StateResult]:
    """Return the versions of all generations that still have their values, in the same order."""
    return [
        StateResult(item.value, item.version, event.commit_ts, True, item.key)
        async for event in replay_generations(client, agent_id, end_ts, prefix=prefix)
        for item in event.operations
        if not (item.system_change or item.deleted or item.erased or item.trimmed)
    ]
