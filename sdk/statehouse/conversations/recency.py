"""Finds the most recently updated objects of an agent, reading little more than it returns."""

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import Any, Final, Generic, NamedTuple, TypeVar

from statehouse.conversations.clients import Client, resolved
from statehouse.models.state import StateResult

Item = TypeVar("Item")

_RECENT_KEYS_MAX: Final = 1024
_GROWTH: Final = 4


class Updated(NamedTuple, Generic[Item]):
    """An object, the time of its last update, and the row that stores it."""

    updated_at: datetime
    row: Any
    item: Item

    @property
    def rank(self) -> tuple[float, str]:
        """Sorts the newest first. An update cannot be later than its commit, whatever it claims."""
        return -min(self.updated_at, self.row.committed_at).timestamp(), self.row.key


async def newest(
    client: Client,
    agent_id: str,
    prefix: str,
    count: int | None,
    select: Callable[[list[StateResult]], Awaitable[Sequence[Updated[Item]]]],
    **options: Any,
) -> list[Updated[Item]]:
    """Return the first `count` of the objects that `select` finds in the rows, or all of them.

    The node orders keys by commit, which is later than the update if an object was imported or
    restored. So an object is returned only if no unread row can be newer. Beyond the limit of
    `recent_keys`, this scans the prefix. `options` are those of both calls.
    """
    limit = _RECENT_KEYS_MAX + 1 if count is None else 2 * max(count, 1)
    while True:
        is_scan = limit > _RECENT_KEYS_MAX
        rows: list[Any] = await resolved(
            client.scan_prefix(agent_id, prefix, **options)
            if is_scan
            else client.recent_keys(agent_id, prefix, limit=limit, **options)
        )
        found = sorted(await select(rows), key=lambda updated: updated.rank)
        if is_scan or len(rows) < limit:
            return found[:count]
        last_read = Updated(rows[-1].committed_at, rows[-1], None).rank
        if sum(updated.rank <= last_read for updated in found) >= (count or 0):
            return found[:count]
        limit *= _GROWTH
