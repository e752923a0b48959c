"""Previews, erases and verifies. All state is in the cluster, so any attempt can be repeated."""

from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any

from statehouse._forget.model import Progress, Remainder, Report, Request
from statehouse._forget.selection import WHOLE_THREAD, Selection, select
from statehouse._forget.writes import find_writes
from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.integrations.langgraph import store_layout
from statehouse.models.retention import ErasureStatus


@for_both_clients
async def preview(client: Client, request: Request, now: datetime, progress: Progress) -> Report:
    """Report what `forget` would erase and leave. Ages in the filter count back from `now`.

    Raises:
        InvalidRequestError: The customer's own memory namespace is directly below the chosen one.
        NotFoundError: The memory namespace never existed.
    """
    client = client.with_options(stale=False)
    return await _report(client, request, await select(client, request, now, progress), progress)


@for_both_clients
async def forget(
    client: Client,
    request: Request,
    now: datetime,
    progress: Progress,
    *,
    confirmed: Collection[str],
    wait_s: float,
    actor: str,
    reason: str,
) -> Report:
    """Erase the threads and then the memories, and read back what is left.

    Args:
        client: The client.
        request: What to forget.
        now: Ages in the filter count back from this time.
        progress: Receives the current step.
        confirmed: The `threads` of the preview. No others are erased, except their forks.
        wait_s: How long to wait for all members to clear their disks.
        actor: Stored with each erasure.
        reason: Stored with each erasure, and never erased.

    Raises:
        NotFoundError: The memory namespace never existed. Nothing was erased.
        StatehouseError: Another call failed. Repeating the request continues it.
    """
    client = client.with_options(stale=False)
    await _memory_plan(client, request)
    before = await select(client, request, now, progress)
    threads = [agent_id for agent_id in before.planned if agent_id in confirmed]
    # An earlier attempt may have ended before the disks were cleared. Repeating its last erasure
    # waits for that.
    scopes = [{"agent_id": agent_id, **WHOLE_THREAD} for agent_id in threads or before.erased[-1:]]
    scopes += [_memory_scope(request)] if request.memories else []
    metadata = {"actor": actor, "reason": reason, "run_id": request.run_id}
    denials, waiting = await _erase(
        client, [scope | metadata for scope in scopes], wait_s, progress
    )

    after = await select(client, request, now, lambda step: progress(f"Verifying. {step}"))
    for agent_id in list(after.planned):
        del after.planned[agent_id]
        advice = "it was written after the preview; repeat the request to erase it"
        after.kept.append(Remainder("thread", agent_id, "", denials.get(agent_id, advice)))
    known = {*after.erased, *(item.agent_id for item in after.kept)}
    after.erased += [agent_id for agent_id in threads if agent_id not in known]
    report = await _report(client, request, after, lambda step: progress(f"Verifying. {step}"))
    if report.memory_count:
        agent_id = store_layout.agent_of(request.memories)
        advice = "memories were written during the erasure; repeat the request to erase them"
        memories = Remainder("memory", agent_id, "", denials.get(agent_id, advice))
        report = replace(report, remaining=(memories, *report.remaining))
    return replace(report, waiting=waiting)


async def _erase(
    client: Client, erasures: list[dict[str, Any]], wait_s: float, progress: Progress
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return why agents could not be erased, and the members that have not cleared their disks."""

    def show_waiting(status: ErasureStatus) -> None:
        progress(f"Waiting for the disks of {', '.join(status.waiting)}")

    denials: dict[str, str] = {}
    unconfirmed = None
    for number, arguments in enumerate(erasures, 1):
        progress(f"Erasing {number:,} of {len(erasures):,}")
        try:
            status = await resolved(client.erase(**arguments, timeout=0))
        except PermissionDeniedError as error:
            denials[arguments["agent_id"]] = str(error)
        else:
            unconfirmed = arguments if status.waiting else None
    if unconfirmed is None:
        return denials, ()
    # A member that has cleared an erasure has cleared all earlier ones.
    status = await resolved(client.erase(**unconfirmed, timeout=wait_s, on_progress=show_waiting))
    return denials, status.waiting


async def _report(
    client: Client, request: Request, selection: Selection, progress: Progress
) -> Report:
    plans, kept, erased = list(selection.planned.values()), list(selection.kept), []
    forks = {fork.agent for plan in plans for fork in plan.forks} - selection.planned.keys()
    for number, agent_id in enumerate(selection.erased, 1):
        progress(f"Checking erased thread {number:,} of {len(selection.erased):,}")
        plans.append(await resolved(client.erase(agent_id, everything=True, dry_run=True)))
        if plans[-1].key_count:
            advice = "it was written again after its erasure; check it, and erase it"
            kept.append(Remainder("thread", agent_id, "", advice))
        else:
            erased.append(agent_id)
    threads = {*selection.planned, *forks, *selection.erased, *(item.agent_id for item in kept)}
    memories = await _memory_plan(client, request)
    plans += memories
    forks |= {fork.agent for plan in memories for fork in plan.forks if fork.key_count}
    writes = await find_writes(client, threads, progress)
    written = [
        Remainder("memory", *address, f"thread {thread} wrote it; check it, and erase it")
        for address, thread in sorted(writes.writers.items())
        if not request.covers(*address)
    ]
    return Report(
        threads=tuple(selection.planned),
        forks=tuple(sorted(forks - set(erased))),
        memory_count=sum(part.key_count for plan in memories for part in (plan, *plan.forks)),
        erased=tuple(erased),
        remaining=(*kept, *written, *_copies(plans, threads)),
        incomplete=writes.incomplete or any(plan.incomplete for plan in plans),
    )


def _copies(plans: Iterable[ErasureStatus], threads: Collection[str]) -> Iterable[Remainder]:
    return {
        copy.agent: Remainder(
            "copy", copy.agent, "", f"{copy.relation} of {plan.agent}: {copy.advice}"
        )
        for plan in plans
        for copy in plan.remaining
        if copy.agent not in threads
    }.values()


def _memory_scope(request: Request) -> dict[str, Any]:
    """A prefix ends with a slash, which no label in a key contains, so `u1` excludes `u10`."""
    prefix = store_layout.key_prefix(request.memories)
    agent_id = store_layout.agent_of(request.memories)
    return {"agent_id": agent_id, "prefix": prefix, "everything": not prefix, "forks": True}


async def _memory_plan(client: Client, request: Request) -> list[ErasureStatus]:
    if not request.memories:
        return []
    await _check_not_a_parent(client, request)
    try:
        return [await resolved(client.erase(**_memory_scope(request), dry_run=True))]
    except NotFoundError:
        raise NotFoundError(
            f"there is no memory namespace {store_layout.namespace_name(request.memories)}; check"
            " its name, or leave it out"
        ) from None


async def _check_not_a_parent(client: Client, request: Request) -> None:
    """Reject `memories` where `memories/u217` is meant: the other customers are below it too."""
    values = request.filter.metadata.values()
    if any(value in request.memories for value in values):
        return
    for own in ((*request.memories, value) for value in values):
        agent_id, prefix = store_layout.agent_of(own), store_layout.key_prefix(own)
        if await resolved(client.list_keys(agent_id, prefix=prefix, limit=1)):
            raise InvalidRequestError(
                f"{store_layout.namespace_name(request.memories)} may hold other customers'"
                f" memories, so nothing was erased; choose {store_layout.namespace_name(own)}"
            )
