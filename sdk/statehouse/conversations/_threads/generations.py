"""Replays all generations of an agent.

An agent's id can be used again after the agent was removed. Each use is a *generation*, and
`replay` covers only one of them. A deleted thread is thus an earlier generation of its id.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from statehouse.conversations.clients import Client, each, resolved
from statehouse.models.events import ReplayEvent
from statehouse.models.state import StateResult


async def replay_generations(
    client: Client, agent_id: str, end_ts: int | None = None, **options: Any
) -> AsyncGenerator[ReplayEvent, None]:
    """Yield the events of all generations up to `end_ts`, the oldest generation first.

    `options` are further arguments of `replay`.
    """
    # Two generations can have the same events, as when both are forks of one parent.
    yielded_commits: set[int] = set()
    for generation_end in await _generation_ends(client, agent_id, end_ts=end_ts):
        replay = client.replay(agent_id, end_ts=generation_end, **options)
        async with aclosing(each(replay)) as events:
            async for event in events:
                if event.commit_ts not in yielded_commits:
                    yielded_commits.add(event.commit_ts)
                    yield event


async def _generation_ends(
    client: Client, agent_id: str, *, end_ts: int | None
) -> list[int | None]:
    """Return the `end_ts` with which `replay` shows each generation, the oldest first."""
    ends = [end_ts]
    lineage = await resolved(client.lineage(agent_id, at=end_ts))
    while lineage.removed_at:
        last_commit_before_removal = lineage.removed_at - 1
        next_generation_is_fork = bool(lineage.ancestry)
        if next_generation_is_fork:
            # A replay up to the removal itself would already show the fork that reused the id.
            ends.append(last_commit_before_removal)
        else:
            ends.append(lineage.removed_at)
        lineage = await resolved(client.lineage(agent_id, at=last_commit_before_removal))
    ends.reverse()
    return ends


async def readable_versions(
    client: Client, agent_id: str, prefix: str, end_ts: int | None = None
) -> list[StateResult]:
    """Return every version of the keys under a prefix whose value can still be read.

    The versions are those of all generations, in the order of `replay_generations`.
    """
    versions = []
    async for event in replay_generations(client, agent_id, end_ts, prefix=prefix):
        for operation in event.operations:
            wrote_a_value = not operation.system_change and not operation.deleted
            has_lost_its_value = operation.erased or operation.trimmed
            if wrote_a_value and not has_lost_its_value:
                version = StateResult(
                    key=operation.key,
                    value=operation.value,
                    version=operation.version,
                    commit_ts=event.commit_ts,
                    exists=True,
                )
                versions.append(version)
    return versions
