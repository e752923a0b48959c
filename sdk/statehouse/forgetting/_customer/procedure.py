"""Forgets a customer: plans, erases, plans again, and searches for what is left.

Theory of operation

A *plan* (`resolution.py`) reads the cluster and gives every item that it finds one state:

    selected ---------------> erased, or failed
       ^  ^
       |  '-- shared ---.     a thread that had several users
       '----- proposed -+---> kept

Only what is certain is *selected*: the threads that ever had the user (`threads.py`), and the
memories that the operator names. What is merely likely is *proposed*: memories with the customer's
id in their name, what the selected threads wrote, the threads that wrote the selected memories
(`memories.py`), the copies that forks and merges made, and the application's own keys in the agent
of a LangGraph thread (`_own_keys.py`). Only the operator moves an item out of `proposed` or
`shared`. An accepted proposal is selected, so the plan follows its writes in turn, until nothing
new appears. Beside a filter, a named namespace is certain only if one of its labels is the
customer's id, and nothing named is certain if another customer's run wrote there.

`forget` erases the selected items that the operator saw in a preview, each only if it is still as
the plan examined it (`erasing.py`). Otherwise it plans again. Its report does not come from
that work. It is a last plan, in which the node reads back each erasure, and in which anything
that was missed or written meanwhile is still `selected`. Both plans share their blind spots, so the
*check* (`check.py`) uses neither: it searches every stored version for texts that the operator
knows. What it finds is proposed too.

After the items, `forget` erases the recorded model requests of the threads that read an erased
memory (`requests.py`). Those need no decision, because the conversations stay.

Finding nothing is not proof where the evidence is missing. So the report also has *gaps*
(`gaps.py`): the threads without a user, the memories whose thread is gone, and the values that the
check cannot read. The operator accepts a gap by its kind and its size, and `forget` records that.
`Report.problems` is the only definition of success.

There is no job record. An erasure destroys the attributes by which its thread was found, but its
own commit stays, and carries a hash of the selection as its `run_id` (`attempts.py`). The metadata
that links threads and memories stays too. So a repeat after a crash, or after success, finds the
same items, and makes the same proposals. The exception is a selection that has a checked text,
which must enter no hash.

The procedure takes a *batch* of customers through each phase in turn (`batch.py`), and one customer
is a batch of one. They share what grows with the store: the check, the scan for readers, and the
wait for the disks. All are planned before any is erased, because a node rewrites its files once for
erasures that follow each other closely. If an earlier customer's erasure may have changed a plan,
that plan is read again when its turn comes, so the order decides as it would for separate calls.

Whatever has to look at all agents is a query in the node. The check reads other customers' data
once for a request, and the gaps are counted from what was first written without a user.
See docs/design/data-lifecycle.md#forgetting-a-customer.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final

from statehouse import AsyncStatehouse
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.cluster import require_one_cluster, trimmed_history_deadline
from statehouse._toolkit.erasing import wait_for_earlier_erasures
from statehouse.conversations._settings.traced_words import erase_verdicts_about
from statehouse.errors import (
    InvalidRequestError,
    ManagedKeyError,
    NotFoundError,
    PermissionDeniedError,
    StatehouseError,
)
from statehouse.forgetting._customer import check, gaps, memories, requests
from statehouse.forgetting._customer.batch import Batch, Job
from statehouse.forgetting._customer.erasing import Eraser
from statehouse.forgetting._customer.items import (
    OWN_KEYS_GROUP,
    REQUESTS_GROUP,
    Address,
    Coverage,
    Item,
    own_keys_in,
    requests_of,
)
from statehouse.forgetting._customer.near_misses import reject_near_misses
from statehouse.forgetting._customer.report import (
    UNREADABLE,
    ProgressCallback,
    RecordedRequests,
    Report,
)
from statehouse.forgetting._customer.request import Request
from statehouse.forgetting._customer.resolution import resolve
from statehouse.models.retention import ErasureStatus

ERASING: Final = "Erasing"
"""The first word of the progress line of each erasure. Until it is shown, nothing is erased."""


@for_both_clients
async def preview(
    client: AsyncStatehouse,
    request: Request,
    now: datetime,
    progress: ProgressCallback,
    *,
    search: check.Search | None = None,
) -> Report:
    """Report what `forget` would erase and leave.

    Args:
        client: The client.
        request: What to forget.
        now: Ages in the filter count back from this time.
        progress: Receives the current step.
        search: Pass the same one to each preview of a request and to `forget`, so that all history
            is searched only once.

    Raises:
        InvalidRequestError: A decision contradicts the plan, a named memory namespace is above the
            customer's own, a value matches only without its stray characters, or the id is used in
            several tenants.
        NotFoundError: The request names only memories, and one of them never existed.
    """
    job = Job(request)
    await Procedure(client, [job], now, progress, search=search).preview()
    return job.result()


@for_both_clients
async def forget(
    client: AsyncStatehouse,
    request: Request,
    now: datetime,
    progress: ProgressCallback,
    *,
    confirmed: Collection[str] | None,
    wait_s: float,
    actor: str,
    reason: str,
    search: check.Search | None = None,
    shown_at: int = 0,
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
        search: The one that the request's previews have used, if any.
        shown_at: The `examined_at` of the preview that the operator saw, if any. Memories then
            lose only the versions up to that commit.

    Raises:
        InvalidRequestError: As for `preview`, or the reason has a text to check.
        StatehouseError: A call failed that concerns more than one item. The message names what
            was erased until then. Repeating the request continues it.
    """
    request.check_reason(reason, actor)
    job = Job(request, actor=actor, reason=reason, confirmed=confirmed, shown_at=shown_at)
    await Procedure(client, [job], now, progress, search=search).forget(wait_s=wait_s)
    return job.result()


