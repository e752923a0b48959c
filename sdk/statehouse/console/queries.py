"""The queries behind the pages. Each page is read at a single commit.

All reads are stale reads, so any node can serve them, even without a quorum.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Concatenate, Final, NamedTuple, ParamSpec, TypeVar

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    KeyVersion,
    NotFoundError,
    Operation,
    PermissionDeniedError,
    ReplayEvent,
    Statehouse,
    StateResult,
    conversations,
)
from statehouse._client.calls.history import position_fields
from statehouse._client.session.downloads import without_large_previews
from statehouse._toolkit.views import run_in_worker
from statehouse.console import timeline
from statehouse.console.timeline import Timeline
from statehouse.conversations import AgentCommit, Conversation, DecodedCommit, Thread
from statehouse.conversations._threads.deleted import Deletion, find_deletion
from statehouse.conversations._threads.reading import read_for_display, read_page
from statehouse.conversations._threads.thread_customers import read_customers
from statehouse.conversations.customers import CustomerId
from statehouse.errors import PointOutOfRangeError, TrimmedError
from statehouse.models import (
    ABSENT,
    Activity,
    Explanation,
    Impact,
    Label,
    Lineage,
    Preview,
    Read,
    RecentAgents,
    RecentRun,
    RecentRuns,
)
from statehouse.models.diff import COMPARED_BYTES_MAX
from statehouse.models.events import value_before
from statehouse.models.explanation import is_hidden

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

PREVIEW_BYTES: Final = 4096
CHANGES_BYTES_MAX: Final = 1024 * 1024
"""How much a list of events may download to show what they changed."""
CHANGES_OPERATIONS_MAX: Final = 1000
LOG_CONTEXT_EVENTS: Final = 60
"""The log shows this many events before the selected commit, and as many after it."""
LOG_OPERATIONS_MAX: Final = 8
"""The log shows four operations of an event, and skips routine leases among them."""
LOG_PREVIEW_BYTES: Final = 512
"""Few enough that a full log stays within `CHANGES_BYTES_MAX`. Short values need no second read."""
READS_SHOWN: Final = 16
KEYS_PER_PAGE: Final = 200
KEY_GROUPS_MAX: Final = 40
RUNS_PER_PAGE: Final = 40
AGENTS_PER_PAGE: Final = 100
AGENTS_SEARCHED_MAX: Final = 1000
MAX_CHARACTER: Final = "\U0010ffff"
"""Appended to a prefix, this sorts after all names with that prefix."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected event, with its neighbors and its position in the agent's history."""

    event: ReplayEvent
    older: int | None
    newer: int | None
    number: int
    """The event's position in the agent's history, starting at 1."""
    events: int
    """The total number of events in that history."""


@dataclass(frozen=True, slots=True)
class Input:
    """A key that a commit read, with the event and operation that had set it.

    Both are None if the key did not exist or that version has been trimmed.
    """

    read: Read
    writer: ReplayEvent | None
    operation: Operation | None

    @property
    def is_retained(self) -> bool:
        """Whether the version that was read is still in the history."""
        return self.operation is not None or not self.read.version

    @property
    def value(self) -> Any:
        """The value that was read."""
        exists = self.operation is not None and not self.operation.deleted
        return self.operation.value if self.operation and exists else ABSENT

    @property
    def before(self) -> Any:
        """The key's value before the version that was read."""
        return value_before(self.operation) if self.operation else ABSENT


@dataclass(frozen=True, slots=True)
class KeyGroup:
    """Keys with the same first path segment. The name is "" for keys without a slash."""

    name: str
    records: list[StateResult]
    more: bool = False
    """Whether `records` is truncated."""


class KeyPage(NamedTuple):
    """Groups of keys. If there are further groups, they follow the key `next`."""

    groups: list[KeyGroup]
    next: str


