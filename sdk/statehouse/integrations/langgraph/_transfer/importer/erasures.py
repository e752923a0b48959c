"""Finds the threads that were erased in Statehouse, which an import must not bring back."""

from statehouse import AsyncStatehouse
from statehouse.conversations._threads.generations import replay_generations
from statehouse.integrations._base.importing.erasures import erasures_in
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    THREAD_KEYS,
    GraphKeys,
)
from statehouse.models.events import ReplayEvent


async def last_erased_id(client: AsyncStatehouse, agent_id: str) -> str | None:
    """Return the highest id of a checkpoint that any thread of this id had before an erasure.

    That is None if it was never erased, and "" if retention has removed those ids.
    """
    erased_id, highest_id = None, ""
    async for event in replay_generations(client, agent_id, preview_bytes=0):
        if erases_thread(event):
            erased_id = highest_id
        for operation in event.operations:
            if operation.key.startswith(CHECKPOINTS):
                highest_id = max(highest_id, GraphKeys.of_checkpoint(agent_id, operation.key)[1])
    return erased_id


def erases_thread(event: ReplayEvent) -> bool:
    """Return whether a commit erases some or all of the saver's keys, other than its requests."""
    return bool(erasures_in(event, (THREAD_KEYS,)))
