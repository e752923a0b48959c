"""Recognizes a thread that `copy_thread` has begun to store, and has not finished."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from statehouse.errors import AgentNotFoundError, LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.layout import NEWEST, UNFINISHED_COPY

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


async def is_unfinished_copy(client: AsyncStatehouse, thread: str, newest: Any) -> bool:
    """Return whether a thread is an unfinished copy, given the present row of its `NEWEST` key.

    A fork inherits that key from its point. Once a copy is finished, its earlier points are
    ordinary steps, so a fork is unfinished only if the copy still was when the fork was made.
    """
    if newest.value != UNFINISHED_COPY:
        return False
    try:
        lineage = await client.lineage(thread, forks=False)
    except AgentNotFoundError:
        return True  # It was discarded meanwhile.
    for fork in lineage.ancestry:
        try:
            when_forked = await client.get_state(fork.parent_id, NEWEST, at=fork.forked_at)
        except TrimmedError:
            return False  # Retention keeps the version that the fork inherits, so this is another.
        if when_forked.value != UNFINISHED_COPY:
            return False
    return True


async def check_not_unfinished_copy(client: AsyncStatehouse, thread: str, newest: Any) -> None:
    """Raise LostValueError if `is_unfinished_copy`."""
    if await is_unfinished_copy(client, thread, newest):
        raise LostValueError(
            f"thread {thread!r} is an unfinished copy. Nothing was written. Unless its copy_thread"
            " is still running, delete it with delete_thread, and copy the original again"
        )
