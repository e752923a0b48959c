"""Examines what an erasure would cover, and erases exactly that."""

from collections.abc import Callable
from typing import Any

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.calls import (
    erasure,
    erasure_progress,
    ownership,
)
from statehouse._client.wire import requests
from statehouse._toolkit.views import scope_of, session_of
from statehouse.models.events import ErasureChange
from statehouse.models.retention import ErasureStatus


async def examine_erasure(client: AsyncStatehouse, agent_id: str, key: str) -> erasure.Examination:
    """Preview the erasure of a key, or of the whole agent if `key` is empty."""
    change = ErasureChange(requests.checked_name(key, "key", empty=True), "", 0)
    requests.checked_name(agent_id, "agent_id")
    request = erasure.ErasureRequest(
        client.namespace, agent_id, change, reason="", metadata=None, forks=False, remove=False
    )
    await session_of(client).run(ownership.check_erasure, client.namespace, agent_id, change)
    return await session_of(client).run(erasure.examine, request)


async def erase_examined(
    client: AsyncStatehouse,
    agent_id: str,
    change: ErasureChange,
    *,
    examined_at: int,
    remove: bool,
    metadata: dict[str, Any],
    wait_s: float = 0,
) -> ErasureStatus:
    """Like `client.erase` without `forks`, if what it covers is as it was examined.

    Raises:
        ConflictError: A commit after `examined_at` wrote a covered key, or forked an agent that is
            covered as a whole. With `remove`, the same holds for the forks that remain. A prefix
            also conflicts with any other erasure in its agent.
    """
    request = erasure.ErasureRequest(
        client.namespace,
        agent_id,
        change,
        reason=metadata.get("reason", ""),
        metadata=requests.metadata(**metadata),
        forks=False,
        remove=remove,
        claims=scope_of(client).write_claims(),
        examined_at=examined_at,
    )
    await session_of(client).run(ownership.check_erasure, client.namespace, agent_id, change)
    return await session_of(client).run(erasure.erase, request, wait_s, None)


async def live_forks(
    client: AsyncStatehouse, agent_id: str, change: ErasureChange
) -> tuple[list[str], bool]:
    """Return the descendants of an agent, parents first, and whether some may be missing.

    Unlike a dry run of `erase`, this has every fork that the caller may read and that is not
    removed, whatever it stores.
    """
    request = erasure.ErasureRequest(
        client.namespace,
        agent_id,
        change,
        reason="",
        metadata=requests.metadata(),
        forks=True,
        remove=False,
        claims=scope_of(client).write_claims(),
    )
    return await session_of(client).run(erasure.live_forks, request)


async def wait_for_earlier_erasures(
    client: AsyncStatehouse, wait_s: float, on_progress: Callable[[ErasureStatus], None]
) -> tuple[str, ...]:
    """Wait until every disk is clear of all erasures so far, and return who is not."""
    wait = erasure_progress.wait_for_earlier_erasures
    return await session_of(client).run(wait, client.namespace, wait_s, on_progress)
