"""Follows LangChain's tree of runs, to know what encloses a call of the store.

A config describes only the innermost run. A callback handler sees all of them, which answers
three questions: whether a task is still running, which tasks wait for a subagent, and what was read
before a write that no task records.

A run knows its own reads, and those that its parent knew when it started, except those of parallel
branches. When it ends, its parent learns its reads. Runs that share no parent share nothing, even
on one thread. See docs/design/history.md#reads-outside-a-task.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from typing import Any, Final, NamedTuple
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tracers.context import register_configure_hook

from statehouse._toolkit.cluster import Location
from statehouse.integrations._base.fence import Fence
from statehouse.limits import PROVENANCE_ENTRIES_MAX

RUNS_MAX: Final = 50_000
"""How many unfinished runs are followed. An abandoned one never reports its end."""

Config = Mapping[str, Any]

_GRAPH_STEP: Final = "graph:step:"
_PARALLEL_BRANCH: Final = "map:key:"
_SEQUENCE_STEP: Final = "seq:step:"
_TASK_PATH: Final = "langgraph_path"
_INPUT_NAMES_MAX: Final = 200

_lock = threading.Lock()


class Version(NamedTuple):
    """A version that was read, and whether a task records that read."""

    location: Location
    agent_id: str
    key: str
    version: int
    is_recorded: bool


class _Read(NamedTuple):
    read_at: int
    rank: int
    group: str = ""
    """The `group` of the child that made it."""


@dataclass(slots=True, eq=False)
class Run:
    """One call of a runnable.

    Attributes:
        parent: The run that started it.
        caller: The config of the code that started it.
        group: If not empty, its siblings in the same group run in parallel with it.
        inherited: How many of its parent's reads it knows. None means all.
        checkpoints: By thread, the latest checkpoint when it first used the store, and the fence
            at that point. They are read again after it has run a graph.
        fences: By thread, the fence from when it first found a checkpoint.
        on_unrecorded: Called if the outermost run ends, and nothing has recorded a read.
        reads: Its own reads and those of its finished children, in order.
        has_written: Whether it or a descendant has written to the store.
        ran_graph: Whether a finished descendant was a node of a graph.
        task_id: The id of the task that it is, or empty.
        input_names: If it is a task, the keys of the state that it was given.
    """

    parent: "Run | None"
    caller: Config
    group: str = ""
    inherited: int | None = None
    checkpoints: dict[tuple[Location, str], tuple[str, Fence | None]] = field(default_factory=dict)
    fences: dict[tuple[Location, str], Fence] = field(default_factory=dict)
    on_unrecorded: Callable[[], None] | None = None
    reads: dict[Version, _Read] = field(default_factory=dict)
    has_written: bool = False
    ran_graph: bool = False
    task_id: str = ""
    input_names: tuple[str, ...] = ()

    def lineage(self) -> Iterator["Run"]:
        """Yield this run, then those that enclose it."""
        run: Run | None = self
        while run is not None:
            yield run
            run = run.parent

    def read(self, version: Version, read_at: int, rank: int) -> None:
        """Note a read of this run."""
        with _lock:
            self.add(version, _Read(read_at, rank))

    def wrote(self) -> None:
        """Note a write that recorded `known_reads`."""
        for run in self.lineage():
            run.has_written = True

    def known_reads(self) -> dict[Version, tuple[int, int]]:
        """Return when each version that can have reached this run was read, and its search rank."""
        with _lock:
            known = dict(self.reads)
            for run in self.lineage():
                reads = run.parent.reads if run.parent else {}
                for version, read in islice(reads.items(), run.inherited):
                    if not run.group or read.group != run.group:
                        known.setdefault(version, read)
        return {version: (read.read_at, read.rank) for version, read in known.items()}

    def add(self, version: Version, read: _Read) -> None:
        """Add a read. The caller holds the lock."""
        # Keep one read more than a commit can hold, so that it is marked as truncated.
        if len(self.reads) <= PROVENANCE_ENTRIES_MAX:
            self.reads.setdefault(version, read)

    def end(self) -> None:
        """Pass the reads on to the parent."""
        parent = self.parent
        if parent is None:
            if self.on_unrecorded and not self.has_written:
                self.on_unrecorded()
            return
        with _lock:
            for version, read in self.reads.items():
                parent.add(version, read._replace(group=self.group))
        parent.on_unrecorded = parent.on_unrecorded or self.on_unrecorded
        if self.ran_graph or self.group.startswith(_GRAPH_STEP):
            # That graph may have continued a thread.
            parent.ran_graph, parent.checkpoints = True, {}


class _Call(NamedTuple):
    run: Run
    config: Config


_call: ContextVar[_Call | None] = ContextVar("statehouse_call", default=None)
_runs: dict[UUID, Run | None] = {}
"""The unfinished runs. None if several have the same id, which an application can choose."""
_running_tasks: Counter[str] = Counter()
"""How many of `_runs` are each task. Two runs from the same checkpoint have the same task ids."""
_cancelled_tasks: dict[str, None] = {}
"""The tasks whose latest attempt was cancelled, oldest first."""


def is_unfinished(task_id: str) -> bool:
    """Return whether a task is still running, or was cancelled before it had a result."""
    with _lock:
        return task_id in _running_tasks or task_id in _cancelled_tasks


def is_running(task_id: str) -> bool:
    """Return whether LangGraph has reported the start of a task, and not yet its end."""
    return task_id in _running_tasks


def current() -> tuple[Run | None, Config]:
    """Return the innermost unfinished run, if it is known, and its config."""
    config, call = _ambient_config(), _call.get()
    if call is not None and call.run.caller is config:
        return call
    run_id: Any = getattr(config.get("callbacks"), "parent_run_id", None)
    return _runs.get(run_id), config


def input_names(task_id: str) -> tuple[str, ...]:
    """Return the keys of the state that was given to a task which encloses the current code."""
    run, _ = current()
    tasks = (outer for outer in (run.lineage() if run else ()) if outer.task_id == task_id)
    return next((task.input_names for task in tasks), ())


@contextmanager
def unreported_run(config: Config | None) -> Iterator[None]:
    """Stand in for a runnable that reports no run, and whose only results are its writes."""
    parent, ambient = current()
    run = _child_of(parent, ())
    names_thread = config and (config.get("configurable") or {}).get("thread_id") is not None
    token = _call.set(_Call(run, config if config and names_thread else ambient))
    try:
        yield
    finally:
        _call.reset(token)


_NO_CONFIG: Final[Config] = {}


def _ambient_config() -> Config:
    config = var_child_runnable_config.get()
    # LangMem's worker leaves `Token.MISSING` behind.
    return config if isinstance(config, dict) else _NO_CONFIG


def _child_of(parent: Run | None, tags: Sequence[str]) -> Run:
    run = Run(parent, _ambient_config(), inherited=len(parent.reads) if parent else 0)
    for tag in map(str, tags):
        if tag.startswith(_SEQUENCE_STEP):
            run.inherited = None  # In a stream, all steps start at once.
        elif tag.startswith(_PARALLEL_BRANCH):
            run.group = _PARALLEL_BRANCH
        # The `@task`s of a function have the step of their caller, even if they run in sequence.
        elif tag.startswith(_GRAPH_STEP) and not (parent and parent.group.startswith(_GRAPH_STEP)):
            run.group = tag
    return run


def _task_id_of(name: str | None, tags: Sequence[str], metadata: Mapping[str, Any]) -> str:
    """Return the id of the task that a run is, or "".

    The metadata alone cannot tell, because whatever a task starts inherits it. A node has a tag
    that is not inherited. A `@task` lacks it, but has a path that ends with True, and its own name.
    """
    is_node = any(str(tag).startswith(_GRAPH_STEP) for tag in tags)
    path = metadata.get(_TASK_PATH)
    is_in_function = isinstance(path, tuple) and bool(path) and path[-1] is True
    is_function = is_in_function and name == metadata.get("langgraph_node")
    if not (is_node or is_function):
        return ""
    # A task's checkpoint namespace ends with `node:task_id`.
    return str(metadata.get("langgraph_checkpoint_ns", "")).rpartition(":")[2]


def _names_in(state: Any) -> tuple[str, ...]:
    """Return the keys of a state, which is a dict, a dataclass or a Pydantic model."""
    fields = state if isinstance(state, dict) else getattr(state, "__dict__", ())
    return tuple(islice(fields, _INPUT_NAMES_MAX))


def _register(run_id: UUID, run: Run) -> None:
    """Note the start of a run. The caller holds the lock."""
    if run_id in _runs:
        _unregister(run_id)
        _runs[run_id] = None
        return
    _runs[run_id] = run
    if run.task_id:
        _running_tasks[run.task_id] += 1
        _cancelled_tasks.pop(run.task_id, None)
    if len(_runs) > RUNS_MAX:
        _unregister(next(iter(_runs)))


def _unregister(run_id: UUID) -> Run | None:
    """Remove a run and return it. The caller holds the lock."""
    run = _runs.pop(run_id, None)
    if run is not None and run.task_id:
        _running_tasks[run.task_id] -= 1
        if not _running_tasks[run.task_id]:
            del _running_tasks[run.task_id]
    return run


class _Handler(BaseCallbackHandler):
    """Maintains `_runs`. It keeps no value of any input or output."""

    run_inline = True
    ignore_llm = ignore_chat_model = ignore_retry = ignore_custom_event = True

    def _start(
        self,
        *arguments: Any,
        run_id: UUID,
        parent_run_id: Any = None,
        name: str | None = None,
        tags: Sequence[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        **__: Any,
    ) -> None:
        run = _child_of(_runs.get(parent_run_id) or current()[0], tags or ())
        run.task_id = _task_id_of(name, tags or (), metadata or {})
        if run.task_id:
            _serialized, state = arguments
            run.input_names = _names_in(state)
        with _lock:
            _register(run_id, run)

    def _end(self, *_: Any, run_id: UUID, **__: Any) -> None:
        with _lock:
            run = _unregister(run_id)
        if run is not None:
            run.end()

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        run = _runs.get(run_id)
        if run is not None and run.task_id and isinstance(error, asyncio.CancelledError):
            with _lock:
                _cancelled_tasks[run.task_id] = None
                if len(_cancelled_tasks) > RUNS_MAX:
                    del _cancelled_tasks[next(iter(_cancelled_tasks))]
        self._end(run_id=run_id)

    on_chain_start = on_tool_start = on_retriever_start = _start
    on_chain_end = on_tool_end = on_retriever_end = _end
    on_tool_error = on_retriever_error = _end


@cache
def follow_runs() -> None:
    """Add the handler to all runs of this process that start from now on."""
    register_configure_hook(ContextVar("statehouse_runs", default=_Handler()), inheritable=True)  # noqa: B039
