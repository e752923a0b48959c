"""Tells whether the application uses an agent that a customer has named as their thread."""

from collections.abc import Callable
from contextlib import aclosing, suppress

from statehouse import AsyncStatehouse, NotFoundError
from statehouse.conversations._threads.generations import ends_generation, replay_generations
from statehouse.models.events import LeaseChange, Operation


async def has_been_used(
    client: AsyncStatehouse, agent_id: str, is_data: Callable[[str], bool]
) -> bool:
    """Return whether an agent has data or leases, now or in its history.

    The history matters because an application's queue may be empty for a moment, or its lock free.
    A thread in the agent of that lock would block it, and forgetting the thread would revoke it.
    Claims do not count, since a thread has one before it has anything else.
    """
    first = await client.list_keys(agent_id, limit=1)
    last = await client.list_keys(agent_id, limit=1, reverse=True) if first else []
    if any(is_data(key) for key in first + last):
        return True
    if any(lease.name for lease in await client.leases.list(agent_id)):
        return True

    has_had_lease = False
    with suppress(NotFoundError):
        async with aclosing(replay_generations(client, agent_id, preview_bytes=0)) as events:
            async for event in events:
                if any(_is_readable_write(item) and is_data(item.key) for item in event.operations):
                    return True
                if ends_generation(event):
                    has_had_lease = False  # An erased thread's leases stay in its history.
                elif any(map(_is_named_lease, event.operations)):
                    has_had_lease = True
    return has_had_lease


def _is_readable_write(operation: Operation) -> bool:
    wrote_a_value = not operation.system_change and not operation.deleted
    has_lost_its_value = operation.erased or operation.trimmed
    return wrote_a_value and not has_lost_its_value


def _is_named_lease(operation: Operation) -> bool:
    change = operation.system_change
    return isinstance(change, LeaseChange) and bool(change.name)
