"""Selects the threads that were deleted before a cutoff, and whose history is still readable.

Deleting a thread must not exempt it from `expire --erase`. Its id may have been used again since,
so each is described as it was at its deletion, and only what precedes that commit may be erased.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from statehouse import AsyncStatehouse
from statehouse.conversations import Thread
from statehouse.conversations._decoding.tagging import Labels, framework_in
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations._threads.generations import ends_generation
from statehouse.errors import TrimmedError
from statehouse.models.attributes import DeletedThread


class Deletion(NamedTuple):
    """A deleted thread, and what has become of its id."""

    thread: Thread
    commit_ts: int
    """The commit that deleted it. Earlier threads with its id are erased with it."""
    is_last: bool
    """Whether that commit removed the agent, and nothing has had the id since."""
    has_ended_agent: bool
    """Whether the agent was removed then or later, so that none of its keys is in use."""
    is_reused_by_fork: bool
    """Whether a fork has the id now. The erasure would hide what that inherits."""
    has_labels: bool
    """Whether its attributes had the filter's metadata, and never another value of it."""


async def list_deletions(
    client: AsyncStatehouse, thread_filter: ThreadFilter, cutoff: datetime
) -> AsyncIterator[Deletion]:
    """Yield the threads that were deleted before the cutoff, whether or not they match."""
    wanted = Labels.of([thread_filter.metadata], thread_filter.tag).pairs()
    names = {name for name, _ in wanted}
    for found in await client.activity.deleted_threads(cutoff, names=names):
        lineage = await client.lineage(found.agent_id, forks=False)
        has_ended_agent = lineage.removed_at >= found.deleted_at
        if lineage.removed_at != found.deleted_at and not await _is_deletion(client, found):
            continue
        yield Deletion(
            _thread_of(found),
            found.deleted_at,
            is_last=found.removed and lineage.removed_at == found.deleted_at,
            has_ended_agent=has_ended_agent,
            is_reused_by_fork=has_ended_agent and not found.removed and bool(lineage.ancestry),
            has_labels=all(
                found.last.get(name) == found.values.get(name) == [value] for name, value in wanted
            ),
        )


async def _is_deletion(client: AsyncStatehouse, found: DeletedThread) -> bool:
    """Return whether a thread was deleted, and has not merely had its attributes replaced."""
    agent_id, at = found.agent_id, found.deleted_at
    with suppress(TrimmedError):
        # A replay at a removal would show a fork that has reused the id, and not the removal.
        if (await client.lineage(agent_id, at=at, forks=False)).removed_at == at:
            return True
        events = [event async for event in client.replay(agent_id, at, at, preview_bytes=0)]
        return any(map(ends_generation, events))
    return False


def _thread_of(found: DeletedThread) -> Thread:
    labels = Labels.of_attributes(found.last)
    return Thread(
        agent_id=found.agent_id,
        thread_id=found.agent_id,  # The framework's own id is in keys that are deleted.
        framework=framework_in(found.last),
        status=None,
        metadata=dict(labels.metadata),
        tags=labels.tags,
        last_activity=found.last_written_at,
    )
