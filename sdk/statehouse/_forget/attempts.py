"""Marks the erasures of a request, and reads back those of its earlier attempts."""

from typing import Final, NamedTuple, cast, get_args

from statehouse._forget.model import Address, Item, Kind, Request
from statehouse.conversations.clients import Client, each
from statehouse.models.events import ErasureChange

_KIND: Final = "forget"


class Erased(NamedTuple):
    """An item, and the commit that erased it."""

    item: Item
    commit_ts: int


def extra_of(item: Item) -> dict[str, str]:
    """Return the `extra` of the erasure that completes an item."""
    return {_KIND: item.kind}


async def earlier_erasures(client: Client, request: Request) -> list[Erased]:
    """Return what the request has erased, oldest first. Needs read access to the namespace."""
    erased = []
    async for event in each(client.replay(run_id=request.run_id, preview_bytes=0)):
        for operation in event.operations:
            change = operation.system_change
            if isinstance(change, ErasureChange) and not change.before:
                address = Address(operation.agent_id, change.key, change.prefix)
                kind = event.metadata.extra.get(_KIND)
                if kind in get_args(Kind):
                    erased.append(Erased(Item(cast("Kind", kind), address), event.commit_ts))
    return erased
