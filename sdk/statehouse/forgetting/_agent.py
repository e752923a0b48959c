"""Erases all values of one agent, such as a thread, if it is still as a person has seen it.

An erasure up to the examined commit would need no condition. But it would not stop a running turn,
which then writes the erased conversation back.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from statehouse import AsyncStatehouse
from statehouse.errors import ConflictError
from statehouse.forgetting._customer.thread_history import ThreadHistory, users_in
from statehouse.models.retention import ErasureStatus


async def users_of(client: AsyncStatehouse, agent_id: str) -> list[str]:
    """Return everyone whose conversations an agent has had, as texts such as `user_id=u1`."""
    history = await ThreadHistory.read(client, agent_id, ())
    return sorted(user.condition for user in users_in(history.values))


async def erase(
    client: AsyncStatehouse,
    agent_id: str,
    *,
    examined_at: int,
    busy_with: Collection[str] | None,
    wait_s: float,
    metadata: dict[str, Any],
) -> ErasureStatus:
    """Erase every value of an agent.

    Args:
        client: The client.
        agent_id: The agent.
        examined_at: The last commit before the preview was read.
        busy_with: If the person has agreed to stop the agent's writers, and to erase what they add
            until then, the `users_of` it that the person saw. Otherwise None.
        wait_s: How long to wait for all members to clear their disks.
        metadata: Stored with the erasure, and never erased.

    Raises:
        ConflictError: The agent was written or forked after `examined_at`. With `busy_with`, only
            if it was forked or removed, or has another user. Nothing was erased.
    """
    client = client.with_options(stale=False)
    arguments = {"agent_id": agent_id, "everything": True, **metadata}
    try:
        return await client.erase(**arguments, if_unchanged_since=examined_at, timeout=wait_s)
    except ConflictError:
        if busy_with is None:
            raise
    # A claim fails the agent's runs, so this must not get that far for someone else's thread.
    await _require_same_owner(client, agent_id, examined_at, busy_with)
    async with client.claim(agent_id, timeout=0, holder="erase") as claim:
        head = await client.head()
        await _require_same_owner(client, agent_id, examined_at, busy_with)
        status = await claim.client.erase(**arguments, if_unchanged_since=head.commit_ts, timeout=0)
    # The next turn need not wait for the disks. A member that has cleared one erasure has cleared
    # all earlier ones, and this one covers what precedes the first commit, which is nothing.
    last = await client.erase(**arguments, before=1, timeout=wait_s)
    return replace(status, cleared=last.cleared, waiting=last.waiting)


async def _require_same_owner(
    client: AsyncStatehouse, agent_id: str, examined_at: int, users: Collection[str]
) -> None:
    lineage = await client.lineage(agent_id)
    has_new_fork = any(fork.forked_at > examined_at for fork in lineage.forks)
    has_new_user = not set(await users_of(client, agent_id)).issubset(users)
    if lineage.removed_at > examined_at or has_new_fork or has_new_user:
        raise ConflictError(f"agent {agent_id!r} may be someone else's by now; nothing was erased")
