"""Deletes or erases the threads that have been idle since a given time.

`preview` notes the latest commit, and then decides which threads expire. `expire` makes each
thread's commit conditional on the thread having been neither written nor forked since the noted
commit, so a plan of any age is safe to carry out.

A filter selects threads as it does for `forget`, by `_customer/threads.py`. Nobody is there to
decide about a thread that may match or is shared, so such a thread stays.

A LangGraph thread's agent may also have the application's own keys (`_own_keys.py`). An erasure
leaves those. A deletion removes a whole agent, so it spares such a thread.

An erasure also takes the threads that were deleted before the cutoff (`_deleted_threads.py`).

A fork reads its parent's history. So a fork goes before its parent, and a parent stays if one of
its forks does. No progress is stored: after an interruption, a new plan has what is left.

See docs/design/data-lifecycle.md#expiry-of-idle-threads.
"""

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, Literal

from statehouse import AsyncStatehouse
from statehouse._shared.backup.erasure_export import AFTER_REWRITE
from statehouse._shared.replicated.markers import EXPIRES_DELETED
from statehouse._shared.replicated.name_boundary import cuts
from statehouse._toolkit.both_clients import for_both_clients, raising_abort_cause
from statehouse._toolkit.erasing import wait_for_earlier_erasures
from statehouse.conversations import Conversation, Thread, find_threads, read
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations._threads.overview import UNREADABLE
from statehouse.conversations.model import ASSIGNMENT_REASON, IMPORT_REASON
from statehouse.errors import (
    AgentNotFoundError,
    ConflictError,
    NotFoundError,
    PermissionDeniedError,
    StaleOwnerError,
    StatehouseError,
)
from statehouse.forgetting import _own_keys
from statehouse.forgetting._customer.items import Item
from statehouse.forgetting._customer.report import ProgressCallback
from statehouse.forgetting._customer.threads import ThreadSelector
from statehouse.forgetting._deleted_threads import Deletion, list_deletions
from statehouse.forgetting._failures import failure_of_item, interruption
from statehouse.integrations._base.recorded_requests import erases_only_requests
from statehouse.integrations.langgraph._decoder.summary import finished_threads
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.events import ReplayEvent
from statehouse.models.retention import ErasureStatus, RetentionRule

SpareReason = Literal[
    "active",
    "importing",
    "claimed",
    "waiting",
    "paused",
    "fork",
    "denied",
    "shared",
    "uncertain",
    "missing-metadata",
    "own-keys",
]
"""Why a thread that is listed as idle stays. `cli/commands/expire.py` has a sentence for each."""

_PAGE_SIZE: Final = 500
_BATCH_SIZE: Final = 200
"""How many threads the preview asks about in one call."""
_HISTORY_MIN: Final = timedelta(hours=1)
"""Retention never trims the last hour."""
_IMPORT_PAUSE_MAX: Final = timedelta(minutes=1)
"""The longest pause that is expected between two commits of one thread's import."""


@dataclass(slots=True)
class ExpiryPlan:
    """What an expiry is to do.

    Attributes:
        erase: Whether it erases the threads, rather than deleting them.
        since: A commit_ts that precedes all reads of the preview.
        threads: The threads that expire, each after its forks.
        spared: The threads that are listed as idle but stay, each with the reason.
        forks: The agent ids of the forks of each thread that may expire, by its agent id.
        own_keys: Some names of the application's own keys that stay, by the agent id of a thread.
        deletions: For each of `threads` that is already deleted, that deletion, by its agent id.
        postponed: How many more threads would expire without the limit.
    """

    erase: bool
    since: int
    threads: list[Thread] = field(default_factory=list)
    spared: list[tuple[Thread, SpareReason]] = field(default_factory=list)
    forks: dict[str, set[str]] = field(default_factory=dict)
    own_keys: dict[str, str] = field(default_factory=dict)
    deletions: dict[str, Deletion] = field(default_factory=dict)
    postponed: int = 0


@dataclass(slots=True)
class ExpiryOutcome:
    """What an expiry did.

    Attributes:
        threads: The threads that it deleted or erased.
        spared: The threads that the plan spared, and those that had to be spared after all.
        failed: The threads whose commit raised an error, each with its message.
        waiting: The members that have not confirmed that they purged the erased values.
    """

    threads: list[Thread] = field(default_factory=list)
    spared: list[tuple[Thread, SpareReason]] = field(default_factory=list)
    failed: list[tuple[Thread, str]] = field(default_factory=list)
    waiting: tuple[str, ...] = ()


