"""Attributes the store's reads and writes to the graph step that is calling it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from langchain_core.runnables.config import var_child_runnable_config

from statehouse import AsyncStatehouse, AsyncTransaction, StateResult
from statehouse.integrations._base.bridge import location_of
from statehouse.integrations.langgraph.layout import BACKGROUND_TASKS, GraphKeys
from statehouse.integrations.langgraph.step_inputs import Inputs, StepInputs, Task
from statehouse.integrations.langgraph.store_layout import WRITER_NAME_CHARS_MAX
from statehouse.integrations.langgraph.thread_ids import thread_agent


class StepName(NamedTuple):
    """How a store write names the step that made it. Each part is None if it is unknown."""

    thread_id: object = None
    node: object = None
    step: object = None


@dataclass(frozen=True, slots=True)
class CallingStep:
    """The step that is calling the store. Outside a graph, it records nothing.

    Attributes:
        name: Its thread, node and number.
        namespace: The store's namespace.
        recorder: The saver's inputs and the task, if the saver is ours and in the store's cluster.
    """

    name: StepName
    namespace: str = ""
    recorder: tuple[StepInputs, Task] | None = None

    def read(self, rows: Iterable[tuple[str, StateResult]], first_rank: int = 0) -> None:
        """Note the records that the step read, each with its agent.

        With `first_rank`, they are the results of a search, in order.
        """
        if self.recorder is not None:
            inputs, task = self.recorder
            # Skip keys that never existed: the looked-up key may contain personal data, and keys
            # in a commit's stored read set cannot be erased.
            reads = [
                (agent_id, row, first_rank and rank)
                for rank, (agent_id, row) in enumerate(rows, first_rank)
                if row.committed_at is not None
            ]
            inputs.add(task, self.namespace, reads)

    def wrote(self, commit_ts: int | None) -> None:
        """Record the commit of a store write that `link` was called for."""
        if self.recorder is not None and commit_ts is not None:
            inputs, task = self.recorder
            inputs.add_write(task, commit_ts)

    def names(self) -> dict[str, str]:
        """Return the `extra` metadata that names the thread's agent and the step."""
        names = self.name._asdict()
        if self.name.thread_id is not None:
            names["thread_id"] = thread_agent(self.name.thread_id)
        if self.recorder is not None and (task := self.recorder[1]).has_returned:
            innermost_first = sorted(task.checkpoints, key=len, reverse=True)
            names[BACKGROUND_TASKS] = " ".join(map(task.id_in, innermost_first))
        return {
            name: str(value)[:WRITER_NAME_CHARS_MAX].encode(errors="replace").decode()
            for name, value in names.items()
            if value is not None
        }

    def link(self, tx: AsyncTransaction) -> None:
        """Name the step, and those that run its subgraph, as the causes of a store write."""
        if self.recorder is None:
            return
        inputs, task = self.recorder
        inputs.add(task, self.namespace, ())
        namespace = None if inputs.location is None else inputs.location.namespace
        for ns, checkpoint_id in task.checkpoints.items():
            graph, task_id = GraphKeys(task.graph.thread, ns), task.id_in(ns)
            if task_id:
                tx.link(
                    graph.thread, graph.task_writes(checkpoint_id, task_id), namespace=namespace
                )
            if task.has_returned:
                tx.link(graph.thread, graph.checkpoint(checkpoint_id), namespace=namespace)
        if task.has_returned:
            # No commit of the thread will record what the background work read.
            Inputs(inputs.peek(task).reads).add_to(tx, task.graph.thread)


def calling_step(client: AsyncStatehouse) -> CallingStep:
    """Return the step of the current context. The client must have made a call already."""
    config: Any = var_child_runnable_config.get() or {}
    settings, metadata = config.get("configurable", {}), config.get("metadata", {})
    name = StepName(
        settings.get("thread_id"), metadata.get("langgraph_node"), metadata.get("langgraph_step")
    )
    inputs = getattr(settings.get("__pregel_checkpointer"), "step_inputs", None)
    cluster_id, namespace = location_of(client)
    # Versions and commit numbers mean nothing in another cluster.
    location = inputs.location if isinstance(inputs, StepInputs) else None
    if inputs is None or location is None or location.cluster_id != cluster_id:
        return CallingStep(name)
    task = _task_of(settings)
    return CallingStep(name, namespace, None if task is None else (inputs, task))


def _task_of(settings: Mapping[str, Any]) -> Task | None:
    task_id, checkpoint_map = settings.get("__pregel_task_id"), settings.get("checkpoint_map")
    if not task_id or not checkpoint_map or settings.get("thread_id") is None:
        return None
    # A function's `@task` has its own checkpoint namespace, but is stored with its caller's
    # checkpoint.
    by_id = {checkpoint_map[ns]: ns for ns in sorted(checkpoint_map, key=len, reverse=True)}
    checkpoints = {ns: checkpoint_id for checkpoint_id, ns in by_id.items()}
    names = {"thread_id": settings["thread_id"], "checkpoint_ns": max(checkpoints, key=len)}
    return Task(
        graph=GraphKeys.of({"configurable": names}),
        id=task_id,
        path=settings.get("checkpoint_ns", ""),
        checkpoints=checkpoints,
        is_deferred=settings.get("__pregel_durability") == "exit",
        # `__pregel_send` is the `extend` of the task's writes, which are empty until it returns.
        has_returned=bool(getattr(settings.get("__pregel_send"), "__self__", None)),
    )
