"""Replays all generations of an agent.

An agent's id can be used again after the agent was removed. Each use is a *generation*, and
`replay` covers only one of them. A deleted thread is thus an earlier generation of its id.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from statehouse.conversations.model import THREAD_DELETED
from statehouse.models.events import AttributesChange, ErasureChange, RemovalChange, ReplayEvent
from statehouse.models.state import StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


async def last_removal(client: AsyncStatehouse, agent_id: str, at: int | None = None) -> int:
    """Return the commit that last removed an agent of this id, or 0."""
    return (await client.lineage(agent_id, at=at, forks=False)).removed_at


async def replay_generations(
    client: AsyncStatehouse,
    agent_id: str,
    end_ts: int | None = None,
    *,
    was_never_removed: bool = False,
    **options: Any,
) -> AsyncGenerator[ReplayEvent, None]:
    """Yield the events of all generations up to `end_ts`, the oldest generation first.

    Each is followed by the erasures between its removal and the next use of the id. A fork begins
    with the events that it inherited. A caller who knows that the agent `was_never_removed` saves a
    request. `options` are further arguments of `replay`.
    """
    from statehouse._toolkit.reading import replay_generation  # It loads gRPC.

    removals, at = [0], end_ts
    while not was_never_removed and (removed_at := await last_removal(client, agent_id, at)):
        removals.append(removed_at)
        at = removed_at - 1
    # Two generations can have the same events, as when both are forks of one parent.
    yielded_commits: set[int] = set()
    for removed_at in reversed(removals):
        replay = replay_generation(client, agent_id, removed_at, end_ts, **options)
        async with aclosing(replay) as events:
            async for event in events:
                if event.commit_ts not in yielded_commits:
                    yielded_commits.add(event.commit_ts)
                    yield event


async def commits_by_generation(
    client: AsyncStatehouse,
    agent_id: str,
    end_ts: int | None = None,
    *,
    was_never_removed: bool = False,
) -> list[list[ReplayEvent]]:
    """Return the commits of each generation of a thread, with their reads but without values."""
    generations: list[list[ReplayEvent]] = [[]]
    is_removed = False
    replay = replay_generations(
        client,
        agent_id,
        end_ts,
        was_never_removed=was_never_removed,
        with_reads=True,
        preview_bytes=0,
    )
    async with aclosing(replay) as events:
        async for event in events:
            if is_removed and _has_change(event, ErasureChange):
                continue  # It is no part of the next thread.
            is_removed = _has_change(event, RemovalChange)
            generations[-1].append(event)
            if ends_generation(event):
                generations.append([])
    return [commits for commits in generations if commits]


def ends_generation(event: ReplayEvent) -> bool:
    """Return whether a commit is the last of a thread, whose id may then be used again."""
    # Deleting a thread does not remove an agent that has a claim or other keys. The last commit
    # of such a deletion removes the thread's attributes instead.
    is_deletion = event.metadata.reason == THREAD_DELETED and _has_change(event, AttributesChange)
    return is_deletion or _has_change(event, RemovalChange)


def _has_change(event: ReplayEvent, kind: type) -> bool:
    return any(isinstance(operation.system_change, kind) for operation in event.operations)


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
