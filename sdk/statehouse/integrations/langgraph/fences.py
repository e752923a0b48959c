"""Gives each run of a graph a `Fence`, and finds it again for the run's writes.

A run begins by loading its checkpoint, with a config that LangGraph has copied for it, and from
which it derives those of all its checkpoints, tasks and subgraphs. So the fence is stored there.
"""

import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    StateResult,
    TransactionAbortedError,
    TrimmedError,
)
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.fence import (
    AnyFence,
    Fence,
    Memory,
    MemoryFence,
    Position,
    is_denied,
    thread_deleted,
    warn_of_unfenced_write,
)
from statehouse.integrations.langgraph import runs
from statehouse.integrations.langgraph.layout import GraphKeys
from statehouse.integrations.langgraph.store_layout import STORE_ACTOR

Result = TypeVar("Result")

RECENT_RUNS_MAX: Final = 10_000

_RUN: Final = "__pregel_statehouse_run"
"""LangGraph leaves names with its own prefix out of what it streams and stores."""
_RUNTIME: Final = "__pregel_runtime"
_TASK_ID: Final = "__pregel_task_id"

Config = Mapping[str, Any]


@dataclass(slots=True)
class FencedRun:
    """The fences of one run.

    Attributes:
        fence: That of its thread.
        graph: The graph whose checkpoints are its parents: the outermost one.
        memories: That of the memories that it has used. It shares this with its callers.
        callers: Those of the runs that started it, if it is a subagent with a thread of its own.
            It may have been given their conversations.
        cluster_id: Where its thread is stored.
        is_denied: Whether the saver's user turned out not to be allowed to check `others`.
    """

    fence: Fence
    graph: GraphKeys
    memories: MemoryFence
    callers: Sequence[Fence] = ()
    cluster_id: str = ""
    is_denied: bool = False

    @property
    def others(self) -> list[AnyFence]:
        """The fences besides its thread's that the saver's commits must pass."""
        return [] if self.is_denied else [*self.callers, self.memories]

    def note_checkpoint(self, graph: GraphKeys, checkpoint_id: str, commit_ts: int) -> None:
        """Make a checkpoint that the run has stored its parent, since older ones may be pruned."""
        if graph == self.graph:
            self.fence.advance(Position(commit_ts, graph.checkpoint(checkpoint_id)))


class _Entry(NamedTuple):
    """What a run's config holds. A graph with another saver or thread may inherit it."""

    owner: "RunFences"
    runtime: object
    run: FencedRun


class RunFences:
    """The fences of one saver's runs. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: dict[tuple[str, object], FencedRun] = {}
        """By thread and `RunControl`. If a thread id is not a string, LangGraph loads with a
        second copy of the config, so the run's tasks do not have the entry."""

    def begin(self, config: Config, fence: Fence, cluster_id: str) -> None:
        """Note that a checkpoint was loaded. Only a run's first load sets its fence."""
        settings = config["configurable"]
        if not is_run(config):
            return
        entry = self._entry_in(config)
        is_repeated_load = entry is not None and entry.runtime is settings[_RUNTIME]
        is_subgraph = _TASK_ID in settings and self.find(config) is not None
        if is_repeated_load or is_subgraph:
            return
        runs.follow_thread_pools()
        caller = _calling_run(fence.agent_id, cluster_id)
        memories = caller.memories if caller else memory_fence()
        callers = (caller.fence, *caller.callers) if caller else ()
        run = FencedRun(fence, GraphKeys.of(config), memories, callers, cluster_id)
        settings[_RUN] = _Entry(self, settings[_RUNTIME], run)
        name = _name_of(config)
        with self._lock:
            self._recent.pop(name, None)
            self._recent[name] = run
            if len(self._recent) > RECENT_RUNS_MAX:
                del self._recent[next(iter(self._recent))]

    def find(self, config: Config) -> FencedRun | None:
        """Return the run that a config belongs to, or None for a call outside any run."""
        if entry := self._entry_in(config):
            if _TASK_ID in config["configurable"] and is_run(config):
                # Its tasks have the entry, so the names of its memories need not outlive it.
                with self._lock:
                    self._recent.pop(_name_of(config), None)
            return entry.run
        return self._recent.get(_name_of(config)) if is_run(config) else None

    def _entry_in(self, config: Config) -> _Entry | None:
        entry = config["configurable"].get(_RUN)
        if not isinstance(entry, _Entry) or entry.owner is not self:
            return None
        return entry if entry.run.graph.thread == GraphKeys.of(config).thread else None


