"""Replays all generations of an agent.

An agent's id can be used again after the agent was removed. Each use is a *generation*, and
`replay` covers only one of them. A deleted thread is thus an earlier generation of its id.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

from statehouse.conversations.model import THREAD_DELETED
from statehouse.errors import NotFoundError
from statehouse.models.events import AttributesChange, RemovalChange, ReplayEvent
from statehouse.models.state import StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


async def replay_generations(
    client: AsyncStatehouse, agent_id: str, end_ts: int | None = None, **options: Any
) -> AsyncGenerator[ReplayEvent, None]:
    """Yield the events of all generations up to `end_ts`, the oldest generation first.

    `options` are further arguments of `replay`.
    """
    # Two generations can have the same events, as when both are forks of one parent.
    yielded_commits: set[int] = set()
    for generation_end in await _generation_ends(client, agent_id, end_ts=end_ts):
        replay = client.replay(agent_id, end_ts=generation_end, **options)
        async with aclosing(replay) as events:
            async for event in events:
                if event.commit_ts not in yielded_commits:
                    yielded_commits.add(event.commit_ts)
                    yield event


async def commits_by_generation(
    client: AsyncStatehouse, agent_id: str, end_ts: int | None = None
) -> list[list[ReplayEvent]]:
    """Return the commits of each generation of a thread, with their reads but without values."""
    generations: list[list[ReplayEvent]] = []
    current: list[ReplayEvent] = []
    replay = replay_generations(client, agent_id, end_ts, with_reads=True, preview_bytes=0)
    with suppress(NotFoundError):
        async with aclosing(replay) as events:
            async for event in events:
                current.append(event)
                if ends_generation(event):
                    generations.append(current)
                    current = []
    if current:
        generations.append(current)
    return generations


def ends_generation(event: ReplayEvent) -> bool:
    """Return whether a commit is the last of a thread, whose id may then be used again."""
    for operation in event.operations:
        if isinstance(operation.system_change, RemovalChange):
            return True
        # Deleting a thread does not remove an agent that has a claim or other keys. The last
        # commit of such a deletion removes the thread's attributes instead.
        changes_attributes = isinstance(operation.system_change, AttributesChange)
        if changes_attributes and event.metadata.reason == THREAD_DELETED:
            return True
    return False


async def _generation_ends(
    client: AsyncStatehouse, agent_id: str, *, end_ts: int | None
) -> list[int | None]:
    """Return the `end_ts` with which `replay` shows each generation, the oldest first."""
    ends = [end_ts]
    lineage = await client.lineage(agent_id, at=end_ts, forks=False)
    while lineage.removed_at:
        last_commit_before_removal = lineage.removed_at - 1
        next_generation_is_fork = bool(lineage.ancestry)
        if next_generation_is_fork:
            # A replay up to the removal itself would already show the fork that reused the id.
            ends.append(last_commit_before_removal)
        else:
            ends.append(lineage.removed_at)
        lineage = await client.lineage(agent_id, at=last_commit_before_removal, forks=False)
    ends.reverse()
    return ends


async def readable_versions(
    client: AsyncStatehouse, agent_id: str, prefix: str, end_ts: int | None = None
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
