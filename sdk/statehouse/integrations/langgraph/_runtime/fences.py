"""Gives each run of a graph a `Fence`, and finds it again for the run's writes.

A run begins by loading its checkpoint, with a config that LangGraph has copied for it, and from
which it derives those of all its checkpoints, tasks and subgraphs. So the fence is stored there.
"""

import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from statehouse import AsyncStatehouse, StateResult, TransactionAbortedError
from statehouse.errors import TrimmedError
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.fence import (
    Fence,
    Fences,
    Position,
    fence_at_last_value,
    is_denied,
    thread_deleted,
    warn_of_unfenced_write,
)
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, GraphKeys
from statehouse.integrations.langgraph._runtime import context
from statehouse.integrations.langgraph._runtime.pending_calls import PendingCalls

Result = TypeVar("Result")

RECENT_RUNS_MAX: Final = 10_000

Config = Mapping[str, Any]


@dataclass(slots=True)
class RunUsers:
    """What the saver has found out about the users of a run. Ids are by their metadata's name.

    Attributes:
        of_context: The users in its `context=`, if they count as its thread's.
        are_first: Whether those are the thread's first users.
        visitors: Those that share the thread without owning it, here or in the run that started it.
        ignored: Those that do not count at all, here or in the run that started it. A subagent
            inherits the context, and its new thread must not become a clerk's either.
        tenants: The tenants in its `context=`, if they count as its thread's.
        has_clerk: Whether those came with a clerk, and so may not be the customer's.
        are_stored: Whether a checkpoint is known to have given the thread the run's users.
    """

    of_context: Mapping[str, str] = field(default_factory=dict)
    are_first: bool = False
    visitors: Mapping[str, str] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)
    tenants: Mapping[str, str] = field(default_factory=dict)
    has_clerk: bool = False
    are_stored: bool = False


@dataclass(slots=True)
class FencedRun:
    """The fences of one run.

    Attributes:
        fence: That of its thread.
        graph: The graph whose checkpoints are its parents: the outermost one.
        callers: Those of the runs that started it, if it is a subagent with a thread of its own.
            It may have been given their conversations.
        cluster_id: Where its thread is stored.
        is_denied: Whether the saver's user turned out not to be allowed to check `callers`.
        calls: Its calls of models that are not stored yet, if its saver records requests.
        users: Whom it works for.
        true_joins: By graph, the joins that a load has corrected, until a checkpoint stores them.
    """

    fence: Fence
    graph: GraphKeys
    callers: Sequence[Fence] = ()
    cluster_id: str = ""
    is_denied: bool = False
    calls: PendingCalls | None = None
    users: RunUsers = field(default_factory=RunUsers)
    true_joins: dict[GraphKeys, dict[str, frozenset[str]]] = field(default_factory=dict)

    def note_checkpoint(self, graph: GraphKeys, checkpoint_id: str, commit_ts: int) -> None:
        """Make a checkpoint that the run has stored its parent, since older ones may be pruned."""
        if graph == self.graph:
            self.users.are_stored = True
            self.fence.advance(Position(commit_ts, graph.checkpoint(checkpoint_id)))


class _Entry(NamedTuple):
    """What a run's config holds. A graph with another saver or thread may inherit it."""

    owner: "RunFences"
    invocation: object
    run: FencedRun


class RunFences:
    """The fences of one saver's runs. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: dict[tuple[str, object], FencedRun] = {}
        """By thread and `RunControl`. If a thread id is not a string, LangGraph loads with a
        second copy of the config, so the run's tasks do not have the entry."""

    def begin(self, config: Config, fence: Fence, cluster_id: str) -> FencedRun | None:
        """Note that a checkpoint was loaded. Return the new run, if that was its first load."""
        if not context.is_run(config):
            return None
        entry, invocation = self._entry_in(config), context.invocation_of(config)
        is_repeated_load = entry is not None and entry.invocation is invocation
        is_subgraph = context.is_from_task(config) and self.find(config) is not None
        if is_repeated_load or is_subgraph:
            return None
        caller = _calling_run(fence.agent_id, cluster_id)
        callers = (caller.fence, *caller.callers) if caller else ()
        run = FencedRun(fence, GraphKeys.of(config), callers, cluster_id)
        if caller:
            run.users = RunUsers(visitors=caller.users.visitors, ignored=caller.users.ignored)
        context.attach(config, _Entry(self, invocation, run))
        name = _name_of(config)
        with self._lock:
            self._recent.pop(name, None)
            self._recent[name] = run
            if len(self._recent) > RECENT_RUNS_MAX:
                del self._recent[next(iter(self._recent))]
        return run

    def find(self, config: Config) -> FencedRun | None:
        """Return the run that a config belongs to, or None for a call outside any run."""
        if entry := self._entry_in(config):
            if context.is_from_task(config) and context.is_run(config):
                # The run's tasks have inherited the entry, so `_recent` is not needed to find it.
                with self._lock:
                    self._recent.pop(_name_of(config), None)
            return entry.run
        return self._recent.get(_name_of(config)) if context.is_run(config) else None

    def _entry_in(self, config: Config) -> _Entry | None:
        entry = context.attachment_of(config)
        if not isinstance(entry, _Entry) or entry.owner is not self:
            return None
        return entry if entry.run.graph.thread == GraphKeys.of(config).thread else None


