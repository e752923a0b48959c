"""Holds the store reads of running tasks, until the saver commits them with each task's result.

The store is LangGraph's long-term memory, and the saver is its checkpointer. A task's inputs are
the store items that it read, which `explain` shows as provenance.

LangGraph commits checkpoints and task results concurrently, so neither can name the other by its
commit_ts. Each refers to the other by a key prefix instead (`tx.link`).
See docs/design/history.md#observations-and-links.
"""

import logging
import re
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import Struct

from statehouse import AsyncTransaction, StateResult
from statehouse._shared.replicated import markers
from statehouse._toolkit.cluster import Location
from statehouse.conversations.model import CALLING_THREAD, STORE_WRITES
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.limits import PROVENANCE_ENTRIES_MAX
from statehouse.memories.store_layout import WRITER_NAME_CHARS_MAX

SIZE_MAX: Final = 100_000
"""The maximum total of buffered tasks and reads. Abandoned runs and background work leave some."""

TRACKED_CHECKPOINTS_MAX: Final = 10_000

WRITES_MAX: Final = 100
"""The maximum number of store writes that one commit lists."""

CALLS_MAX: Final = 400
"""The same for the reads whose points it lists. Both lists fit in a commit's metadata."""

_STORE_READ: Final = re.compile(r"([0-9]{1,19}):([0-9]{1,19})")

Reads = dict[tuple[str, str, str, int], tuple[int, int]]
"""When each version was read and its search rank, by namespace, agent, key and version."""

_logger = logging.getLogger("statehouse")


class StoreRead(NamedTuple):
    """One get, search or listing, as `rerun_steps` needs to know it.

    It can never be erased, so it says nothing of what was asked for, which may be personal data.
    """

    served_at: int
    """Its point, or 0 if it had no single one."""
    result_count: int


def store_reads_in(extra: Mapping[str, str]) -> list[StoreRead]:
    """Return the reads that a commit's metadata lists, in order. Before 0.18.0, it lists none."""
    pairs = _STORE_READ.findall(extra.get(markers.STORE_READS, ""))
    return [StoreRead(int(point), int(count)) for point, count in pairs]


class Task(Struct, frozen=True):
    """A task that is running.

    Attributes:
        graph: The graph or subgraph whose checkpoints store its result.
        id: LangGraph's id for it. Retries and resumed attempts have the same one.
        path: The nodes that lead to it, as `node:task_id|node:task_id`.
        checkpoints: The checkpoint that its graph and each enclosing graph are at, by `ns`.
        is_deferred: Whether the run commits only when it exits.
        has_returned: Whether its node has returned, so that the caller is work that it left running
            in the background.
    """

    graph: GraphKeys
    id: str
    path: str
    checkpoints: dict[str, str]
    is_deferred: bool
    has_returned: bool = False

    def id_in(self, ns: str) -> str:
        """Return the id of this task or its enclosing task in graph `ns`, or "" if unknown."""
        if ns == self.graph.ns:
            return self.id
        node = self.path.removeprefix(ns).lstrip("|").partition("|")[0]
        return node.partition(":")[2] if self.path.startswith(ns) else ""


@dataclass(slots=True)
class Inputs:
    """The provenance of one commit of a thread."""

    reads: Reads = field(default_factory=dict)
    links: list[str] = field(default_factory=list)
    """Key prefixes in the thread."""
    writes: list[int] = field(default_factory=list)
    """The commits of the steps' store writes."""
    caller: str = ""
    """The thread that ran this one as a subagent."""
    calls: list[StoreRead] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.reads or self.links or self.writes)

    @property
    def extra(self) -> dict[str, str]:
        """The commit's `extra` metadata, which lists the store reads and writes of its steps."""
        extra = {
            STORE_WRITES: " ".join(map(str, self.writes[-WRITES_MAX:])),
            CALLING_THREAD: self.caller[:WRITER_NAME_CHARS_MAX],
        }
        kept = markers.kept_entries({name: value for name, value in extra.items() if value})
        if self.calls:
            calls = self.calls[:CALLS_MAX]
            kept[markers.STORE_READS] = " ".join(f"{point}:{count}" for point, count in calls)
        return kept

    def add_to(self, tx: AsyncTransaction, thread: str) -> None:
        """Record the links and reads in the transaction."""
        for prefix in self.links:
            tx.link(thread, prefix)
        for (namespace, agent_id, key, version), (read_at, rank) in self.reads.items():
            record = StateResult(None, version, 0, False, key, served_at=read_at)
            tx.observe(agent_id, record, namespace=namespace, rank=rank)