class NamespaceView:
    """One namespace as of the commit `head`."""

    def __init__(self, client: AsyncStatehouse, namespace: str, head: int) -> None:
        self.client = client.with_options(namespace=namespace, stale=True)
        self.namespace = namespace
        self.head = head

    async def customers_of(self, threads: Sequence[Thread]) -> dict[str, tuple[CustomerId, ...]]:
        """Return the customers of some listed threads, by agent id."""
        found = await asyncio.gather(
            *(read_customers(self.client, t.agent_id, t.metadata, self.head) for t in threads)
        )
        return {thread.agent_id: each for thread, each in zip(threads, found, strict=True)}

    def of(self, namespace: str) -> "NamespaceView":
        """Return the view of another namespace at the same commit."""
        return NamespaceView(self.client, namespace, self.head)

    def point(self, at: int | None) -> int:
        """Validate a commit_ts from a URL. It defaults to the latest."""
        if at is not None and at > self.head:
            raise PointOutOfRangeError(f"commit {at} does not exist yet; the latest is {self.head}")
        return self.head if at is None else at

    # -- Events ---------------------------------------------------------------------------------

    async def events(self, agent_id: str, **options: Any) -> list[ReplayEvent]:
        """Return an agent's events, with long values truncated.

        With the option `operations_max`, each has only its first operations.
        """
        options = {"preview_bytes": PREVIEW_BYTES, "end_ts": self.head} | options
        is_abridged = "operations_max" in options
        replay = self.client.tooling.replay_abridged if is_abridged else self.client.replay
        return [event async for event in replay(agent_id, **options)]

    async def changes(self, agent_id: str, **options: Any) -> list[ReplayEvent]:
        """Like `events`, but with the old and new values that `replay` compares, if they are few.

        The first read gives the sizes, so that a page does not download a bulk load.
        """
        options["with_before"] = True
        events = await self.events(agent_id, **options)
        operations = [operation for event in events for operation in event.operations]
        values = [value for item in operations for value in (value_before(item), item.value)]
        sizes = [value.size_bytes for value in values if isinstance(value, Preview)]
        total_bytes = sum(min(size, COMPARED_BYTES_MAX) for size in sizes)
        is_too_much = total_bytes > CHANGES_BYTES_MAX or len(operations) > CHANGES_OPERATIONS_MAX
        if is_too_much or all(size > COMPARED_BYTES_MAX for size in sizes):
            return events
        with without_large_previews():
            return await self.events(agent_id, **options | {"preview_bytes": COMPARED_BYTES_MAX})

    async def log(self, agent_id: str, at: int) -> list[ReplayEvent]:
        """Return the events around a commit, newest first, with their first operations."""
        abridged = {"operations_max": LOG_OPERATIONS_MAX, "preview_bytes": LOG_PREVIEW_BYTES}
        earlier_events, later_events = await asyncio.gather(
            self.changes(agent_id, last=LOG_CONTEXT_EVENTS, end_ts=at, **abridged),
            self.changes(agent_id, start_ts=at + 1, limit=LOG_CONTEXT_EVENTS, **abridged),
        )
        return (earlier_events + later_events)[::-1]

    async def selection(self, agent_id: str, at: int) -> Selection | None:
        """Select the agent's last event at or before a commit, if any."""
        (
            selected,
            earlier_events,
            later_events,
            activity_until_at,
            total_activity,
        ) = await asyncio.gather(
            self.changes(agent_id, end_ts=at, last=1, with_reads=True),
            # Of the neighbors, only the commit_ts is needed.
            self.events(agent_id, end_ts=at, last=2, operations_max=1, preview_bytes=0),
            self.events(agent_id, start_ts=at + 1, limit=1, operations_max=1, preview_bytes=0),
            self.activity(agent_id, end_ts=at, columns=1),
            self.activity(agent_id, end_ts=self.head, columns=1),
        )
        if not selected:
            return None
        older = earlier_events[0].commit_ts if len(earlier_events) > 1 else None
        newer = later_events[0].commit_ts if later_events else None
        return Selection(selected[0], older, newer, activity_until_at.events, total_activity.events)

    async def inputs(self, event: ReplayEvent, limit: int | None = READS_SHOWN) -> list[Input]:
        """Return the first keys that a commit read, with the commits that had set them."""
        reads = (event.reads or ())[:limit]
        inputs: list[Input] = []
        for start in range(0, len(reads), READS_SHOWN):
            inputs += await asyncio.gather(*map(self.input, reads[start : start + READS_SHOWN]))
        return inputs

    async def count_hidden_reads(self, agent_id: str, event: ReplayEvent) -> int:
        """Return how many of a commit's reads `replay` omits, because the user may not see them."""
        key = next((item.key for item in event.operations if not item.system_change), "")
        if not key:
            return 0
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            explanation = await self.explain(agent_id, key, event.commit_ts, limit=1)
            if commit := explanation.commits.get(event.commit_ts):
                return sum(map(is_hidden, commit.reads)) + sum(map(is_hidden, commit.ranges))
        return 0

    async def input(self, read: Read) -> Input:
        """Return the commit that had set a key when it was read."""
        if not read.commit_ts:
            return Input(read, None, None)
        events = self.client.replay(
            read.agent_id,
            read.commit_ts,
            read.commit_ts,
            read.namespace,
            prefix=read.key,
            preview_bytes=PREVIEW_BYTES,
            stale=True,
            with_before=True,
        )
        with suppress(TrimmedError):  # The page marks this input and shows the others.
            for event in [event async for event in events]:
                for operation in event.operations:
                    if operation.key == read.key and operation.system_change is None:
                        return Input(read, event, operation)
        return Input(read, None, None)

    async def recent_agents(
        self, prefix: str, before: int | str | None, limit: int, delimiter: str = ""
    ) -> RecentAgents:
        """Return a page of the agents with this prefix, by their last commit, newest first."""
        return await self.client.activity.recent_agents(
            prefix, delimiter=delimiter, before=before, limit=limit
        )

    async def recent_runs(self, prefix: str, before: int | None = None) -> RecentRuns:
        """Return a page of the runs with this prefix, newest first."""
        return await self.client.activity.recent_runs(
            prefix=prefix, before=before, limit=RUNS_PER_PAGE
        )

    async def run(self, run_id: str) -> RecentRun | None:
        """Return the summary of a run, if the user may read one of its first agents."""
        before = None
        while True:
            page = await self.recent_runs(run_id, before)
            found = next((run for run in page.runs if run.run_id == run_id), None)
            if found or page.next is None:
                return found
            before = page.next

    async def first(self, agent_prefix: str = "", **options: Any) -> ReplayEvent | None:
        """Return the first event in the namespace that matches the replay options.

        Raises:
            PermissionDeniedError: The user may not read the whole namespace, and the event is not
                in the first 1,000 agents with `agent_prefix`, though there may be more.
        """
        options = {"limit": 1, "preview_bytes": 0} | options
        try:
            return next(iter(await self.events("", **options)), None)
        except PermissionDeniedError:
            pass
        after = ""
        for _ in range(AGENTS_SEARCHED_MAX // AGENTS_PER_PAGE):
            names = await self.client.list_agents(
                prefix=agent_prefix, after=after, limit=AGENTS_PER_PAGE
            )
            per_agent = await asyncio.gather(*(self.events(name, **options) for name in names))
            events = [event for events in per_agent for event in events]
            if events or len(names) < AGENTS_PER_PAGE:
                return min(events, key=lambda event: event.commit_ts, default=None)
            after = names[-1]
        raise PermissionDeniedError(
            f"you may not read all of namespace {self.namespace!r}, so only your first "
            f"{AGENTS_SEARCHED_MAX:,} agents were searched. Open the commit from its agent's page"
        )

    # -- Conversations --------------------------------------------------------------------------

    async def decode(
        self,
        function: Callable[Concatenate[Statehouse, Parameters], Result],
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Result:
        """Call a function that takes a client and decodes conversations, in a thread.

        A customer's message can take a second to decode, which must not stop other requests.
        """
        return await run_in_worker(self.client, lambda client: function(client, *args, **kwargs))

    async def list_conversations(self, agent_id: str) -> list[str]:
        """Return the paths of an agent's conversations, if the user may read them."""
        with suppress(PermissionDeniedError, PointOutOfRangeError):
            return await self.decode(conversations.list_paths, agent_id, self.head)
        return []

    async def open_thread(self, agent_id: str) -> "ThreadView":
        """Return how to read an agent's conversations, also if it is a thread that was deleted."""
        if paths := await self.list_conversations(agent_id):
            return ThreadView(self, paths, None)
        deletion = None
        with suppress(PermissionDeniedError, PointOutOfRangeError):
            deletion = await self.decode(find_deletion, agent_id, self.head)
        if deletion is None or deletion.history != "kept":
            return ThreadView(self, [], deletion)
        before = _ViewBeforeDeletion(self, deletion)
        return ThreadView(before, await before.list_conversations(agent_id), deletion)

    async def conversation(
        self,
        agent_id: str,
        at: int | datetime | str | None,
        path: str,
        limit: int | None,
        before: str = "",
    ) -> Conversation:
        """Return one page of a conversation."""
        return await self.decode(
            read_page,
            agent_id,
            at or self.head,
            path=path or None,
            limit=limit,
            before=before or None,
            with_abandoned=False,
        )

    async def transcript(
        self, agent_id: str, at: int | None, path: str, limit: int, before: str = ""
    ) -> Conversation:
        """Return one page of a conversation for display, with its abandoned branches."""
        return await self.decode(
            read_for_display, agent_id, at or self.head, path or None, limit, before or None
        )

    async def decode_commits(
        self, agent_id: str, events: list[ReplayEvent]
    ) -> dict[int, DecodedCommit]:
        """Return the steps that these events recorded."""
        return await self.decode(conversations.decode_commits, agent_id, events)

    # -- Relations ------------------------------------------------------------------------------

    async def has_agent(self, name: str) -> bool:
        """Return whether a text names an agent that has a commit, and that the user may read."""
        with suppress(InvalidRequestError, PermissionDeniedError):  # Not every text is a name.
            return bool(name and await self.events(name, limit=1, preview_bytes=0))
        return False

    async def lineage(self, agent_id: str, *, forks: bool = False) -> Lineage:
        """Return the agent's ancestors, and with `forks` its forks too."""
        return await self.client.lineage(agent_id, forks=forks)

    async def labels(self, agent_id: str) -> list[Label]:
        """Return the agent's labels, except the internal ones that track merges."""
        labels = await self.client.labels.list(agent_id)
        return [label for label in labels if not label.name.startswith(("merged/", "merged-keys/"))]

    # -- One key --------------------------------------------------------------------------------

    async def get(
        self, agent_id: str, key: str, at: int, preview_bytes: int | None = PREVIEW_BYTES
    ) -> Any:
        """Return the value of a key at a commit, or None."""
        record = await self.client.get_state(agent_id, key, at=at, preview_bytes=preview_bytes)
        return record.value

    async def versions(
        self, agent_id: str, key: str, at: int, before: int | None, limit: int, preview_bytes: int
    ) -> list[KeyVersion]:
        """Return a page of a key's versions up to a commit, newest first."""
        options: dict[str, Any] = {"end_ts": at, "after_version": before}
        versions = self.client.history(
            agent_id, key, reverse=True, limit=limit, preview_bytes=preview_bytes, **options
        )
        return [version async for version in versions]

    async def explain(self, agent_id: str, key: str, at: int, limit: int) -> Explanation:
        """Return the provenance of a key's value at a commit."""
        return await self.client.explain(agent_id, key, at, limit=limit)

    async def written_by(self, agent_id: str, key: str, version: int) -> AgentCommit | None:
        """Return the step or the commit that wrote a version."""
        return await self.decode(conversations.written_by, agent_id, key, version)

    async def impact(
        self, agent_id: str, key: str, version: int | None, after: int, limit: int
    ) -> Impact[AgentCommit]:
        """Return a page of the commits that read a version, or a repeat of its value."""
        options: dict[str, Any] = {"after": after, "limit": limit, "with_repeats": True}
        return await self.decode(conversations.impact, agent_id, key, version, **options)

    # -- Time -----------------------------------------------------------------------------------

    async def activity(self, agent_id: str, **options: Any) -> Activity:
        """Return a histogram of the agent's events."""
        return await self.client.activity.histogram(agent_id, **options)

    async def timeline(self, agent_id: str, start: int | None, end: int | None) -> Timeline:
        """Build the agent's timeline, optionally between two commits."""
        overview = await self.activity(
            agent_id, start_ts=start, end_ts=end, columns=timeline.COLUMNS
        )
        buckets = timeline.time_buckets(overview)
        activities = await asyncio.gather(
            *(
                self.activity(
                    agent_id,
                    start_ts=bucket.first,
                    end_ts=bucket.last,
                    columns=bucket.right - bucket.left,
                )
                for bucket in buckets
            )
        )
        return timeline.timeline(buckets, activities)

    # -- State ----------------------------------------------------------------------------------

    async def key_page(
        self, agent_id: str, at: int, after: str = "", limit: int = KEYS_PER_PAGE
    ) -> KeyPage:
        """Return the agent's keys at a commit, grouped by prefix. Large groups are truncated."""
        groups: dict[str, KeyGroup] = {}
        while True:
            records = await self.keys(agent_id, at, after=after, limit=limit + 1)
            for record in records[:limit]:
                name = key_group_of(record.key)
                groups.setdefault(name, KeyGroup(name, [])).records.append(record)
            if len(records) <= limit:
                after = ""
                break
            after = records[limit - 1].key
            name = key_group_of(after)
            is_skipped = bool(name) and key_group_of(records[limit].key) == name
            if is_skipped:  # The last group may be huge, so skip the rest of it.
                groups[name] = KeyGroup(name, groups[name].records, more=True)
                after = name + MAX_CHARACTER
            if not name or len(groups) >= KEY_GROUPS_MAX:
                if is_skipped and not await self.keys(agent_id, at, after=after, limit=1):
                    after = ""
                break
        return KeyPage([groups[name] for name in sorted(groups)], after)

    async def keys(
        self, agent_id: str, at: int, prefix: str = "", after: str = "", limit: int = KEYS_PER_PAGE
    ) -> list[StateResult]:
        """Return a page of keys, with long values truncated."""
        options: dict[str, Any] = {"at": at, "after": after, "limit": limit}
        return await self.client.scan_prefix(
            agent_id, prefix, preview_bytes=PREVIEW_BYTES, **options
        )


class _ViewBeforeDeletion(NamespaceView):
    """The namespace just before a thread was deleted. Any later point shows the thread's end."""

    def __init__(self, latest: NamespaceView, deletion: Deletion) -> None:
        super().__init__(latest.client, latest.namespace, deletion.last_intact_ts)
        self._latest = latest

    def point(self, at: int | None) -> int:
        return min(self._latest.point(at), self.head)


class ThreadView(NamedTuple):
    """How to read an agent's conversations.

    Attributes:
        view: The view to read them from. For a deleted thread, it ends just before the deletion.
        paths: Their paths. Empty if there is no conversation to show.
        deletion: The thread's deletion, if it was deleted.
    """

    view: NamespaceView
    paths: list[str]
    deletion: Deletion | None


def commit_of(position: int | str | None) -> int:
    """Return the commit in which a page of recent agents ends, given its `next`, or 0."""
    return int(position_fields(position)["before"] or 0)


def key_group_of(key: str) -> str:
    """Return `step/` for `step/0001`, or "" for a key without a slash."""
    name, slash, _ = key.partition("/")
    return name + slash if slash else ""


async def open_view(client: AsyncStatehouse, namespace: str) -> NamespaceView:
    """Open a view of the namespace as of its latest commit."""
    now = await client.with_options(namespace=namespace, stale=True).as_of(None)
    return NamespaceView(client, namespace, now.commit_ts)