# -- Deciding which threads expire -----------------------------------------------------------------


@for_both_clients
async def preview(
    client: AsyncStatehouse,
    cutoff: datetime,
    thread_filter: ThreadFilter,
    progress: ProgressCallback,
    *,
    erase: bool = False,
    include_waiting: bool = False,
    include_own_keys: bool = False,
    limit: int | None = None,
    now: datetime | None = None,
) -> ExpiryPlan:
    """Find the threads that expire, without writing anything.

    Args:
        client: The client.
        cutoff: A thread is idle if its last activity and its last commit are before this time.
        thread_filter: Which of the idle threads expire. If it is empty, all do. Otherwise it needs
            metadata or a tag.
        progress: Receives the current step.
        erase: Whether the plan is to erase the threads, and those deleted before the cutoff.
        include_waiting: Whether threads that wait for a human, or may do so, expire too.
        include_own_keys: Whether the application's keys in a LangGraph thread's agent go with it.
        limit: At most this many expire, the oldest first.
        now: The current time. Without it, no import since the cutoff counts as finished.
    """
    client = client.with_options(stale=False)
    head = await client.head()
    plan = ExpiryPlan(erase=erase, since=head.commit_ts)
    examiner = _Examiner(
        client, plan, cutoff=cutoff, now=now or cutoff, include_waiting=include_waiting
    )

    listed = []
    async for thread, doubt in _select_idle(client, thread_filter, cutoff, now=now or cutoff):
        listed.append((thread, doubt))
        progress(f"Listing thread {len(listed):,}")

    idle: list[Thread] = []
    for index, (thread, doubt) in enumerate(listed):
        progress(f"Checking thread {index + 1:,} of {len(listed):,}")
        if index % _BATCH_SIZE == 0:
            await examiner.read_batch([thread for thread, _ in listed[index : index + _BATCH_SIZE]])
        reason = doubt or await examiner.reason_to_spare(thread)
        if reason is None and thread.framework == "langgraph" and not include_own_keys:
            reason = await examiner.protect_own_keys(thread.agent_id)
        if reason is None:
            idle.append(thread)
        else:
            plan.spared.append((thread, reason))

    idle.reverse()
    if erase:
        # The erasure of an idle thread covers the earlier ones with its id.
        covered = {thread.agent_id for thread in idle}
        async for deletion, doubt in _select_deleted(client, thread_filter, cutoff, covered):
            progress(f"Checking deleted thread {len(plan.deletions) + 1:,}")
            reason = doubt or await examiner.reason_to_keep(deletion, include_own_keys)
            if reason is None:
                idle.append(deletion.thread)
                plan.deletions[deletion.thread.agent_id] = deletion
            else:
                plan.spared.append((deletion.thread, reason))

    oldest_first = sorted(idle, key=lambda thread: thread.last_activity)
    expiring, blocked = _order_forks_first(oldest_first, plan)
    for thread in blocked:
        plan.spared.append((thread, "fork"))
    plan.threads = expiring[:limit]
    plan.postponed = len(expiring) - len(plan.threads)
    return plan


async def _select_idle(
    client: AsyncStatehouse, thread_filter: ThreadFilter, cutoff: datetime, *, now: datetime
) -> AsyncIterator[tuple[Thread, SpareReason | None]]:
    """Yield each idle thread that may match a filter, and why that is not enough, if it is not."""
    if not thread_filter:
        async for thread in _list_idle(client, cutoff):
            yield thread, None
        return

    selector = ThreadSelector(client, thread_filter)
    candidates = await selector.find_candidates(now)
    async for thread in _list_idle(client, cutoff):
        agent_id = thread.agent_id
        if agent_id not in candidates:
            continue
        selector.clear_histories()
        if item := await selector.examine(agent_id):
            yield thread, await _doubt_about(selector, item)


async def _select_deleted(
    client: AsyncStatehouse, thread_filter: ThreadFilter, cutoff: datetime, skipped: set[str]
) -> AsyncIterator[tuple[Deletion, SpareReason | None]]:
    """Like `_select_idle`, for the threads that were deleted before the cutoff."""
    selector = ThreadSelector(client, thread_filter)
    async for deletion in list_deletions(client, thread_filter, cutoff):
        agent_id = deletion.thread.agent_id
        if agent_id in skipped:
            continue
        if thread_filter and deletion.is_last:
            selector.clear_histories()
            if item := await selector.examine(agent_id):
                yield deletion, await _doubt_about(selector, item)
        elif deletion.has_labels:
            # The selector would judge whatever has had the id since.
            yield deletion, None