class Procedure:
    """Previews or forgets a batch of customers, once. Each job gets its report or its error."""

    def __init__(
        self,
        client: AsyncStatehouse,
        jobs: Sequence[Job],
        now: datetime,
        progress: ProgressCallback,
        *,
        search: check.Search | None = None,
    ) -> None:
        self._client = client.with_options(stale=False)
        self._batch = Batch(self._client, jobs, progress)
        self._now = now
        # A search for a number counts more values as unsearchable, which must not fail the
        # customers who check none. So those have a search of their own.
        self._searches = {has_number: search or check.Search() for has_number in (False, True)}
        self._erased: list[Item] = []
        """What the batch has erased so far, or may have."""
        self._early_errors: dict[Job, StatehouseError] = {}
        """Why a job's first plan was rejected. It may pass once earlier jobs are erased."""

    async def preview(self) -> None:
        """Report what each job would erase and leave, if it were the only one."""
        await self._batch.together(self._require_one_cluster)
        await self._search(self._find_texts)
        await self._batch.each(self._plan)
        await self._batch.each(partial(self._find_versions, is_preview=True))
        await self._batch.together(self._find_readers)
        await self._batch.each(self._complete_preview)

    async def forget(self, *, wait_s: float) -> None:
        """Erase what is selected, wait up to `wait_s` for the disks, and read back what is left."""
        await self._batch.together(self._require_one_cluster)
        await self._search(self._find_texts_for_decisions)
        await self._batch.each(self._plan_early)
        await self._batch.each(self._erase_items)

        await self._batch.each(self._find_versions)
        await self._batch.together(self._find_readers)
        await self._batch.each(self._find_requests)
        await self._batch.each(self._erase_requests)
        await self._batch.together(partial(self._wait_for_disks, wait_s=wait_s))

        await self._search(self._find_remaining_texts)
        await self._batch.each(self._verify)
        await self._batch.each(partial(self._erase_verdicts, wait_s=wait_s))
        await self._batch.each(self._record_acceptance)

    async def _require_one_cluster(self, _jobs: list[Job], _progress: ProgressCallback) -> None:
        await require_one_cluster(self._client)

    # -- Searching for the texts -------------------------------------------------------------------

    async def _search(
        self, phase: Callable[[list[Job], ProgressCallback], Awaitable[None]]
    ) -> None:
        """Run a phase for the jobs that check only words, then for those that check a number."""

        def uses(has_number: bool, job: Job) -> bool:
            return bool(job.request.checks) and check.has_number(job.request.checks) == has_number

        for has_number in self._searches:
            await self._batch.together(phase, where=partial(uses, has_number))

    async def _find_texts(
        self, jobs: list[Job], progress: ProgressCallback, *, erased: Collection[Address] = ()
    ) -> None:
        texts = list(dict.fromkeys(text for job in jobs for text in job.request.checks))
        search = self._searches[check.has_number(texts)]
        found = await search.run(self._client, texts, progress, erased=erased)
        numbers = {text: number for number, text in enumerate(texts, start=1)}
        for job in jobs:
            job.found = found.only([numbers[text] for text in job.request.checks])

    async def _find_texts_for_decisions(self, jobs: list[Job], progress: ProgressCallback) -> None:
        """Search before erasing, if a job's `erase` may name something that only a search finds."""
        if any(job.request.erase for job in jobs):
            await self._find_texts(jobs, progress)
        for job in jobs:
            if not job.request.erase:
                job.found = check.SearchResult()

    async def _find_remaining_texts(self, jobs: list[Job], progress: ProgressCallback) -> None:
        erased = [item.address for item in self._erased]
        erased += [address for job in jobs for address in job.attempt.failures]
        await self._find_texts(jobs, _verifying(progress), erased=erased)

    # -- Planning and erasing ----------------------------------------------------------------------

    async def _plan(self, job: Job, progress: ProgressCallback) -> None:
        await reject_near_misses(self._client, job.request)
        job.report = await self._read_plan(job, progress)
        await _reject_ineffective_decisions(self._client, job.report)

    async def _plan_early(self, job: Job, progress: ProgressCallback) -> None:
        """Plan before any job has erased. An invalid decision fails a job only at its turn."""
        try:
            await self._plan(job, progress)
        except InvalidRequestError as error:
            self._early_errors[job] = error

    async def _read_plan(self, job: Job, progress: ProgressCallback) -> Report:
        erased_by_others = Coverage(self._erased)
        occurrences = []
        for occurrence in job.found.occurrences:
            if not occurrence.is_covered_by(erased_by_others):
                occurrences.append(occurrence)
        return await self._resolve(job, progress, occurrences)

    async def _resolve(
        self, job: Job, progress: ProgressCallback, occurrences: Iterable[check.Occurrence]
    ) -> Report:
        return await resolve(
            self._client,
            job.request,
            self._now,
            progress,
            occurrences=occurrences,
            just_erased=job.attempt.erasures,
        )

    async def _erase_items(self, job: Job, progress: ProgressCallback) -> None:
        """Erase a plan's selected items. If one has changed, plan again and go on with the rest."""
        early_error = self._early_errors.get(job)
        if self._erased and (early_error or _may_depend_on(job.report, self._erased)):
            await self._plan(job, progress)
        elif early_error:
            raise early_error

        plan = job.report
        items = _in_erasure_order(plan)
        if job.confirmed is not None:
            items = [item for item in items if item.name in job.confirmed]
        eraser = Eraser(
            self._client,
            job.attempt,
            job.metadata,
            lambda step: progress(f"{ERASING} {step}"),
            shown_at=job.shown_at,
            marks=plan.marks,
        )
        try:
            while rest := await eraser.erase(items, examined_at=plan.examined_at):
                plan = await self._read_plan(job, progress)
                items = _still_selected(rest, plan)
        finally:
            self._erased += job.attempt.erased_items + job.attempt.in_doubt
            await eraser.release_claims()
        await eraser.erase_leftover_notes(plan.items)

    # -- Recorded requests -------------------------------------------------------------------------

    async def _find_versions(
        self, job: Job, progress: ProgressCallback, *, is_preview: bool = False
    ) -> None:
        """Note the versions of a job's memories that a recorded request may quote."""
        erased = _memories_in(job.erased_items)
        to_erase = _memories_in(job.report.having("selected")) if is_preview else []
        # If an earlier attempt cannot be read back, only the decisions lead to what it has erased.
        lost_names = set() if _reads_back_attempts(job.report) else job.request.erase
        if not (erased or to_erase or lost_names) or not await requests.has_recorded(self._client):
            return
        for name in sorted(lost_names):
            # It may be a thread's name.
            with suppress(InvalidRequestError, PermissionDeniedError):
                erased += _memories_in(await memories.resolve_name(self._client, name))
        job.versions = await requests.versions_of(
            self._client, progress, erased=erased, to_erase=to_erase
        )

    async def _find_readers(self, jobs: list[Job], progress: ProgressCallback) -> None:
        groups = [job.versions or [] for job in jobs]
        readers_of_each = await requests.readers_of_each(self._client, groups, progress)
        for job, readers in zip(jobs, readers_of_each, strict=True):
            job.readers = readers

    async def _find_requests(
        self, job: Job, progress: ProgressCallback, *, to_erase: Sequence[Item] = ()
    ) -> None:
        """Add the recorded requests of the memories' readers to the plan."""
        if job.versions is None:
            return
        found = await requests.recorded_by(self._client, job.readers, progress)
        # The requests of the customer's own threads go with those threads.
        threads = [item for item in to_erase if item.address.covers_thread]
        found = found.without({agent_id for item in threads for agent_id in item.agent_ids})
        kept = set()
        for thread in (*found.threads, *found.failures):
            if not job.request.keep.isdisjoint([requests_of(thread).name, REQUESTS_GROUP]):
                kept.add(thread)
        found = replace(found.without(kept), kept=tuple(sorted(kept)))
        job.report = replace(job.report, requests=found)

    async def _erase_requests(self, job: Job, progress: ProgressCallback) -> None:
        recorded = job.report.requests
        self._erased += map(requests_of, recorded.threads)
        job.attempt.requests = await requests.erase(self._client, recorded, job.metadata, progress)

    # -- The result --------------------------------------------------------------------------------

    async def _complete_preview(self, job: Job, progress: ProgressCallback) -> None:
        selected = job.report.having("selected")
        await self._find_requests(job, progress, to_erase=selected)
        plan = _add_requests(job.report, job.report.requests)
        assume_erased = selected + [requests_of(thread) for thread in plan.requests.threads]
        plan = _without_proposals_of(plan, assume_erased)
        remaining = {each for each in job.found.occurrences if not each.is_leftover_of(plan.items)}
        plan = _add_check(
            plan, replace(job.found, occurrences=remaining), assume_erased=assume_erased
        )
        job.report = await add_gaps(self._client, plan, progress)

    async def _wait_for_disks(
        self, jobs: list[Job], progress: ProgressCallback, *, wait_s: float
    ) -> None:
        """Wait until all members have cleared their disks, and note those that have not.

        A member that has cleared one erasure has cleared all earlier ones, so this makes one more
        and waits for that. Without anything to erase it waits too: the customer's data may have
        gone with an erasing delete, which waits for no disk.
        """

        def show(status: ErasureStatus) -> None:
            progress(f"Waiting for the disks of {', '.join(status.waiting)}")

        erased = [(job, item) for job in jobs for item in job.erased_items]
        for owner, item in reversed(erased):
            try:
                status = await _erase_nothing(
                    self._client, item, owner.metadata, wait_s=wait_s, on_progress=show
                )
            except NotFoundError:  # It was erased so long ago that retention removed its name.
                continue
            # Even a job that erased nothing waits: its data may have gone with another's thread.
            for job in jobs:
                job.waiting = status.waiting
            return
        waiting = await wait_for_earlier_erasures(self._client, wait_s, show)
        for job in jobs:
            job.waiting = waiting

    async def _verify(self, job: Job, progress: ProgressCallback) -> None:
        """Read the state of a request anew, after an attempt to erase it."""
        attempt, progress = job.attempt, _verifying(progress)
        report = await self._resolve(job, progress, job.found.occurrences)
        items = []
        for item in report.items:
            # An erasure may have committed although its response was lost.
            if item.address in attempt.failures and item.state != "erased":
                items.append(replace(item, state="failed", why=attempt.failures[item.address]))
            else:
                items.append(item)
        # The erased memories may have been all that showed the customer's tenant.
        is_suspect = report.may_be_mistyped and job.report.may_be_mistyped
        report = replace(
            report, items=tuple(items), waiting=job.waiting, may_be_mistyped=is_suspect
        )
        report = _add_check(_add_requests(report, attempt.requests), job.found)
        job.report = await add_gaps(self._client, report, progress)

    async def _erase_verdicts(
        self, job: Job, _progress: ProgressCallback, *, wait_s: float
    ) -> None:
        """Erase the digests that traces of the checked texts stored, which no search can find."""
        try:
            waiting = await erase_verdicts_about(
                self._client, job.request.checks, wait_s=wait_s, actor=job.actor, reason=job.reason
            )
        except PermissionDeniedError:
            job.report = job.report.with_unknown(
                "a checked text was traced, and you may not erase the verdicts about it in the"
                " agent .statehouse/settings"
            )
        else:
            job.report = replace(job.report, waiting=tuple(sorted({*job.waiting, *waiting})))

    async def _record_acceptance(self, job: Job, _progress: ProgressCallback) -> None:
        job.report = await _with_recorded_acceptance(self._client, job.report, job.metadata)