NO_INPUTS: Final = Inputs()


@dataclass(slots=True)
class _PendingTask:
    task: Task
    graphs: set[str]
    """The graphs, among its own and the enclosing ones, that have not committed it yet."""
    reads: Reads = field(default_factory=dict)
    writes: list[int] = field(default_factory=list)
    calls: list[StoreRead] = field(default_factory=list)
    caller: str = ""
    stored_under: str = ""
    """Once a subgraph has committed the reads: the key prefix of that commit."""


class StepInputs:
    """The tasks of one saver that have used the store. It is thread-safe."""

    def __init__(self) -> None:
        self.location: Location | None = None
        """Where the saver stores its threads. It is known before any task runs."""
        self._lock = threading.Lock()
        self._threads: dict[str, dict[str, _PendingTask]] = {}
        self._size = 0
        self._checkpoints_with_inputs: dict[tuple[str, str], None] = {}
        """The checkpoints, by thread and id, whose tasks may have inputs."""

    def add(
        self,
        task: Task,
        namespace: str,
        rows: Iterable[tuple[str, StateResult, int]],
        caller: str = "",
        call: StoreRead | None = None,
    ) -> None:
        """Record that a task used the store, and what it read: agents, records and search ranks.

        `caller` is the outermost thread that waits for the task, and `call` what got the records.
        """
        thread = task.graph.thread
        with self._lock:
            # Reinsert the thread, so that the least recently used one comes first.
            tasks = self._threads[thread] = self._threads.pop(thread, {})
            pending = tasks.get(task.id)
            if pending is None:
                pending = tasks[task.id] = _PendingTask(task, set())
                self._size += 1
            pending.graphs.update(task.checkpoints)
            if caller not in ("", thread):
                pending.caller = caller
            for checkpoint_id in task.checkpoints.values():
                self._mark_has_inputs(thread, checkpoint_id)
            if call is not None and len(pending.calls) < CALLS_MAX:
                pending.calls.append(call)
            reads, before = pending.reads, len(pending.reads)
            for agent_id, row, rank in rows:
                # Keep one read more than a commit can hold, so that it is marked as truncated.
                if len(reads) <= PROVENANCE_ENTRIES_MAX:
                    version = namespace, agent_id, row.key, row.version
                    read_at, earlier_rank = reads.get(version, (row.served_at, 0))
                    reads[version] = read_at, min(filter(None, (rank, earlier_rank)), default=0)
            self._size += len(reads) - before
            while self._size > SIZE_MAX:
                self._evict()

    def add_write(self, task: Task, commit_ts: int) -> None:
        """Record the commit of a store write, for a task that has been added."""
        with self._lock:
            if pending := self._threads.get(task.graph.thread, {}).get(task.id):
                pending.writes = [*pending.writes, commit_ts][-WRITES_MAX:]

    def peek(self, task: Task) -> Inputs:
        """Return the reads and writes of a task that no commit of its thread has recorded."""
        with self._lock:
            pending = self._threads.get(task.graph.thread, {}).get(task.id)
            return Inputs(dict(pending.reads), [], list(pending.writes)) if pending else Inputs()

    def resume(self, thread: str, checkpoint_id: str) -> None:
        """Record that tasks of a checkpoint have already run, perhaps in another process."""
        with self._lock:
            self._mark_has_inputs(thread, checkpoint_id)

    def take_for_task(self, graph: GraphKeys, checkpoint_id: str, task_id: str) -> Inputs:
        """Remove and return the inputs of a task, and of the subgraphs that it ran."""

        def is_covered(task: Task) -> bool:
            return task.id_in(graph.ns) == task_id

        prefix = graph.task_writes(checkpoint_id, task_id)
        inputs, tasks = self._take(graph, prefix, is_covered)
        if tasks:
            inputs.links.append(graph.checkpoint(checkpoint_id))
            # A subgraph's first checkpoint has no link to the enclosing graph's conversation.
            inputs.links += [
                GraphKeys(graph.thread, ns).checkpoint(outer_checkpoint_id)
                for ns, outer_checkpoint_id in tasks[0].checkpoints.items()
                if len(ns) < len(graph.ns)
            ]
        return inputs

    def take_for_checkpoint(
        self,
        graph: GraphKeys,
        checkpoint_id: str,
        parent_id: str | None,
        abandoned: Collection[str],
    ) -> Inputs:
        """Remove and return the inputs of earlier or abandoned tasks, if they get no commit."""

        def is_covered(task: Task) -> bool:
            started_from = task.checkpoints[graph.ns]
            if task.is_deferred:
                return started_from < checkpoint_id or task.id_in(graph.ns) in abandoned
            return started_from == parent_id and not task.id_in(graph.ns)

        inputs, _ = self._take(graph, graph.checkpoint(checkpoint_id), is_covered)
        if parent_id is not None and (graph.thread, parent_id) in self._checkpoints_with_inputs:
            inputs.links.append(graph.writes(parent_id))
            with self._lock:
                self._checkpoints_with_inputs.pop((graph.thread, parent_id), None)
        return inputs

    def _take(
        self, graph: GraphKeys, prefix: str, is_covered: Callable[[Task], bool]
    ) -> tuple[Inputs, list[Task]]:
        """Collect the inputs for the commit that writes the keys with `prefix`."""
        inputs, covered = Inputs(), list[Task]()
        with self._lock:
            tasks = self._threads.get(graph.thread, {})
            for pending in list(tasks.values()):
                if graph.ns not in pending.graphs or not is_covered(pending.task):
                    continue
                covered.append(pending.task)
                inputs.reads |= pending.reads
                inputs.writes += pending.writes
                inputs.calls += pending.calls
                inputs.caller = inputs.caller or pending.caller
                inputs.links += filter(None, [pending.stored_under])
                self._size -= len(pending.reads)
                # The enclosing graphs link to this commit.
                pending.reads, pending.writes, pending.calls = {}, [], []
                pending.stored_under = prefix
                pending.graphs = {ns for ns in pending.graphs if len(ns) < len(graph.ns)}
                if not pending.graphs:
                    del tasks[pending.task.id]
                    self._size -= 1
            if not tasks:
                self._threads.pop(graph.thread, None)
        return inputs, covered

    def _mark_has_inputs(self, thread: str, checkpoint_id: str) -> None:
        self._checkpoints_with_inputs[thread, checkpoint_id] = None
        if len(self._checkpoints_with_inputs) > TRACKED_CHECKPOINTS_MAX:
            del self._checkpoints_with_inputs[next(iter(self._checkpoints_with_inputs))]

    def _evict(self) -> None:
        thread = next(iter(self._threads))
        tasks = self._threads.pop(thread)
        self._size -= sum(1 + len(pending.reads) for pending in tasks.values())
        if all(pending.task.has_returned for pending in tasks.values()):
            return  # Background work records its reads with its own writes.
        _logger.warning(
            "dropped the uncommitted store reads of thread %r, because more than %d are held; its"
            " unfinished steps will be stored without them",
            thread,
            SIZE_MAX,
        )
