"""Holds the model calls of one run, until the saver commits each with the result of its step.

They belong to the run and not to its thread. So what an abandoned run leaves behind is never
committed by a later one, which may follow an erasure.
"""

import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from statehouse.integrations.langgraph._format.requests import Caller, CallLocation, Part, size_of
from statehouse.integrations.langgraph._runtime import runs
from statehouse.integrations.langgraph._runtime.step_inputs import Task

_HELD_CHARS_MAX: Final = 64 << 20
"""A run with `durability="exit"` holds all its calls until it ends."""


@dataclass(slots=True, eq=False)
class ModelCall:
    """One call of a chat model.

    Attributes:
        task: The task whose step has the call.
        node: Where it was made, such as `model`, or `tools > model` in a subgraph.
        run_id: LangChain's id for the call.
        parts: The request, followed by examples of its differences from the thread. Empty if the
            request cannot be recorded.
        differences: How many messages differ from the thread, by `DifferenceKind`. None if the
            state had no messages.
        reply: The parts of its reply. Empty if there is none yet, or it cannot be recorded.
    """

    task: Task
    node: str
    run_id: UUID
    parts: list[Part] = field(default_factory=list)
    differences: Mapping[str, int] | None = None
    reply: list[Part] = field(default_factory=list)


class PendingCalls:
    """The calls of a run that no commit has stored yet. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: list[ModelCall] = []
        self._parts: dict[Part, Part] = {}
        """One copy of each part, because most of a request repeats the one before."""
        self._size_chars = 0
        self._is_committed: dict[str, bool] = {}
        """By task: True once it has a commit of its own, and False once the run has abandoned it.

        Whichever comes first takes its calls, so that they are not recorded twice.
        """
        self.is_thread_marked = False
        """Whether a commit of the run has said in the thread's attributes that it has records."""
        self.before_run: dict[Caller, CallLocation | None] = {}
        """For each caller that the run has recorded, its last call before the run, if any."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, call: ModelCall) -> None:
        """Hold a call. If too much is held, it loses its request."""
        with self._lock:
            call.parts = self._hold(call.parts)
            self._calls.append(call)

    def add_reply(self, run_id: UUID, parts: Sequence[Part]) -> None:
        """Give a call its reply, unless the call was committed already or too much is held."""
        with self._lock:
            for call in reversed(self._calls):
                if call.run_id == run_id:
                    call.reply = self._hold(parts)
                    return

    def _hold(self, parts: Sequence[Part]) -> list[Part]:
        """Return the held copies of some parts, or none if they do not fit. It needs the lock."""
        size_chars = size_of(part for part in parts if part not in self._parts)
        if self._size_chars + size_chars > _HELD_CHARS_MAX:
            return []
        self._size_chars += size_chars
        return [self._parts.setdefault(part, part) for part in parts]

    def of_task(self, ns: str, task_id: str) -> list[ModelCall]:
        """Return the calls of a task in graph `ns`, and any that its subgraphs have left.

        A node that hands over to its parent graph with a `Command` has no commit of its own.
        """
        with self._lock:
            calls = [call for call in self._calls if call.task.id_in(ns) == task_id]
            is_deferred = any(call.task.is_deferred for call in calls)
            if is_deferred and not self._is_committed.setdefault(task_id, True):
                return []
            return calls

    def abandon_unfinished(self, ns: str, checkpoint_id: str) -> set[str]:
        """Return the tasks with calls that a run leaves unfinished as it exits at this checkpoint.

        With `durability="exit"`, LangGraph never commits a task that ends after that.
        """
        with self._lock:
            task_ids = {
                call.task.id_in(ns)
                for call in self._calls
                if call.task.is_deferred and call.task.checkpoints.get(ns) == checkpoint_id
            }
            unfinished = filter(runs.is_unfinished, task_ids)
            return {each for each in unfinished if not self._is_committed.setdefault(each, False)}

    def of_checkpoint(
        self, ns: str, checkpoint_id: str, abandoned: Collection[str]
    ) -> list[ModelCall]:
        """Return the calls that led to a checkpoint, if their tasks get no commits of their own."""
        calls = []
        with self._lock:
            for call in self._calls:
                started_from = call.task.checkpoints.get(ns)
                is_earlier = call.task.is_deferred and started_from and started_from < checkpoint_id
                if is_earlier or call.task.id_in(ns) in abandoned:
                    calls.append(call)
        return calls

    def remove(self, calls: Sequence[ModelCall]) -> None:
        """Forget calls that were committed or dropped."""
        done = set(calls)
        with self._lock:
            self._calls = [call for call in self._calls if call not in done]
            if not self._calls:
                self._parts, self._size_chars = {}, 0