def _verifying(progress: ProgressCallback) -> ProgressCallback:
    return lambda step: progress(f"Verifying. {step}")


def _may_depend_on(plan: Report, erased: list[Item]) -> bool:
    """Return whether a plan might be different if it had been read after some erasures."""
    # Who else wrote a memory may be known only from their thread, which is no item of this plan.
    if plan.written_by_others or any(item.other_writers for item in plan.items):
        return True
    planned, gone = Coverage(plan.items), Coverage(erased)
    if any(item.address in planned for item in erased):
        return True
    return any(
        item.address.in_agent(agent) in gone for item in plan.items for agent in item.agent_ids
    )


def _still_selected(items: list[Item], plan: Report) -> list[Item]:
    """Return those of some items that a newer plan selects too, as it has examined them."""
    identities = {item.identity for item in items}
    selected = []
    for item in _in_erasure_order(plan):
        if item.identity in identities and not _kept_names_erased_with(item, plan):
            selected.append(item)
    return selected


def _memories_in(items: list[Item]) -> list[Address]:
    """Return the addresses in the store that some items cover, with their forks."""
    addresses = []
    for item in items:
        addresses += [item.address.in_agent(agent_id) for agent_id in item.agent_ids]
    return [address for address in addresses if address.is_in_store]


def _add_requests(report: Report, recorded: RecordedRequests) -> Report:
    """Return a report with the requests of the memories' readers, and items for those that stay."""
    items = {item.address: item for item in report.items}
    for thread, why in recorded.failures.items():
        failed = replace(requests_of(thread), state="failed", why=why)
        items[failed.address] = failed
    for thread in recorded.kept:
        kept = replace(requests_of(thread), state="kept", why="they may quote an erased memory")
        items.setdefault(kept.address, kept)
    report = replace(report, items=tuple(items.values()), requests=recorded)
    return report.with_unknown(UNREADABLE) if recorded.is_incomplete else report


