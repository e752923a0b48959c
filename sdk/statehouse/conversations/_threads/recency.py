"""Finds the most recently updated objects of an agent, reading little more than it returns.

An object, such as a session, has its own time of last update. The node can list keys only in
the order of their commits, and the two orders differ: one that was last updated in January and
imported in March has a commit in March.

One fact connects them: an update is never later than its commit. So once the rows down to some
commit time have been read, every unread object was updated at or before that time, and the objects
that were updated after it are in their final order. `newest` reads until it has enough of those.
"""

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

from statehouse import AsyncStatehouse
from statehouse.models.state import StateResult

Item = TypeVar("Item")

RECENT_KEYS_MAX: Final = 1024
"""The most rows that one call of `recent_keys` returns."""
GROWTH_FACTOR: Final = 4
"""How many times more rows each further read takes."""


class SortKey(NamedTuple):
    """Sorts the most recently updated object first, and those of the same time by their keys."""

    negated_timestamp: float
    key: str


class Updated(NamedTuple, Generic[Item]):
    """An object with the time of its last update.

    Attributes:
        updated_at: The time of its last update, as the object itself states it.
        row: The `StateResult` that stores it.
        item: The object.
    """

    updated_at: datetime
    row: Any
    item: Item

    @property
    def sort_key(self) -> SortKey:
        """Its position in a listing."""
        # A writer whose clock is ahead may state a time after the commit. The commit's time then
        # counts instead, so that an update is never later than its commit.
        updated_at = min(self.updated_at, self.row.committed_at)
        return SortKey(negated_timestamp=-updated_at.timestamp(), key=self.row.key)


async def newest(
    client: AsyncStatehouse,
    agent_id: str,
    prefix: str,
    count: int | None,
    select: Callable[[list[StateResult]], Awaitable[Sequence[Updated[Item]]]],
    recent: Callable[..., Awaitable[list[StateResult]]] | None = None,
    **options: Any,
) -> list[Updated[Item]]:
    """Return the most recently updated objects under a prefix, newest first.

    Args:
        client: The client.
        agent_id: The agent.
        prefix: The prefix of the objects' keys.
        count: How many objects to return. None returns them all.
        select: Returns the wanted objects among some rows. It may be called several times.
        recent: Replaces `recent_keys`, given its `limit`. It may omit rows that `select` rejects.
        **options: Further arguments of both `recent_keys` and `scan_prefix`, such as `at`.
    """

    async def objects_in(rows: list[StateResult]) -> list[Updated[Item]]:
        return sorted(await select(rows), key=lambda updated: updated.sort_key)

    recent = recent or partial(client.tooling.recent_keys, agent_id, prefix, **options)
    if count is not None:
        row_limit = 2 * max(count, 1)  # `select` is likely to reject some rows.
        while row_limit <= RECENT_KEYS_MAX:
            rows = await recent(limit=row_limit)
            objects = await objects_in(rows)
            has_read_all_rows = len(rows) < row_limit
            if has_read_all_rows or _count_in_final_order(objects, oldest_row=rows[-1]) >= count:
                return objects[:count]
            row_limit *= GROWTH_FACTOR

    # All objects are wanted, or more rows are needed than `recent_keys` returns.
    rows = await client.scan_prefix(agent_id, prefix, **options)
    objects = await objects_in(rows)
    return objects[:count]


def _count_in_final_order(objects: Sequence[Updated[Item]], *, oldest_row: Any) -> int:
    """Return how many of the objects sort before every object whose row has not been read."""
    boundary = Updated(updated_at=oldest_row.committed_at, row=oldest_row, item=None).sort_key
    return len([updated for updated in objects if updated.sort_key <= boundary])