async def _doubt_about(selector: ThreadSelector, item: Item) -> SpareReason | None:
    """Return why it is not enough that a thread may match a filter, or None if it is."""
    agent_id = item.address.agent_id
    if await selector.is_tenant_unknown(agent_id):
        return "missing-metadata"
    if item.state != "selected":
        return "uncertain"
    return "shared" if await _is_another_users_too(selector, agent_id) else None


async def _is_another_users_too(selector: ThreadSelector, agent_id: str) -> bool:
    """Return whether a filter picks out one of a thread's several users.

    `user_id=u1` must not expire the thread that u1 shares with u2. But `plan=free` is a rule for
    everyone, like an expiry without a filter. Forks need no test here: one that is not selected
    stays, and so keeps its parent.
    """
    if not await selector.is_selected_by_user(agent_id):
        return False
    return bool(await selector.why_shared(agent_id, forks=()))


async def _list_idle(client: AsyncStatehouse, cutoff: datetime) -> AsyncIterator[Thread]:
    """Yield the threads that are listed as idle, the most recently active first."""
    cursor = None
    while page := await find_threads(client, until=cutoff, limit=_PAGE_SIZE, cursor=cursor):
        for thread in page:
            yield thread
        cursor = page[-1].cursor


class _Examiner:
    """Checks the threads that are listed as idle, and adds their forks to a plan."""

    def __init__(
        self,
        client: AsyncStatehouse,
        plan: ExpiryPlan,
        *,
        cutoff: datetime,
        now: datetime,
        include_waiting: bool,
    ) -> None:
        self._client = client
        self._plan = plan
        self._cutoff = cutoff
        self._now = now
        self._include_waiting = include_waiting
        self._namespace_permissions: dict[str, bool] = {}
        self._idle_without_forks: set[str] = set()
        self._finished: set[str] = set()

    async def read_batch(self, threads: Sequence[Thread]) -> None:
        """Settle the common case for the next threads at once. The others are read one by one."""
        self._idle_without_forks, self._finished = set(), set()
        # It needs to read the whole namespace.
        with suppress(PermissionDeniedError):
            agent_ids = [thread.agent_id for thread in threads]
            query = self._client.activity.idle_agents(agent_ids, self._cutoff)
            self._idle_without_forks = set(await query)
        if not self._include_waiting:
            graphs = [
                thread.agent_id
                for thread in threads
                if thread.framework == "langgraph" and thread.status is None
            ]
            with suppress(PermissionDeniedError, *UNREADABLE):
                self._finished = await finished_threads(self._client, graphs)

    async def reason_to_spare(self, thread: Thread) -> SpareReason | None:
        """Return why a thread stays, or None if it expires once its forks have."""
        if thread.status == "waiting" and not self._include_waiting:
            return "waiting"
        # If only its commit revealed the denial, the thread would use up the limit in every run.
        if not await self._may_erase(thread.agent_id):
            return "denied"
        try:
            reason = await self._recent_activity(thread.agent_id)
            if reason is not None:
                return reason
            forks = await self._forks_of(thread.agent_id)
        except PermissionDeniedError:
            return "denied"
        if not self._include_waiting and thread.agent_id not in self._finished:
            wait = await self._unlisted_wait(thread)
            if wait is not None:
                return wait
        if forks is None:
            return "fork"
        self._plan.forks[thread.agent_id] = forks
        return None

    async def reason_to_keep(
        self, deletion: Deletion, include_own_keys: bool
    ) -> SpareReason | None:
        """Like `reason_to_spare`, for the history of a deleted thread."""
        agent_id = deletion.thread.agent_id
        if not await self._may_erase(agent_id):
            return "denied"
        try:
            forks = await self._forks_of(agent_id)
        except PermissionDeniedError:
            return "denied"
        if forks is None or deletion.is_reused_by_fork:
            return "fork"
        self._plan.forks[agent_id] = forks
        if deletion.thread.framework != "langgraph":
            return None
        if include_own_keys:
            is_in_use = not deletion.has_ended_agent and await self._recent_activity(agent_id)
            if not is_in_use:
                return None
        return await self.protect_own_keys(agent_id)

    async def protect_own_keys(self, agent_id: str) -> SpareReason | None:
        """Note the application's keys in a LangGraph thread, and say if it must stay for them."""
        try:
            if self._plan.erase:
                whole = await self._client.erase(agent_id, everything=True, dry_run=True)
                names = await _own_keys.describe(self._client, whole)
            else:
                names = await _own_keys.describe_current(self._client, agent_id)
        except PermissionDeniedError:
            return "denied"
        if not names:
            return None
        self._plan.own_keys[agent_id] = names
        if not self._plan.erase:
            return "own-keys"
        has_attributes = await _own_keys.had_attributes_before_thread(self._client, agent_id)
        return "own-keys" if has_attributes else None

    async def _may_erase(self, agent_id: str) -> bool:
        """Return whether the user has the `erase` permission, which a removal needs too."""
        if await self._may_in_namespace("erase"):
            return True
        access = await self._client.auth.check_access("erase", agent_id)
        return access.allowed

    async def _may_in_namespace(self, verb: str) -> bool:
        """Return whether the user has a permission on all agents."""
        if verb not in self._namespace_permissions:
            access = await self._client.auth.check_access(verb)
            self._namespace_permissions[verb] = access.allowed
        return self._namespace_permissions[verb]

    async def _recent_activity(self, agent_id: str) -> Literal["active", "importing"] | None:
        """Return what a thread's commits since the cutoff show, or None if it is idle.

        The listing's last activity is not enough. A fork made today is listed with its parent's
        last activity, and a plain `put` does not update it.
        """
        if agent_id in self._idle_without_forks:
            return None
        latest_commits = await self._commits_since_cutoff(agent_id, last=1)
        if not latest_commits:
            return None
        (latest_commit,) = latest_commits

        # An import is no activity: a thread from last year that was imported today is idle. Nor is
        # giving it a user. The latest commit is tested first, so that an active thread's history
        # need not be read.
        if _is_activity(latest_commit):
            return "active"
        latest_import = None
        for commit in await self._commits_since_cutoff(agent_id):
            if _is_activity(commit):
                return "active"
            if commit.metadata.reason == IMPORT_REASON:
                latest_import = commit
        if latest_import is None:
            return None

        # A thread is imported oldest first, so an active one looks idle until the rest follows.
        imported_at = latest_import.committed_at
        if imported_at is None or self._now - imported_at < _IMPORT_PAUSE_MAX:
            return "importing"
        return None

    async def _commits_since_cutoff(
        self, agent_id: str, *, last: int | None = None
    ) -> list[ReplayEvent]:
        """Return an agent's commits since the cutoff, or those among its `last` ones."""
        commits = []
        async for event in self._client.replay(agent_id, last=last, preview_bytes=0):
            # A commit of unknown time may be recent.
            if event.committed_at is None or event.committed_at >= self._cutoff:
                commits.append(event)
        return commits

    async def _forks_of(self, agent_id: str) -> set[str] | None:
        """Return the agents that must expire before a thread. None if some cannot be listed."""
        if agent_id in self._idle_without_forks:
            return set()
        lineage = await self._client.lineage(agent_id)
        forks = {fork.agent_id for fork in lineage.forks}
        if not self._plan.erase and await self._may_in_namespace("read"):
            return forks

        # Unlike the lineage, a dry run tells of forks that the user may not read.
        dry_run = await self._client.erase(
            agent_id, everything=True, forks=True, remove=True, dry_run=True
        )
        if dry_run.incomplete:
            return None
        if self._plan.erase:
            # An erasure also reaches the forks of removed forks, and of earlier agents of this id.
            for descendant in _descendants(dry_run):
                if await self._exists(descendant):
                    forks.add(descendant)
        return forks

    async def _exists(self, agent_id: str) -> bool:
        return await self._client.list_agents(prefix=agent_id, limit=1) == [agent_id]

    async def _unlisted_wait(self, thread: Thread) -> Literal["waiting", "paused"] | None:
        """Return how a thread may wait for a human although its status is not `waiting`."""
        is_langgraph = thread.framework == "langgraph"
        if not is_langgraph and thread.status != "failed":
            return None
        # LangGraph's last step has all pending tasks. Elsewhere a question may be further back.
        limit = 1 if is_langgraph else None
        try:
            conversation = await read(
                self._client, thread.agent_id, limit=limit, with_abandoned=False
            )
        except UNREADABLE:
            return None

        # A thread has one status, and `failed` takes precedence. If one task asks for approval
        # while a parallel one raises an error, the approval is still pending.
        if _has_pending_interrupt(conversation):
            return "waiting"
        # A thread at a breakpoint, such as `interrupt_before=["refund"]`, has no status. It cannot
        # be told from a run that was killed, so both are spared.
        has_step_to_run = any(step.status == "pending" for step in conversation.steps)
        if has_step_to_run and thread.status is None:
            return "paused"
        return None


