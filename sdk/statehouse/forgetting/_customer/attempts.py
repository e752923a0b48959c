"""Marks the erasures of a request, and reads back those of its earlier attempts.

An erasure destroys the attributes by which a thread was found, but its own commit stays. That
commit has the request's `run_id`, and the kind of the item in its `extra`.
"""

from dataclasses import dataclass
from typing import Final, cast, get_args

from statehouse import AsyncStatehouse
from statehouse.forgetting._customer.items import Address, Item, ItemKind, only_thread_in
from statehouse.forgetting._customer.request import Request
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.events import ErasureChange

KIND_FIELD: Final = "forget"

# The *marks* of an erasure are facts about the customer that the erased data can no longer show.
LACKS_TENANT: Final = "forget_without_tenant"
WROTE_IN_TENANT: Final = "forget_in_tenant"


@dataclass(frozen=True, slots=True)
class Erasure:
    """An item, and the commit before which its values are erased, usually the erasure's own."""

    item: Item
    commit_ts: int
    marks: frozenset[str] = frozenset()
    """The `Identity.marks` of its plan."""


async def earlier_erasures(client: AsyncStatehouse, request: Request) -> list[Erasure]:
    """Return what the request has erased so far, oldest first.

    Raises:
        PermissionDeniedError: The caller may not read the whole namespace.
    """
    erasures = []
    async for event in client.replay(run_id=request.run_id, preview_bytes=0):
        kind = event.metadata.extra.get(KIND_FIELD)
        if kind not in get_args(ItemKind):
            continue
        marks = frozenset({LACKS_TENANT, WROTE_IN_TENANT}.intersection(event.metadata.extra))
        for operation in event.operations:
            change = operation.system_change
            # An erasure of what precedes the first commit only waited for the disks.
            if isinstance(change, ErasureChange) and change.before != 1:
                address = Address(operation.agent_id, key=change.key, prefix=change.prefix)
                if change.key == ATTRIBUTES_KEY:  # See `Eraser._commit_only_thread`.
                    address = only_thread_in(operation.agent_id)
                item = Item(cast("ItemKind", kind), address)
                before = change.before or event.commit_ts
                erasures.append(Erasure(item, before, marks))
    return erasures