class RemoteFences(RunFences):
    """For runs in another process, which send their fences with each call."""

    def __init__(self, run: FencedRun | None) -> None:
        self.run = run
        """The caller's, or else that of the first load."""

    def begin(self, config: Config, fence: Fence, cluster_id: str) -> None:
        self.run = self.run or FencedRun(fence, GraphKeys.of(config), memory_fence())

    def find(self, config: Config) -> FencedRun | None:
        return self.run


def memory_fence(memories: Iterable[Memory] = ()) -> MemoryFence:
    """Return a fence for items of the store. The store's own deletes do not trigger it."""
    return MemoryFence(memories, own_actor=STORE_ACTOR)


def _calling_run(thread: str, cluster_id: str) -> FencedRun | None:
    """Return the run whose task is starting a run in another thread, with whichever saver."""
    innermost, config = runs.current()
    enclosing = [run.caller for run in innermost.lineage()] if innermost else []
    for candidate in (config, *enclosing):
        settings = candidate.get("configurable") or {}
        if _TASK_ID not in settings or settings.get("thread_id") is None:
            continue
        # A worker keeps the context of the task that started it, while it serves other customers.
        if task_has_returned(settings):
            return None
        fences = getattr(settings.get("__pregel_checkpointer"), "run_fences", None)
        caller: FencedRun | None = fences and fences.find(candidate)
        # Commit numbers mean nothing in another cluster.
        if caller and caller.cluster_id == cluster_id and caller.graph.thread != thread:
            return caller
    return None


def is_run(config: Config) -> bool:
    """Return whether LangGraph made a config for a run. Otherwise it is the application's own."""
    return _RUNTIME in config["configurable"]


def task_has_returned(settings: Mapping[str, Any]) -> bool:
    """Return whether the task with this `configurable` has returned."""
    # `__pregel_send` is the `extend` of the task's writes, which are empty until it returns.
    return bool(getattr(settings.get("__pregel_send"), "__self__", None))


def _name_of(config: Config) -> tuple[str, object]:
    control = getattr(config["configurable"][_RUNTIME], "control", None)
    return GraphKeys.of(config).thread, control


async def check_rejection(
    client: AsyncStatehouse, error: ConflictError, *, own: Sequence[Fence], run: FencedRun | None
) -> None:
    """Raise ThreadDeletedError if a fence has rejected a run's commit for good."""
    for fence in own:
        await fence.check(client, error, needs_parent=True)
    # A subagent in the background may outlive the checkpoint of its caller.
    for other in run.others if run else ():
        await other.check(client, error, needs_parent=False)


async def commit_for_run(
    client: AsyncStatehouse, run: FencedRun | None, attempt: Callable[[], Awaitable[Result]]
) -> Result:
    """Retry conflicts. If the user may not read what the run's `others` name, do without them."""
    has_others = run is not None and any(run.others)
    try:
        return await retry_conflicts(client, attempt)
    except TransactionAbortedError as error:
        if run is None or not (has_others and is_denied(error)):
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

    As in LangGraph's own savers, a checkpoint that was never stored is no obstacle.

    Raises:
        ThreadDeletedError: The checkpoint was stored once, and is gone.
    """
    if not parent.exists and await _was_stored(client, thread, parent):
        raise thread_deleted(thread)
    position = Position(parent.served_at, parent.key if parent.exists else "")
    return Fence(client.namespace, thread, position)


async def _was_stored(client: AsyncStatehouse, thread: str, missing: StateResult) -> bool:
    """Once an agent has been removed, even keys that it never had read as deleted."""
    if not missing.version:
        return False
    try:
        versions = [version async for version in client.history(thread, missing.key)]
    except TrimmedError:
        return True
    return any(version.exists or version.erased for version in versions)