def _has_pending_interrupt(conversation: Conversation) -> bool:
    """Return whether a question is unanswered, even in a subgraph that reported only its error."""
    if conversation.interrupts:
        return True
    for step in conversation.steps:
        is_unfinished = step.status != "completed"
        if is_unfinished and any(_has_pending_interrupt(inner) for inner in step.subgraphs):
            return True
    return False


def _is_activity(commit: ReplayEvent) -> bool:
    # Forgetting one customer must not postpone the expiry of the threads that read their memories.
    if any(erases_only_requests(operation.system_change) for operation in commit.operations):
        return False
    if EXPIRES_DELETED in commit.metadata.extra:
        return False
    # Nor must erasing a thread postpone that of its copies, which 0.13.0 wrote again.
    return commit.metadata.reason not in (IMPORT_REASON, ASSIGNMENT_REASON, AFTER_REWRITE)


def _descendants(dry_run: ErasureStatus) -> set[str]:
    """Return the forks that an erasure would cover, and those that it would skip."""
    descendants = {fork.agent for fork in dry_run.forks}
    for copy in dry_run.remaining:
        if copy.relation == "fork":
            descendants.add(copy.agent)
    return descendants


def _ends_agent(plan: ExpiryPlan, agent_id: str) -> bool:
    """Return whether a thread's expiry lets its parent expire. What has reused an id stays."""
    return agent_id not in plan.deletions or plan.deletions[agent_id].is_last