def _without_proposals_of(plan: Report, erased_anyway: list[Item]) -> Report:
    """Return a plan without the proposals of requests that need no decision."""
    addresses = {item.address for item in erased_anyway}
    items = []
    for item in plan.items:
        if item.state != "proposed" or item.address not in addresses:
            items.append(item)
    return replace(plan, items=tuple(items))


async def reject_unknown_acceptances(client: AsyncStatehouse, plan: Report) -> None:
    """Raise InvalidRequestError if the request accepts something that is not proposed."""
    for name in _unknown_names_to_erase(plan):
        # A script passes `--erase memories/$USER_ID` for a customer without memories too.
        if await memories.is_unused_name_of_customer(client, name, plan.request.customer_ids):
            continue
        assign = client.tooling.target.command("threads", options=["--assign-users", "FILE.csv"])
        raise InvalidRequestError(
            f"{name} is not proposed, so nothing was erased. If it is this customer's"
            f" thread and has no user, assign it with `{assign}`"
        )


async def _reject_ineffective_decisions(client: AsyncStatehouse, plan: Report) -> None:
    """Raise InvalidRequestError for a decision without effect, since the operator relies on it."""
    await reject_unknown_acceptances(client, plan)
    for item in plan.having("selected"):
        if lost_names := _kept_names_erased_with(item, plan):
            raise InvalidRequestError(
                f"{lost_names[0]} cannot be kept, because {item.name} is selected; nothing was"
                " erased"
            )


