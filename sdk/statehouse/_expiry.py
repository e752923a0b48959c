"""Deletes or erases the threads that have been idle since a given time.

`preview` decides from reads that all follow one commit. `expire` then makes each thread's commit
conditional on the thread having been neither written nor forked since that commit, so a plan may be
of any age. A fork goes before its parent, and a parent stays if one of its forks does. Nothing else
is stored: after an interruption, a new plan has what is left.
See docs/design/data-lifecycle.md#expiry-of-idle-threads.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, Literal

from statehouse.conversations import Thread, find_threads, read
from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.model import IMPORT_REASON
from statehouse.conversations.overview import UNREADABLE
from statehouse.errors import (
    AgentNotFoundError,
    ConflictError,
    PermissionDeniedError,
    StaleOwnerError,
    TransactionAbortedError,
)
from statehouse.models.events import ReplayEvent
from statehouse.models.retention import ErasureStatus, RetentionRule

Progress = Callable[[str], None]
Reason = Literal["active", "importing", "claimed", "waiting", "paused", "fork", "denied"]
"""Why a thread is spared."""

_PAGE_SIZE: Final = 500
_LANGGRAPH: Final = "langgraph"
_UNKNOWN_FORK: Final = ""
_HISTORY_MIN: Final = timedelta(hours=1)
"""Retention never trims the last hour."""
_IMPORT_PAUSE_MAX: Final = timedelta(minutes=1)
"""A thread is imported oldest first, so it looks idle until the rest follows within this time."""


@dataclass(slots=True)
class Plan:
    """What an expiry is to do.

    Attributes:
        erase: Whether it erases the threads.
        since: A commit_ts that precedes all reads of the preview.
        threads: The threads that expire, each after its forks.
        spared: The threads that are listed as idle but stay, each with the reason.
        forks: The forks of each thread that was examined.
        postponed: How many more threads would expire without the limit.
    """

    erase: bool
    since: int
    threads: list[Thread] = field(default_factory=list)
    spared: list[tuple[Thread, Reason]] = field(default_factory=list)
    forks: dict[str, set[str]] = field(default_factory=dict)
    postponed: int = 0


@dataclass(slots=True)
class Outcome:
    """What an expiry did.

    Attributes:
        threads: The threads that it deleted or erased.
        spared: Those of the plan, and those that it found while it ran.
        waiting: The members that have not confirmed that they purged the erased values.
    """

    threads: list[Thread] = field(default_factory=list)
    spared: list[tuple[Thread, Reason]] = field(default_factory=list)
    waiting: tuple[str, ...] = ()


@for_both_clients
async def preview(
    client: Client,
    cutoff: datetime,
    filters: Mapping[str, Any],
    progress: Progress,
    *,
    erase: bool = False,
    include_waiting: bool = False,
    limit: int | None = None,
    now: datetime | None = None,
) -> Plan:
    """Find the threads that expire, without writing anything.

    Args:
        client: The client.
        cutoff: A thread is idle if its last activity and its last commit are before this time.
        filters: The `metadata`, `tags` and `framework` of `find_threads`.
        progress: Receives the current step.
        erase: Whether the plan is to erase the threads.
        include_waiting: Whether threads that wait for a human, or may do so, expire too.
        limit: At most this many expire, the oldest first.
        now: The current time. With it, the commits of a finished import are no activity.
    """
    client = client.with_options(stale=False)
    plan = Plan(erase, (await resolved(client.head())).commit_ts)
    examiner, idle = _Examiner(client, plan, cutoff, now or cutoff), list[Thread]()
    async for thread in _threads(client, {**filters, "until": cutoff}):
        progress(f"Checking thread {len(idle) + len(plan.spared) + 1:,}")
        is_waiting = thread.status == "waiting" and not include_waiting
        reason = "waiting" if is_waiting else await examiner.reason_to_spare(thread)
        if not (reason or include_waiting) and await _is_paused(client, thread):
            reason = "paused"
        if reason:
            plan.spared.append((thread, reason))
        else:
            idle.append(thread)
    ordered, blocked = _forks_first(idle[::-1], plan.forks)
    plan.spared += [(thread, "fork") for thread in blocked]
    plan.threads = ordered[:limit]
    plan.postponed = len(ordered) - len(plan.threads)
    return plan


async def _is_paused(client: Client, thread: Thread) -> bool:
    """A LangGraph thread at a breakpoint has no status, and looks like a run that was killed."""
    if thread.framework != _LANGGRAPH or thread.status:
        return False
    try:
        conversation = await resolved(read(client, thread.agent_id, limit=1))
    except UNREADABLE:
        return False
    return any(step.status == "pending" for step in conversation.steps)


async def _threads(client: Client, filters: dict[str, Any]) -> AsyncIterator[Thread]:
    cursor = None
    while page := await resolved(find_threads(client, **filters, limit=_PAGE_SIZE, cursor=cursor)):
        for thread in page:
            yield thread
        cursor = page[-1].cursor


@dataclass(slots=True)
class _Examiner:
    """Checks the threads that are listed as idle, and adds their forks to a plan."""

    client: Client
    plan: Plan
    cutoff: datetime
    now: datetime
    _on_namespace: dict[str, bool] = field(default_factory=dict)
    """Whether the user has a verb on all agents."""

    async def reason_to_spare(self, thread: Thread) -> Reason | None:
        # Found only by its commit, a denied thread would take a place within the limit of each run.
        if not await self._may("erase", thread.agent_id):
            return "denied"
        try:
            return await self._examine_agent(thread)
        except PermissionDeniedError:
            return "denied"

    async def _may(self, verb: str, agent_id: str = "") -> bool:
        check = self.client.auth.check_access
        if verb not in self._on_namespace:
            self._on_namespace[verb] = (await resolved(check(verb))).allowed
        if self._on_namespace[verb] or not agent_id:
            return self._on_namespace[verb]
        return (await resolved(check(verb, agent_id))).allowed

    async def _examine_agent(self, thread: Thread) -> Reason | None:
        # A new fork is listed with its parent's last activity, and not every write updates it.
        last = await self._recent_commits(thread.agent_id, last=1)
        if (
            last
            and _are_imports(last)
            and _are_imports(await self._recent_commits(thread.agent_id))
        ):
            imported_at = last[0].committed_at
            if imported_at is None or self.now - imported_at < _IMPORT_PAUSE_MAX:
                return "importing"
        elif last:
            return "active"
        self.plan.forks[thread.agent_id] = await self._forks_of(thread.agent_id)
        return None

    async def _recent_commits(self, agent_id: str, last: int | None = None) -> list[ReplayEvent]:
        """Return an agent's commits since the cutoff, or those among its `last` ones."""
        events = each(self.client.replay(agent_id, last=last, preview_bytes=0))
        cutoff = self.cutoff
        return [event async for event in events if (event.committed_at or cutoff) >= cutoff]

    async def _forks_of(self, agent_id: str) -> set[str]:
        client = self.client
        forks = {fork.agent_id for fork in (await resolved(client.lineage(agent_id))).forks}
        if not self.plan.erase and await self._may("read"):
            return forks
        # Unlike the lineage, this tells of forks that the user may not read. An erasure also
        # reaches the forks of removed forks, and of earlier agents with this id.
        reach = await resolved(
            client.erase(agent_id, everything=True, forks=True, remove=True, dry_run=True)
        )
        for name in _descendants(reach) if self.plan.erase else ():
            if await resolved(client.list_agents(prefix=name, limit=1)) == [name]:
                forks.add(name)
        return forks | ({_UNKNOWN_FORK} if reach.incomplete else set())


