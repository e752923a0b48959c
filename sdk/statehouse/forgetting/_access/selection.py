"""Applies the operator's decisions about a copy to what `resolve` has found.

In the plan, `selected` then means included, and `kept` omitted.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from statehouse import AsyncStatehouse
from statehouse.forgetting._customer.items import Item
from statehouse.forgetting._customer.near_misses import reject_near_misses
from statehouse.forgetting._customer.procedure import add_gaps, reject_unknown_acceptances
from statehouse.forgetting._customer.report import ProgressCallback, Report
from statehouse.forgetting._customer.request import Request
from statehouse.forgetting._customer.resolution import resolve


async def select(
    client: AsyncStatehouse, request: Request, now: datetime, progress: ProgressCallback
) -> Report:
    """Return the plan of a copy, which may be read as of its `examined_at`.

    Raises:
        InvalidRequestError: As for `forget`.
    """
    await reject_near_misses(client, request)
    plan = await resolve(client, request, now, progress, for_copy=True)
    accepted = {item.name: item.why for item in plan.having("shared") if item.name in request.erase}
    if accepted:
        request, shared = replace(request, erase_shared=accepted), plan.having("shared")
        plan = await resolve(client, request, now, progress, for_copy=True)
        plan = _with_forks_apart(plan, shared)
    await reject_unknown_acceptances(client, plan)
    items = tuple(_decided(item, request) for item in plan.items)
    return await add_gaps(client, replace(plan, items=items), progress)


def _with_forks_apart(plan: Report, shared: Sequence[Item]) -> Report:
    """Return a plan in which including a shared thread decides nothing about its forks.

    An erasure must take them along. A copy need not, and another user may have continued one.
    """
    accepted, names = plan.request.erase_shared, {item.name for item in plan.items}
    items = [replace(item, forks=()) if item.name in accepted else item for item in plan.items]
    return replace(plan, items=(*items, *(item for item in shared if item.name not in names)))


def _decided(item: Item, request: Request) -> Item:
    """Unlike an erasure, a copy may omit what is selected, and takes own memories unasked."""
    if item.state == "selected" and not request.keep.isdisjoint([item.name, *item.forks]):
        return replace(item, state="kept")
    if item.state == "proposed" and item.is_own:
        return replace(item, state="selected")
    return item