def _unknown_names_to_erase(plan: Report) -> list[str]:
    """Return the names that the request accepts, but that stand for nothing in the plan."""
    # A script accepts a namespace that it names even if this customer has nothing there.
    known_names = {*plan.request.memories, REQUESTS_GROUP, OWN_KEYS_GROUP}
    for item in plan.items:
        known_names.update([item.name, item.group, *item.forks])
        # Own keys that are accepted go with their thread, and are no item of their own.
        if item.address.covers_thread:
            known_names.update(own_keys_in(agent_id).name for agent_id in item.agent_ids)
    chosen_memories = []
    for item in plan.having("selected", "erased"):
        if item.kind == "memory":
            chosen_memories.append(item.name)

    unknown_names = []
    for name in sorted(plan.request.erase - known_names):
        # A repeat of `--erase memories/u1` no longer finds that group, only the erased item
        # `memories/u1/note`. And that item is not listed if `--memories memories/u1` covers it.
        overlaps_chosen_memory = any(
            _is_at_or_below(name, memory) or _is_at_or_below(memory, name)
            for memory in chosen_memories
        )
        if not overlaps_chosen_memory:
            unknown_names.append(name)
    return unknown_names


def _kept_names_erased_with(selected: Item, plan: Report) -> list[str]:
    """Return the names that the request keeps, but that the erasure of an item would cover."""
    lost_names = []
    unlisted_names = set(plan.request.keep)
    for kept in plan.having("kept"):
        unlisted_names -= {kept.name, kept.group}
        if selected.contains(kept.address):
            lost_names.append(kept.name)
    # The plan has no item for a name that a selected item covers, so these are compared by name.
    for name in sorted(unlisted_names):
        is_item_or_fork = name == selected.name or name in selected.forks
        is_in_namespace = selected.is_memory_namespace and _is_at_or_below(name, selected.name)
        if is_item_or_fork or is_in_namespace:
            lost_names.append(name)
    return lost_names


