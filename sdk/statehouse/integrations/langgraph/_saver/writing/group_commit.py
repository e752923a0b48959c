"""Commits the results of a step's tasks together with the checkpoint that applies them.

LangGraph starts `aput_writes` just before the `aput` of the next checkpoint, but calls `aput` only
once the previous one has returned. A task's result therefore waits for that previous call, if it is
in flight, and then for one iteration of the event loop. There is no timer, and no call returns
before its own data is durable. See docs/design/integrations.md#one-commit-per-langgraph-step.
"""

import asyncio
from collections.abc import Hashable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import unquote

from statehouse.integrations.langgraph._format.layout import GraphKeys, Packed
from statehouse.integrations.langgraph._runtime.step_inputs import Inputs
from statehouse.integrations.langgraph._saver.records import pack_records
from statehouse.integrations.langgraph._saver.writing.writer import is_error_or_interrupt

# Limits that leave space for chunks and deletes in a checkpoint's transaction.
RESULTS_MAX: Final = 100
RESULT_BYTES_MAX: Final = 250_000
CHANNELS_MAX: Final = 200


@dataclass(slots=True, eq=False)
class TaskResult:
    """The writes of a completed task, which the next checkpoint may commit."""

    reason: str
    key: str
    record: bytes
    checkpoint: "CheckpointCommit | None" = None
    """The checkpoint commit that includes this result."""

    @property
    def task_id(self) -> str:
        """The task, whose id is part of the key."""
        return unquote(self.key.rsplit("/", 2)[1])


@dataclass(slots=True, eq=False)
class CheckpointCommit:
    """A call of `aput` that is in progress."""

    graph: GraphKeys
    results: list[TaskResult] = field(default_factory=list)
    is_committed: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    stop_waiting: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the results that wait for the next checkpoint must be sent."""

    def add(self, result: TaskResult) -> bool:
        """Include a result if it fits, and return whether it does."""
        size_bytes = sum(len(each.record) for each in (*self.results, result))
        if size_bytes > RESULT_BYTES_MAX or len(self.results) == RESULTS_MAX:
            return False
        result.checkpoint = self
        self.results.append(result)
        return True


def task_result(reason: str, packed: Sequence[Packed], task_path: str) -> TaskResult | None:
    """Pack a task's writes for a group commit. Returns None if they need their own commit."""
    first = packed[0]  # Errors and interrupts come first.
    # Writes without a path belong to no node, and LangGraph stores them repeatedly.
    if not task_path or is_error_or_interrupt(first.key) or len(first.data) > RESULT_BYTES_MAX:
        return None
    return TaskResult(reason, first.key, pack_records([first])[first.key])


def takes_results(metadata: Mapping[str, Any], channels: Sized, inputs: Inputs) -> bool:
    """Return whether a checkpoint's commit may include the results of tasks."""
    # A checkpoint with inputs links to its tasks' commits, so those must be separate.
    return metadata.get("source") == "loop" and not inputs and len(channels) <= CHANNELS_MAX


class GroupCommit:
    """The asyncio writes of one saver that are in progress. Several event loops may share it.

    A `step` identifies the results that one checkpoint may take.
    """

    def __init__(self) -> None:
        self._checkpoints: dict[Hashable, CheckpointCommit] = {}
        """The latest `aput` call of each LangGraph thread, by (event loop, thread)."""
        self._results: dict[Hashable, list[TaskResult]] = {}
        self._writes: dict[Hashable, set[asyncio.Event]] = {}
        """The calls of `aput_writes` of each graph. Each event is set when its call ends."""

    @contextmanager
    def writing(self, graph: GraphKeys) -> Iterator[None]:
        """Track a call of `aput_writes`."""
        key, ended = (asyncio.get_running_loop(), graph), asyncio.Event()
        calls = self._writes.setdefault(key, set())
        calls.add(ended)
        try:
            yield
        finally:
            ended.set()
            calls.remove(ended)
            if not calls:
                del self._writes[key]

    async def wait_for_writes(self, graph: GraphKeys) -> None:
        """Wait for the calls of `aput_writes` that have started, as the PostgreSQL saver does.

        A cancelled run may still have writes in flight. Resuming before they commit reruns nodes.
        """
        self.flush(graph.thread)
        for ended in list(self._writes.get((asyncio.get_running_loop(), graph), ())):
            await ended.wait()

    async def offer(self, graph: GraphKeys, step: Hashable, result: TaskResult | None) -> bool:
        """Wait for the next checkpoint, and return whether it has committed the result.

        Writes that need their own commit pass None. They wait too, which preserves commit order.
        """
        loop = asyncio.get_running_loop()
        step_results = [] if result is None else self._results.setdefault((loop, step), [])
        if result is not None:
            step_results.append(result)
        try:
            previous = self._checkpoints.get((loop, graph.thread))
            if previous is not None and previous.graph == graph:
                await previous.stop_waiting.wait()
            await asyncio.sleep(0)
        finally:
            if result is not None:
                step_results.remove(result)
                if not step_results:
                    del self._results[loop, step]
        if result is None or result.checkpoint is None:
            return False
        await result.checkpoint.ended.wait()
        return result.checkpoint.is_committed

    def flush(self, thread: str) -> None:
        """Send a thread's waiting results, so that they precede the commits of a new (sub)graph."""
        if checkpoint := self._checkpoints.get((asyncio.get_running_loop(), thread)):
            checkpoint.stop_waiting.set()

    @contextmanager
    def checkpoint(self, graph: GraphKeys) -> Iterator[CheckpointCommit]:
        """Track a call of `aput`. If the block raises, its results commit on their own."""
        self.flush(graph.thread)
        key = asyncio.get_running_loop(), graph.thread
        checkpoint = self._checkpoints[key] = CheckpointCommit(graph)
        try:
            yield checkpoint
            checkpoint.is_committed = True
        finally:
            checkpoint.ended.set()
            checkpoint.stop_waiting.set()
            if self._checkpoints.get(key) is checkpoint:
                del self._checkpoints[key]

    def take(self, checkpoint: CheckpointCommit, step: Hashable) -> list[TaskResult]:
        """Add the waiting results that fit to a checkpoint, and return all its results."""
        for result in self._results.get((asyncio.get_running_loop(), step), ()):
            if result.checkpoint is None:
                checkpoint.add(result)
        return checkpoint.results