def _order_forks_first(
    threads: list[Thread], plan: ExpiryPlan
) -> tuple[list[Thread], list[Thread]]:
    """Return the threads that can expire, each after its forks, and those whose fork stays."""
    ordered: list[Thread] = []
    ordered_ids: set[str] = set()
    remaining = threads
    # Each pass takes the threads whose forks have all been taken, until one takes none.
    while True:
        blocked = []
        for thread in remaining:
            if plan.forks[thread.agent_id].issubset(ordered_ids):
                ordered.append(thread)
                if _ends_agent(plan, thread.agent_id):
                    ordered_ids.add(thread.agent_id)
            else:
                blocked.append(thread)
        if len(blocked) == len(remaining):
            return ordered, blocked
        remaining = blocked


# -- Carrying out a plan ---------------------------------------------------------------------------


@for_both_clients
async def expire(
    client: AsyncStatehouse,
    plan: ExpiryPlan,
    progress: ProgressCallback,
    *,
    wait_s: float,
    actor: str,
    reason: str,
) -> ExpiryOutcome:
    """Delete or erase the threads of a plan, with one conditional commit each.

    The commits follow each other without a pause, so the nodes purge their disks once for many.

    Args:
        client: The client.
        plan: The result of `preview`.
        progress: Receives the current step.
        wait_s: How long to wait for all members to purge erased values from their disks.
        actor: Stored with each commit.
        reason: Stored with each commit, and never erased.

    Raises:
        StatehouseError: A call failed that concerns more than one thread. The message names
            the threads that expired until then. A new plan has the threads that are left.
    """
    executor = _Executor(client.with_options(stale=False), plan, actor=actor, reason=reason)
    outcome = ExpiryOutcome(spared=list(plan.spared))
    try:
        await executor.expire_threads(outcome, progress)
        if plan.erase and outcome.threads:
            outcome.waiting = await executor.wait_for_disks(wait_s, progress)
    except StatehouseError as error:
        names = [thread.agent_id for thread in outcome.threads]
        if names:
            raise interruption(error, "erased" if plan.erase else "deleted", names) from error
        raise
    return outcome