class RemoteFences(RunFences):
    """For runs in another process, which send their fences with each call."""

    def __init__(self, run: FencedRun | None) -> None:
        self.run = run
        """The caller's, or else that of the first load."""

    def begin(self, config: Config, fence: Fence, cluster_id: str) -> None:
        self.run = self.run or FencedRun(fence, GraphKeys.of(config))

    def find(self, config: Config) -> FencedRun | None:
        return self.run


def run_of(task: context.GraphTask) -> FencedRun | None:
    """Return a task's run, if its saver is ours or a proxy of ours."""
    fences = getattr(task.saver, "_run_fences", None)
    return fences.find(task.config) if isinstance(fences, RunFences) else None


def _calling_run(thread: str, cluster_id: str) -> FencedRun | None:
    """Return the run whose task is starting a run in another thread, with whichever saver."""
    innermost = context.current_task()
    if innermost is None:
        return None
    for task in (innermost, *innermost.callers):
        # A worker keeps the context of the task that started it, while it serves other customers.
        if not task.is_running:
            return None
        caller = run_of(task)
        # Commit numbers mean nothing in another cluster.
        if caller and caller.cluster_id == cluster_id and caller.graph.thread != thread:
            return caller
    return None


def _name_of(config: Config) -> tuple[str, object]:
    return GraphKeys.of(config).thread, context.control_of(config)


def with_callers(own: Fence | None, run: FencedRun | None) -> Fences:
    """Return what a commit of the saver must pass: its thread's fence, and its run's callers'."""
    return Fences(own, () if run is None or run.is_denied else run.callers)


async def commit_for_run(
    client: AsyncStatehouse, run: FencedRun | None, attempt: Callable[[], Awaitable[Result]]
) -> Result:
    """Retry conflicts. Do without the callers' fences if the user may not read their threads."""
    has_callers = run is not None and bool(run.callers) and not run.is_denied
    try:
        return await retry_conflicts(client, attempt)
    except TransactionAbortedError as error:
        if run is None or not (has_callers and is_denied(error)):
            raise
        run.is_denied = True
    result = await retry_conflicts(client, attempt)
    warn_of_unfenced_write()
    return result


async def read_fence(client: AsyncStatehouse, graph: GraphKeys, checkpoint_id: str) -> Fence:
    """Read a checkpoint's record, and return `fence_at` it."""
    key = graph.checkpoint(checkpoint_id)
    parent = await client.get_state(graph.thread, key, preview_bytes=0)
    return await fence_at(client, graph.thread, parent)


async def fence_at(client: AsyncStatehouse, thread: str, parent: StateResult) -> Fence:
    """Return the fence of a write that follows a checkpoint, given that checkpoint's record.

    As in LangGraph's own savers, a checkpoint that was pruned or never stored is no obstacle.

    Raises:
        ThreadDeletedError: The checkpoint was stored once, and its thread was deleted or erased.
    """
    if parent.exists:
        return Fence(client.namespace, thread, Position(parent.served_at, parent.key))
    try:
        earlier = await fence_at_last_value(client, thread, parent)
    except TrimmedError:  # It was stored at some time before what retention has left.
        earlier = Fence(client.namespace, thread, Position(0))
    if earlier is not None:
        await earlier.verify(client)
        # Deleting a thread leaves its agent in place if that has a claim, or keys of its own.
        if not await client.list_keys(thread, prefix=CHECKPOINTS, limit=1):
            raise thread_deleted(thread)
    return Fence(client.namespace, thread, Position(parent.served_at))
