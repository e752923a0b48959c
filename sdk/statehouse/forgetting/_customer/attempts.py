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

_KIND_FIELD: Final = "forget"
_LACKS_TENANT_FIELD: Final = "forget_without_tenant"
_WROTE_IN_TENANT_FIELD: Final = "forget_in_tenant"


@dataclass(frozen=True, slots=True)
class Erasure:
    """An item, and the commit before which its values are erased, usually the erasure's own."""

    item: Item
    commit_ts: int
    lacks_tenant: bool = False
    """The `Identity.lacks_tenant` of its plan, which the erased threads can no longer show."""
    wrote_in_tenant: bool = False
    """Likewise `Identity.wrote_in_tenant`, which the erased memories can no longer show."""


def erasure_extra(
    item: Item, *, lacks_tenant: bool = False, wrote_in_tenant: bool = False
) -> dict[str, str]:
    """Return the `extra` metadata of the commit that erases an item."""
    flags = {_LACKS_TENANT_FIELD: lacks_tenant, _WROTE_IN_TENANT_FIELD: wrote_in_tenant}
    return {_KIND_FIELD: item.kind} | {name: "true" for name, is_set in flags.items() if is_set}


async def earlier_erasures(client: AsyncStatehouse, request: Request) -> list[Erasure]:
    """Return what the request has erased so far, oldest first.

    Raises:
        PermissionDeniedError: The caller may not read the whole namespace.
    """
    erasures = []
    async for event in client.replay(run_id=request.run_id, preview_bytes=0):
        kind = event.metadata.extra.get(_KIND_FIELD)
        if kind not in get_args(ItemKind):
            continue
        lacks_tenant = _LACKS_TENANT_FIELD in event.metadata.extra
        wrote_in_tenant = _WROTE_IN_TENANT_FIELD in event.metadata.extra
        for operation in event.operations:
            change = operation.system_change
            # An erasure of what precedes the first commit only waited for the disks.
            if isinstance(change, ErasureChange) and change.before != 1:
                address = Address(operation.agent_id, key=change.key, prefix=change.prefix)
                if change.key == ATTRIBUTES_KEY:  # See `Eraser._commit_only_thread`.
                    address = only_thread_in(operation.agent_id)
                item = Item(cast("ItemKind", kind), address)
                before = change.before or event.commit_ts
                erasures.append(Erasure(item, before, lacks_tenant, wrote_in_tenant))
    return erasures