def _is_at_or_below(name: str, namespace: str) -> bool:
    return name == namespace or name.startswith(f"{namespace}/")


def _in_erasure_order(plan: Report) -> list[Item]:
    """Return the selected items in the order in which to erase them."""
    # The item that was found last goes first. After an interruption, whatever led to a remaining
    # item is then still there, so that a repeat finds it again.
    items = plan.having("selected")[::-1]
    # A run can write memories until its thread is erased. So threads go first, provided that a
    # repeat can read their erasures back, and follow those instead.
    if _reads_back_attempts(plan):
        items.sort(key=lambda item: item.kind != "thread")
    # Until a memory is erased, a turn can read it and record it again.
    items.sort(key=lambda item: item.kind == "requests")
    return items


def _reads_back_attempts(plan: Report) -> bool:
    """Return whether a repeat of a request finds the erasures of its earlier attempts."""
    return plan.request.may_store_run_id and UNREADABLE not in plan.unknown


async def _with_recorded_acceptance(
    client: AsyncStatehouse, report: Report, metadata: dict[str, Any]
) -> Report:
    """Commit which gaps were accepted. If that is refused, add a problem to the report.

    The record is an erasure, so that it needs no other permission and reaches the erasure log. It
    has the kinds and counts, but no names. A customer without any data gets no erasure, and so no
    record.
    """
    if not report.accepted_gaps:
        return report
    acceptances = ", ".join(gap.acceptance for gap in report.accepted_gaps)
    reason = f"{metadata['reason']} (accepted without examination: {acceptances})"
    # An erasure needs an agent. If the customer's only thread is shared and stays, it is that one.
    shared = [item for item in report.items if item.is_shared]
    was_refused = False
    for item in report.having("erased") + shared:
        try:
            await _erase_nothing(client, item, metadata | {"reason": reason}, wait_s=0)
        except NotFoundError:  # It was erased so long ago that retention removed its name.
            continue
        except (PermissionDeniedError, ManagedKeyError):
            was_refused = True
        else:
            return report
    if was_refused:
        return report.with_unknown("the acceptance was not recorded, because you may not erase")
    return report


async def _erase_nothing(
    client: AsyncStatehouse,
    item: Item,
    metadata: dict[str, Any],
    *,
    wait_s: float,
    on_progress: Callable[[ErasureStatus], None] | None = None,
) -> ErasureStatus:
    """Commit an erasure of what an item had before the first commit, which is nothing.

    It is harmless even if the item's name has been reused.
    """
    arguments = item.address.erase_scope() | metadata
    return await client.erase(**arguments, before=1, timeout=wait_s, on_progress=on_progress)


def _add_check(
    report: Report, found: check.SearchResult, *, assume_erased: Sequence[Item] = ()
) -> Report:
    """Return a report with the result of searching for its request's texts, if it has any."""
    if not report.request.checks:
        return report
    report = replace(report, check=check.summarize(found, assume_erased=assume_erased))
    return report.with_unknown(UNREADABLE) if found.is_limited else report


async def add_gaps(client: AsyncStatehouse, report: Report, progress: ProgressCallback) -> Report:
    """Return a report with what could not be attributed or searched."""
    # A request that only names memories makes no claim to have found a customer's data.
    if report.request.filter:
        progress("Counting what has no user")
        report = report.with_gap(await gaps.threads_without_user(client, report))
        report = await gaps.add_memories_without_user(client, report)
    if report.check is not None:
        report = report.with_gap(gaps.unsearched_values(report.check))
    # This is read after the search, during which retention may have trimmed for the first time.
    report = replace(report, purge_deadline_days=await trimmed_history_deadline(client))
    if report.check is not None and report.purge_deadline_days is not None:
        report = replace(report, check=replace(report.check, is_trimmed=True))
    return report
