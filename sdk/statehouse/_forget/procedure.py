"""Forgets a customer: plans, erases, plans again, and searches for what is left.

Theory of operation

A *plan* (`plan.py`) reads the cluster and gives every item that it finds one state:

    selected ---------------> erased, or failed
       ^  ^
       |  '-- shared ---.     a thread that had several users
       '----- proposed -+---> kept

Only what is certain is *selected*: the threads that ever had the user (`threads.py`), and the
memories that the operator names. What is merely likely is *proposed*: memories with the customer's
id in their name, what the selected threads wrote, the threads that wrote the selected memories
(`memories.py`), and the copies that forks and merges made. Only the operator moves an item out of
`proposed` or `shared`. An accepted proposal is selected, so the plan follows its writes in turn,
until nothing new appears.

`forget` erases the selected items that the operator saw in a preview. Its report does not come from
that work. It is a second plan, in which the node reads back each erasure, and in which anything
that was missed or written meanwhile is still `selected`. Both plans share their blind spots, so the
*check* (`check.py`) uses neither: it searches every stored version for texts that the operator
knows. `Report.problems` is the only definition of success.

There is no job record. An erasure destroys the attributes by which its thread was found, but its
own commit stays, and carries a hash of the selection as its `run_id` (`attempts.py`). The metadata
that links threads and memories stays too. So a repeat after a crash, or after success, finds the
same items, and makes the same proposals. The exception is a selection that has a checked text,
which must enter no hash.

Whatever has to look at all agents is a query in the node. The number of calls depends only on the
customer's own data. See docs/design/data-lifecycle.md#forgetting-a-customer.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from statehouse._forget.attempts import Erased, extra_of
from statehouse._forget.check import check
from statehouse._forget.model import UNREADABLE, Address, Item, Progress, Report, Request
from statehouse._forget.plan import Plan, erase_arguments
from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.errors import (
    InvalidRequestError,
    ManagedKeyError,
    NotFoundError,
    PermissionDeniedError,
)
from statehouse.models.retention import ErasureStatus

ERASING: Final = "Erasing"
"""Begins the progress of each erasure. Nothing is erased before the first."""


@for_both_clients
async def preview(
    client: Client, request: Request, now: datetime, progress: Progress, *, search: bool = False
) -> Report:
    """Report what `forget` would erase and leave.

    Args:
        client: The client.
        request: What to forget.
        now: Ages in the filter count back from this time.
        progress: Receives the current step.
        search: Whether to search for the request's texts, in what would remain.

    Raises:
        InvalidRequestError: A decision contradicts the plan, or a named memory namespace is above
            the customer's own.
        NotFoundError: A named memory never existed.
    """
    client = client.with_options(stale=False)
    report = await Plan(client, request, progress).read(now)
    _check_decisions(report)
    if not search:
        return report
    return await _with_check(client, report, progress, list(report.having("selected")))


@for_both_clients
async def forget(
    client: Client,
    request: Request,
    now: datetime,
    progress: Progress,
    *,
    confirmed: Collection[str] | None,
    wait_s: float,
    actor: str,
    reason: str,
) -> Report:
    """Erase what is selected, and read back what is left.

    Args:
        client: The client.
        request: What to forget.
        now: Ages in the filter count back from this time.
        progress: Receives the current step.
        confirmed: The names of the items that the operator saw. No others are erased, except their
            forks. None stands for all that is selected.
        wait_s: How long to wait for all members to clear their disks.
        actor: Stored with each erasure.
        reason: Stored with each erasure, and never erased.

    Raises:
        InvalidRequestError: As for `preview`, or the reason has a text to check.
        StatehouseError: Another call failed. Repeating the request continues it.
    """
    request.check_reason(reason, actor)
    client = client.with_options(stale=False)
    run_id = request.run_id if request.is_marked else ""
    metadata = {"actor": actor, "reason": reason, "run_id": run_id}
    before = await Plan(client, request, progress).read(now)
    _check_decisions(before)
    items = [x for x in before.having("selected") if confirmed is None or x.name in confirmed]
    erased, failures = await _erase(client, items, metadata, progress)
    waiting = await _wait_for_disks(
        client, [*before.having("erased"), *(x.item for x in erased)], metadata, wait_s, progress
    )

    after = await Plan(client, request, lambda step: progress(f"Verifying. {step}")).read(
        now, erased
    )
    items = [
        item.becomes("failed", failures[item.address]) if item.address in failures else item
        for item in after.items
    ]
    return await _with_check(
        client, replace(after, items=tuple(items), waiting=waiting), progress, []
    )


def _check_decisions(report: Report) -> None:
    """Reject a decision that would have no effect, since the operator relies on it."""
    names = {name for item in report.items for name in (item.name, item.group, *item.forks)}
    erased = [
        f"{item.name}/" for item in report.having("selected", "erased") if item.kind == "memory"
    ]
    for name in sorted(report.request.erase - names):
        if not any(f"{name}/".startswith(x) or x.startswith(f"{name}/") for x in erased):
            raise InvalidRequestError(f"{name} is not proposed, so nothing was erased")
    kept = report.having("kept")
    others = report.request.keep - {name for item in kept for name in (item.name, item.group)}
    for item in report.having("selected"):
        lost = [other.name for other in kept if item.contains(other.address)]
        lost += [
            name
            for name in sorted(others)
            if name in (item.name, *item.forks)
            or (item.kind == "memory" and not item.address.key and name.startswith(f"{item.name}/"))
        ]
        if lost:
            raise InvalidRequestError(
                f"{lost[0]} cannot be kept, because {item.name} is selected; nothing was erased"
            )


async def _erase(
    client: Client, items: list[Item], metadata: dict[str, Any], progress: Progress
) -> tuple[list[Erased], dict[Address, str]]:
    """Return what was erased, and why the other items could not be."""

    async def erase(**arguments: Any) -> ErasureStatus:
        return await resolved(client.erase(**arguments, **metadata, timeout=0))

    erased, failures = [], {}
    # Last found first: after an interruption, what led to an item is still there.
    for number, item in enumerate(reversed(items), 1):
        progress(f"{ERASING} {number:,} of {len(items):,}")
        try:
            status = await erase(**erase_arguments(item), extra=extra_of(item))
        except (PermissionDeniedError, ManagedKeyError) as error:
            failures[item.address] = str(error)
            continue
        erased += [
            Erased(Item(item.kind, item.address._replace(agent_id=part.agent)), part.commit_ts)
            for part in (*status.forks, status)
        ]
    return erased, failures


async def _wait_for_disks(
    client: Client, erased: list[Item], metadata: dict[str, Any], wait_s: float, progress: Progress
) -> tuple[str, ...]:
    """Return the members that have not cleared their disks, also of earlier attempts.

    A member that has cleared an erasure has cleared all earlier ones. This one covers no value, so
    it is harmless even if the item's name has been reused.
    """

    def show(status: ErasureStatus) -> None:
        progress(f"Waiting for the disks of {', '.join(status.waiting)}")

    for item in reversed(erased):
        arguments = erase_arguments(item) | metadata
        arguments.update(before=1, forks=False, remove=False, timeout=wait_s, on_progress=show)
        with suppress(NotFoundError):  # It was erased so long ago that retention removed its name.
            return (await resolved(client.erase(**arguments))).waiting
    return ()


async def _with_check(
    client: Client, report: Report, progress: Progress, assume_erased: list[Item]
) -> Report:
    if not report.request.checks:
        return report
    result = await check(client, report.request.checks, progress, assume_erased)
    unknown = dict.fromkeys([*report.unknown, *([UNREADABLE] if result.is_limited else [])])
    return replace(report, check=result, unknown=tuple(unknown))