def _are_imports(events: Iterable[ReplayEvent]) -> bool:
    return all(event.metadata.reason == IMPORT_REASON for event in events)


def _descendants(reach: ErasureStatus) -> set[str]:
    copies = {copy.agent for copy in reach.remaining if copy.relation == "fork"}
    return copies | {fork.agent for fork in reach.forks}


def _forks_first(
    threads: list[Thread], forks: Mapping[str, set[str]]
) -> tuple[list[Thread], list[Thread]]:
    """Return the threads that can go, each after its forks, and those with a fork that stays."""
    ordered: dict[str, Thread] = {}
    while True:
        blocked = []
        for thread in threads:
            if ordered.keys() >= forks[thread.agent_id]:
                ordered[thread.agent_id] = thread
            else:
                blocked.append(thread)
        if len(blocked) == len(threads):
            return list(ordered.values()), blocked
        threads = blocked


@for_both_clients
async def expire(
    client: Client, plan: Plan, progress: Progress, *, wait_s: float, actor: str, reason: str
) -> Outcome:
    """Delete or erase the threads of a plan, with one conditional commit each.

    Args:
        client: The client.
        plan: The result of `preview`.
        progress: Receives the current step.
        wait_s: How long to wait for all members to purge erased values from their disks.
        actor: Stored with each commit.
        reason: Stored with each commit, and never erased.

    Raises:
        StatehouseError: A call failed. A new plan has the threads that are left.
    """
    run = _Run(client.with_options(stale=False), plan, {"actor": actor, "reason": reason})
    outcome, expired = Outcome(spared=list(plan.spared)), set[str]()
    for number, thread in enumerate(plan.threads, 1):
        progress(f"{'Erasing' if plan.erase else 'Deleting'} {number:,} of {len(plan.threads):,}")
        has_fork = not expired >= plan.forks[thread.agent_id]
        if spared_for := "fork" if has_fork else await run.try_expire(thread):
            outcome.spared.append((thread, spared_for))
        else:
            outcome.threads.append(thread)
            expired.add(thread.agent_id)
    outcome.waiting = await run.wait_for_disks(wait_s, progress)
    return outcome


