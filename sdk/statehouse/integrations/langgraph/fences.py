"""Gives each run of a graph a `Fence`, and finds it again for the run's writes.

A run begins by loading its checkpoint, with a config that LangGraph has copied for it, and from
which it derives those of all its checkpoints, tasks and subgraphs. So the fence is stored there.
"""

import threading
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from langchain_core.runnables.config import var_child_runnable_config

from statehouse import AsyncStatehouse, ConflictError, StateResult, TrimmedError
from statehouse.integrations._base.fence import Fence, Position, thread_deleted
from statehouse.integrations.langgraph.layout import GraphKeys

RECENT_RUNS_MAX: Final = 10_000

_RUN: Final = "__pregel_statehouse_run"
"""LangGraph leaves names with its own prefix out of what it streams and stores."""
_RUNTIME: Final = "__pregel_runtime"
_TASK_ID: Final = "__pregel_task_id"

Config = Mapping[str, Any]


class FencedRun(NamedTuple):
    """A run's fence, and the graph whose checkpoints are its parents: the outermost one.

    A subagent that has a thread of its own is given its caller's conversation. So its commits must
    pass `callers` too: the fences of the runs that started it.
    """

    fence: Fence
    graph: GraphKeys
    callers: tuple[Fence, ...] = ()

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

    def begin(self, config: Config, fence: Fence) -> None:
        """Note that a checkpoint was loaded. Only a run's first load sets its fence."""
        settings = config["configurable"]
        if not is_run(config):
            return
        entry = self._entry_in(config)
        is_repeated_load = entry is not None and entry.runtime is settings[_RUNTIME]
        is_subgraph = _TASK_ID in settings and self.find(config) is not None
        if is_repeated_load or is_subgraph:
            return
        run = FencedRun(fence, GraphKeys.of(config), self._callers_of(fence.agent_id))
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
            return entry.run
        return self._recent.get(_name_of(config)) if is_run(config) else None

    def _callers_of(self, thread: str) -> tuple[Fence, ...]:
        """Return the fences of the task that is starting a run in another thread, if one is."""
        config = var_child_runnable_config.get()
        settings = config.get("configurable", {}) if isinstance(config, dict) else {}
        if _TASK_ID not in settings or settings.get("thread_id") is None:
            return ()
        # A worker keeps the context of the task that started it, while it serves other customers.
        if task_has_returned(settings):
            return ()
        caller = self.find({"configurable": settings})
        if caller is None or caller.graph.thread == thread:
            return ()
        return caller.fence, *caller.callers

    def _entry_in(self, config: Config) -> _Entry | None:
        entry = config["configurable"].get(_RUN)
        if not isinstance(entry, _Entry) or entry.owner is not self:
            return None
        return entry if entry.run.graph.thread == GraphKeys.of(config).thread else None


class RemoteFences(RunFences):
    """For runs in another process, which send their position with each call."""

    def __init__(self, fence: Fence | None) -> None:
        self.fence = fence
        """The caller's, or else that of the first load."""

    def begin(self, config: Config, fence: Fence) -> None:
        self.fence = self.fence or fence

    def find(self, config: Config) -> FencedRun | None:
        return FencedRun(self.fence, GraphKeys.of(config)) if self.fence else None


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
    client: AsyncStatehouse, error: ConflictError, *, own: Sequence[Fence], callers: Sequence[Fence]
) -> None:
    """Raise ThreadDeletedError if a fence has rejected a run's commit for good."""
    for fence in own:
        await fence.check(client, error, needs_parent=True)
    # A subagent in the background may outlive the checkpoint of its caller.
    for fence in callers:
        await fence.check(client, error, needs_parent=False)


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
