"""Tells a mistyped id, or a forbidden namespace, from one that is merely empty."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.errors import NotFoundError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@for_both_clients
async def require_agent(client: AsyncStatehouse, /, agent_id: str, *, stale: bool = False) -> None:
    """Raise NotFoundError if an agent never had a commit. One that was emptied or erased did."""
    events = [
        event async for event in client.replay(agent_id, limit=1, preview_bytes=0, stale=stale)
    ]
    if not events:
        raise NotFoundError(
            f"agent {agent_id!r} not found in namespace {client.namespace!r}; check both names"
        )


@for_both_clients
async def require_readable(client: AsyncStatehouse, /) -> None:
    """Raise PermissionDeniedError if the user may read no agent of the client's namespace.

    Most lists leave out what the user may not read, so such a namespace would seem empty.
    """
    await client.activity.recent_agents(limit=1)