class _Executor:
    """Makes the commits of one call of `expire`."""

    def __init__(
        self, client: AsyncStatehouse, plan: ExpiryPlan, *, actor: str, reason: str
    ) -> None:
        self._client = client
        self._plan = plan
        self._metadata: dict[str, Any] = {"actor": actor, "reason": reason}

    async def expire_threads(self, outcome: ExpiryOutcome, progress: ProgressCallback) -> None:
        """Try to expire each thread of the plan, and add it to the outcome."""
        plan = self._plan
        expired_ids: set[str] = set()
        action = "Erasing" if plan.erase else "Deleting"
        for number, thread in enumerate(plan.threads, start=1):
            progress(f"{action} {number:,} of {len(plan.threads):,}")
            # A fork that became active after the preview was spared, so its parent stays too.
            if not plan.forks[thread.agent_id].issubset(expired_ids):
                outcome.spared.append((thread, "fork"))
                continue
            try:
                spare_reason = await self._try_expire(thread.agent_id)
            except StatehouseError as error:
                outcome.failed.append((thread, await failure_of_item(self._client, error)))
                continue
            if spare_reason is None:
                outcome.threads.append(thread)
                if _ends_agent(plan, thread.agent_id):
                    expired_ids.add(thread.agent_id)
            else:
                outcome.spared.append((thread, spare_reason))

    async def _try_expire(self, agent_id: str) -> SpareReason | None:
        """Delete or erase a thread. Return None, or the reason why the node refused."""
        try:
            await self._commit(agent_id)
        except (ConflictError, AgentNotFoundError):
            return "active"
        except StaleOwnerError:
            return "claimed"
        except PermissionDeniedError:
            return "denied"
        return None

    async def _commit(self, agent_id: str) -> None:
        if deletion := self._plan.deletions.get(agent_id):
            await self._erase_deleted(agent_id, before=deletion.commit_ts + 1)
            return
        if agent_id in self._plan.own_keys:
            await self._erase_only_thread(agent_id)
            return
        tx = self._client.begin_transaction(**self._metadata)
        tx.require(agent_id, unchanged_since=self._plan.since)
        tx.remove_agent(agent_id, erase=self._plan.erase)
        with raising_abort_cause():
            await tx.commit()

    async def _erase_deleted(self, agent_id: str, *, before: int) -> None:
        """Erase the history of a deleted thread. Its attributes go last: a new plan needs them."""
        erase = partial(
            self._client.erase, timeout=0, extra={EXPIRES_DELETED: "true"}, **self._metadata
        )
        scope: dict[str, Any] = {"agent_id": agent_id, "before": before}
        if agent_id in self._plan.own_keys:
            with suppress(NotFoundError):  # The thread had attributes, but never a key.
                await erase(**scope, prefix=THREAD_KEYS, if_unchanged_since=self._plan.since)
            scope["key"] = ATTRIBUTES_KEY
            await erase(**scope)
        else:
            scope["everything"] = True
            await erase(**scope, if_unchanged_since=self._plan.since)

    async def _erase_only_thread(self, agent_id: str) -> None:
        """Erase a LangGraph thread's keys, and then the attributes by which it is listed."""
        since = self._plan.since
        before = since + 1
        with suppress(NotFoundError):  # The thread has attributes, but never had a key.
            status = await self._client.erase(
                agent_id, prefix=THREAD_KEYS, if_unchanged_since=since, timeout=0, **self._metadata
            )
            before = status.commit_ts
        await self._client.erase(
            agent_id, key=ATTRIBUTES_KEY, before=before, timeout=0, **self._metadata
        )

    async def wait_for_disks(self, wait_s: float, progress: ProgressCallback) -> tuple[str, ...]:
        """Wait until all members have purged the erased values, and return those that have not."""

        def show(status: ErasureStatus) -> None:
            progress(f"Waiting for the disks of {', '.join(status.waiting)}")

        return await wait_for_earlier_erasures(self._client, wait_s, show)


# -- What retention keeps of deleted threads -------------------------------------------------------


def history_lifetimes(
    threads: Iterable[Thread], rules: Sequence[RetentionRule]
) -> Counter[timedelta | None]:
    """Count the threads by how long the rules keep their history once they are deleted.

    The key None counts the threads of which some or all history is kept forever.
    """
    # The longest agent prefix takes precedence, then the longest key prefix.
    by_precedence = sorted(rules, key=lambda rule: (len(rule.agents), len(rule.keys)), reverse=True)
    return Counter(_history_lifetime(thread.agent_id, by_precedence) for thread in threads)


def _history_lifetime(agent_id: str, by_precedence: Sequence[RetentionRule]) -> timedelta | None:
    """Return how long the longest-lived key of a deleted agent stays. None stands for forever.

    With 90 days for the keys `audit/` and 30 days for all keys, that is 90 days. With only the
    first rule it is forever, because nothing trims the other keys.
    """
    longest = _HISTORY_MIN
    for rule in by_precedence:
        if not agent_id.startswith(rule.agents):
            continue
        keeps_everything = not rule.versions and not rule.max_age
        if keeps_everything:
            return None
        longest = max(longest, timedelta(seconds=rule.max_age))
        covers_all_keys = not rule.keys
        if covers_all_keys and (rule.partial_names or not cuts(rule.agents, agent_id)):
            return longest
    return None