@dataclass(slots=True)
class _Run:
    """The commits of one `expire`."""

    client: Client
    plan: Plan
    metadata: dict[str, Any]
    _last_erasure: dict[str, Any] | None = None
    """Arguments of `erase` that repeat the last erasure, and cover nothing newer."""

    async def try_expire(self, thread: Thread) -> Reason | None:
        try:
            await self._commit(thread)
        except (ConflictError, AgentNotFoundError):
            return "active"
        except StaleOwnerError:
            return "claimed"
        except PermissionDeniedError:
            return "denied"
        return None

    async def _commit(self, thread: Thread) -> None:
        client, agent_id, since = self.client, thread.agent_id, self.plan.since
        try:
            if self.plan.erase:
                scope: dict[str, Any] = {"agent_id": agent_id, "everything": True}
                options: dict[str, Any] = {"remove": True, "if_unchanged_since": since}
                options |= self.metadata
                status = await resolved(client.erase(**scope, **options, timeout=0))
                self._last_erasure = scope | {"before": status.commit_ts}
            else:
                tx = client.begin_transaction(**self.metadata)
                tx.require(agent_id, unchanged_since=since)
                tx.remove_agent(agent_id)
                await resolved(tx.commit())
        except TransactionAbortedError as error:
            raise error.cause or error from None

    async def wait_for_disks(self, wait_s: float, progress: Progress) -> tuple[str, ...]:
        """A member that has purged one erasure has purged all earlier ones."""
        if self._last_erasure is None:
            return ()

        def show(status: ErasureStatus) -> None:
            progress(f"Waiting for the disks of {', '.join(status.waiting)}")

        options: dict[str, Any] = self._last_erasure | self.metadata
        status = await resolved(self.client.erase(**options, timeout=wait_s, on_progress=show))
        return status.waiting


def history_lifetimes(
    threads: Iterable[Thread], rules: Sequence[RetentionRule]
) -> Counter[timedelta | None]:
    """Count the threads by how long the rules keep their history once they are deleted.

    None counts those of which some or all history is kept forever.
    """
    # The longest agent prefix takes precedence, then the longest key prefix.
    ordered = sorted(rules, key=lambda rule: (-len(rule.agents), -len(rule.keys)))
    return Counter(_lifetime(thread.agent_id, ordered) for thread in threads)


def _lifetime(agent_id: str, rules: Sequence[RetentionRule]) -> timedelta | None:
    longest = _HISTORY_MIN
    for rule in (rule for rule in rules if agent_id.startswith(rule.agents)):
        if not (rule.versions or rule.max_age):
            return None
        longest = max(longest, timedelta(seconds=rule.max_age))
        if not rule.keys:
            return longest
    return None
