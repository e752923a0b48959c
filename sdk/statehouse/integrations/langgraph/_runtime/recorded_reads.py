"""Attributes the store's reads and writes to the graph step or the run that is calling it.

A read is recorded with the result of every task that waits for it, if Statehouse stores that task's
thread. Any other read is recorded with the store writes that follow it in the same run.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple
from uuid import UUID

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    NotFoundError,
    PermissionDeniedError,
    StateResult,
)
from statehouse._toolkit.cluster import Location, location_of
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import as_label, attribute_value
from statehouse.conversations.model import CALLING_THREAD, UNRECORDED
from statehouse.conversations.users import TENANT_NAMES, UNPROVEN, is_directory
from statehouse.errors import TrimmedError
from statehouse.integrations._base.fence import Fence, fence_at_last_value
from statehouse.integrations.langgraph._format.layout import BACKGROUND_TASKS, NEWEST, GraphKeys
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._format.user_field import UserField, user_id_of
from statehouse.integrations.langgraph._runtime import context, memory_managers, runs
from statehouse.integrations.langgraph._runtime.context import GraphTask, settings_of
from statehouse.integrations.langgraph._runtime.fences import FencedRun, RunUsers, run_of
from statehouse.integrations.langgraph._runtime.step_inputs import (
    Inputs,
    StepInputs,
    StoreRead,
    Task,
)
from statehouse.memories.store_layout import WRITER_NAME_CHARS_MAX

_logger = logging.getLogger("statehouse")

_TENANT_NAMES: Final = frozenset(TENANT_NAMES)


class StepName(NamedTuple):
    """How a store write names the step that made it. Each part is None if it is unknown."""

    thread_id: object = None
    node: object = None
    step: object = None


class Recorder(NamedTuple):
    """A task, and the inputs of its saver, which is ours and in the store's cluster."""

    inputs: StepInputs
    task: Task


@dataclass(frozen=True, slots=True)
class CallingStep:
    """The step that is calling the store.

    Attributes:
        name: Its thread, node and number.
        location: Where the store is.
        recorders: The tasks that wait for the call, innermost first.
        run: The innermost run, if there is one.
        tracker: The store's tracker, unless the caller is in another process.
        has_other_saver: Whether its thread is stored where reads cannot be recorded.
        checkpoint_id: Outside a task: the checkpoint of the named thread that the run follows.
        users: The ids of the users that its run names, in its config, its state or its context.
        tenants: The tenants of those users, each as NAME=VALUE.
        fences: Those of the threads that it works for.
        fenced_labels: If not None, `fences` apply only to namespaces with one of these labels.
    """

    name: StepName
    location: Location
    recorders: Sequence[Recorder] = ()
    run: runs.Run | None = None
    tracker: "Tracker | None" = None
    has_other_saver: bool = False
    checkpoint_id: str = ""
    users: Sequence[str] = ()
    tenants: Sequence[str] = ()
    fences: Sequence[Fence] = ()
    fenced_labels: frozenset[str] | None = None

    def fences_of(self, namespaces: Iterable[Sequence[str]]) -> Sequence[Fence]:
        """Return the fences that puts into these namespaces of the store must pass."""
        if self.fenced_labels is None:
            return self.fences
        labels = {attribute_value(label) for namespace in namespaces for label in namespace}
        return self.fences if self.fenced_labels & labels else ()

    def read(
        self, call: StoreRead, rows: Iterable[tuple[str, StateResult]], first_rank: int = 0
    ) -> None:
        """Note a read of the step, and the records that it got, each with its agent.

        With `first_rank`, they are the results of a search, in order.
        """
        # Skip keys that never existed: the looked-up key may contain personal data, and keys in a
        # commit's stored read set cannot be erased.
        reads = [
            (agent_id, row, first_rank and rank)
            for rank, (agent_id, row) in enumerate(rows, first_rank)
            if row.committed_at is not None
        ]
        for inputs, task in self.recorders:
            outermost = self.recorders[-1].task.graph.thread
            inputs.add(task, self.location.namespace, reads, outermost, call)
        if self.run is not None:
            is_recorded = bool(self.recorders)
            for agent_id, row, rank in reads:
                version = runs.Version(self.location, agent_id, row.key, row.version, is_recorded)
                self.run.read(version, row.served_at, rank)
        if reads and not self.recorders and self.tracker is not None:
            if self.run is None or self.has_other_saver:
                self.tracker.missed_read()
            else:
                self.run.on_unrecorded = self.tracker.missed_read

    def wrote(self, commit_ts: int | None) -> None:
        """Record the commit of a store write that `link` was called for."""
        if commit_ts is not None:
            for inputs, task in self.recorders:
                inputs.add_write(task, commit_ts)
        if self.run is not None:
            self.run.wrote()

    def names(self) -> dict[str, str]:
        """Return the `extra` metadata that names the thread's agent and the step."""
        names = self.name._asdict()
        if self.name.thread_id is not None:
            names["thread_id"] = thread_agent(self.name.thread_id)
        if self.recorders:
            task, outermost = self.recorders[0].task, self.recorders[-1].task
            if task.has_returned:
                innermost_first = sorted(task.checkpoints, key=len, reverse=True)
                names[BACKGROUND_TASKS] = " ".join(map(task.id_in, innermost_first))
            if outermost.graph.thread != task.graph.thread:
                names[CALLING_THREAD] = outermost.graph.thread
        elif self.tracker and self.tracker.has_missed_reads:
            names[UNRECORDED] = "true" if self.run is None or self.has_other_saver else None
        return {
            name: str(value)[:WRITER_NAME_CHARS_MAX].encode(errors="replace").decode()
            for name, value in names.items()
            if value is not None
        }

    def link(self, tx: AsyncTransaction) -> None:
        """Record the causes of a store write: its tasks, and the reads that no task records."""
        for recorder in self.recorders:
            self._link_task(tx, recorder)
        if self.checkpoint_id:
            graph = GraphKeys(thread_agent(self.name.thread_id), "")
            tx.link(graph.thread, graph.checkpoint(self.checkpoint_id))
        inputs = Inputs()
        for read, details in (self.run.known_reads() if self.run else {}).items():
            is_known = read.is_recorded and self.recorders
            if not is_known and read.location.cluster_id == self.location.cluster_id:
                version = read.location.namespace, read.agent_id, read.key, read.version
                inputs.reads[version] = details
        inputs.add_to(tx, "")

    def _link_task(self, tx: AsyncTransaction, recorder: Recorder) -> None:
        """Link to a task, and to those that run its subgraph."""
        inputs, task = recorder
        inputs.add(task, self.location.namespace, ())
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


class Tracker:
    """Finds the callers of one store, and knows whether any of their reads went unrecorded."""

    def __init__(self) -> None:
        self.has_missed_reads = False
        runs.follow_runs()
        memory_managers.follow_calls()

    def missed_read(self) -> None:
        """Warn, the first time."""
        if not self.has_missed_reads:
            self.has_missed_reads = True
            _logger.warning(
                "a read of StatehouseStore was not recorded, so explain and impact will not show"
                " it. Reads are recorded in graphs that have a StatehouseSaver in the store's"
                " cluster, and with the store writes of any other graph or runnable; wrap plain"
                " code in a RunnableLambda. This is logged once"
            )

    async def calling_step(self, client: AsyncStatehouse) -> CallingStep:
        """Return the step of the current context. The client must have made a call already."""
        memory_managers.follow_calls()  # LangMem may have been imported since.
        location, (run, config) = location_of(client), runs.current()
        innermost, users = context.current_task(), users_in(config)
        tasks = (innermost, *innermost.callers) if innermost else ()
        if found := _recorders(tasks, settings_of(config).get("thread_id"), location):
            recorders, waiting = zip(*found, strict=True)
            state_user = _user_in_state(waiting[0], tasks)
            if state_user is not None and state_user not in users:
                users.append(state_user)
            fenced_runs = list(map(run_of, waiting))
            settled = fenced_runs[0].users if fenced_runs[0] else RunUsers()
            users = users or _as_attributes(settled.of_context or settled.visitors)
            name, fences = _name_in(waiting[0].config), _fences_of(fenced_runs)
            tenants = tenants_in(config, settled.tenants, has_clerk=settled.has_clerk)
            step = CallingStep(
                name, location, recorders, run, self, users=users, tenants=tenants, fences=fences
            )
            if any(task.is_running for task in waiting):
                return step
            return replace(step, fenced_labels=own_labels(name.thread_id, users))
        has_saver = context.has_saver(config)
        step = CallingStep(_name_in(config), location, (), run, self, has_saver, users=users)
        if run is not None and not has_saver and step.name.thread_id is not None:
            step = await _with_named_thread(client, step, run)
        in_context = _as_attributes(ids_in_context(config, user_metadata()))
        if not step.checkpoint_id:  # A stored thread has its own user, and the write links it.
            users = users or in_context
        if not users:
            return step
        of_context, has_clerk = context_tenants(config, users, {} if step.checkpoint_id else None)
        tenants = tenants_in(config, of_context, has_clerk=has_clerk)
        return replace(step, users=users, tenants=tenants)


def own_labels(thread_id: object, users: Iterable[str]) -> frozenset[str]:
    """Return the `fenced_labels` of work that has outlived its node.

    That may be a worker which the first customer's node started, and which now serves everyone. So
    only a namespace that names the run's user or thread counts as that run's, as
    `("memories", "u1")` does for the user u1.
    """
    return frozenset([attribute_value(str(thread_id)), *users])


async def _with_named_thread(
    client: AsyncStatehouse, step: CallingStep, run: runs.Run
) -> CallingStep:
    """Add the checkpoint and the fence of the thread that a job's config names."""
    agent_id = thread_agent(step.name.thread_id)
    thread = step.location, agent_id
    if (latest := run.checkpoints.get(thread)) is None:
        latest = run.checkpoints[thread] = await latest_checkpoint(client, agent_id)
    checkpoint_id, fence = latest
    if fence is not None and checkpoint_id:
        # The checkpoint is read again after every graph that the job runs, such as LangMem's
        # extractor. The first fence stays: the thread may have been erased and begun anew since.
        fence = run.fences.setdefault(thread, fence)
    return replace(step, checkpoint_id=checkpoint_id, fences=[fence] if fence else [])


async def latest_checkpoint(client: AsyncStatehouse, thread: str) -> tuple[str, Fence | None]:
    """Return a thread's latest checkpoint id, or "", and the fence of a job that names it."""
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        newest = await client.get_state(thread, NEWEST)
        checkpoint_id = newest.value if isinstance(newest.value, str) else ""
        return checkpoint_id, await fence_at_last_value(client, thread, newest)
    return "", None


def _fences_of(waiting: Iterable[FencedRun | None]) -> list[Fence]:
    """Return the fences of the runs that wait for a step, of which the first is its own."""
    fenced_runs = list(filter(None, waiting))
    fences = [run.fence for run in fenced_runs]
    if fenced_runs:
        fences += [fence for fence in fenced_runs[0].callers if fence not in fences]
    return fences


def _name_in(config: runs.Config) -> StepName:
    thread_id, metadata = settings_of(config).get("thread_id"), config.get("metadata") or {}
    return StepName(thread_id, metadata.get("langgraph_node"), metadata.get("langgraph_step"))


def users_in(config: runs.Config) -> list[str]:
    """Return the ids of the users that a config names, as attributes have them."""
    metadata, settings = config.get("metadata") or {}, settings_of(config)
    given = (metadata.get(name, settings.get(name)) for name in user_metadata())
    return [attribute_value(text) for text in map(_id_text, given) if text]


def context_tenants(
    config: runs.Config, user_ids: Iterable[str], stored: Mapping[str, object] | None
) -> tuple[dict[str, str], bool]:
    """Decide which tenants of its `context=` a run records, in its thread and in its memories.

    A clerk's tenant may be the customer's, or the operator's own. So it adds nothing to a stored
    thread. But a new one has no better evidence to tell two tenants' customers apart.

    Args:
        config: The run's config.
        user_ids: The users that the run records, as attributes have them.
        stored: The metadata of the checkpoint that it continues, or None if there is none.

    Returns:
        The tenants by name, and whether they came with a clerk: a user who is not recorded.
    """
    tenants = ids_in_context(config, TENANT_NAMES)
    in_context = _as_attributes(ids_in_context(config, user_metadata()))
    has_clerk = not set(user_ids).issuperset(in_context)
    if has_clerk and stored is not None and not tenants.items() <= stored.items():
        return {}, has_clerk
    return tenants, has_clerk


def tenants_in(
    config: runs.Config, of_context: Mapping[str, str], *, has_clerk: bool = False
) -> list[str]:
    """Return a run's tenants as NAME=VALUE. As for its thread, those in its config come first."""
    given = {**settings_of(config), **(config.get("metadata") or {})}
    if not of_context and _TENANT_NAMES.isdisjoint(given):
        return []
    tenants = []
    for name in TENANT_NAMES:
        if text := _id_text(given.get(name)):
            tenants.append(f"{name}={attribute_value(text)}")
        elif text := of_context.get(name):
            mark = UNPROVEN if has_clerk or is_directory(name, text) else ""
            tenants.append(f"{mark}{name}={attribute_value(text)}")
    return tenants


def _id_text(value: object) -> str | None:
    return str(value) if isinstance(value, UUID) else as_label(value)


def ids_in_context(config: runs.Config, names: Iterable[str]) -> dict[str, str]:
    """Return the ids in some fields of a run's `context=`, by name. No other field is read."""
    ids = {name: user_id_of(context.context_field(config, name)) for name in names}
    return {name: user_id for name, user_id in ids.items() if user_id}


def _as_attributes(users: Mapping[str, str]) -> list[str]:
    return [attribute_value(user_id) for user_id in users.values()]


def _user_in_state(task: GraphTask, enclosing: Sequence[GraphTask]) -> str | None:
    """Return the id that the saver's user field had when a task began, if any.

    If the task's own graph has none, the enclosing graphs of the same thread are tried.
    """
    user_field = getattr(task.saver, "_user_field", None)
    if not isinstance(user_field, UserField):
        return None
    for candidate in (task, *enclosing):
        if candidate.thread_id != task.thread_id:
            continue
        user_id = user_id_of(user_field.value_in(candidate.state_value(user_field.channel)))
        if user_id is not None:
            return attribute_value(user_id)
    return None


def _recorders(
    tasks: Sequence[GraphTask], thread_id: object, store: Location
) -> list[tuple[Recorder, GraphTask]]:
    """Return the innermost task of each thread that waits for a call that names `thread_id`."""
    found: list[tuple[Recorder, GraphTask]] = []
    covered: set[str] = set()
    for task in tasks:
        # The saver may be a proxy of ours, as under LangGraph's Agent Server.
        inputs = getattr(task.saver, "_step_inputs", None)
        if not isinstance(inputs, StepInputs):
            continue
        # Versions and commit numbers mean nothing in another cluster.
        if inputs.location is None or inputs.location.cluster_id != store.cluster_id:
            continue
        # A worker keeps the context of the node that started it, while it serves other threads.
        if not task.is_running and task.thread_id != thread_id:
            break
        # A subgraph's task already stands for the tasks that enclose it.
        if not covered.issuperset(task.checkpoints.values()):
            covered.update(task.checkpoints.values())
            found.append((Recorder(inputs, stored_task(task)), task))
    return found


def stored_task(task: GraphTask) -> Task:
    """Return where a task's result will be stored."""
    names = {"thread_id": task.thread_id, "checkpoint_ns": max(task.checkpoints, key=len)}
    return Task(
        graph=GraphKeys.of({"configurable": names}),
        id=task.id,
        path=task.path,
        checkpoints=task.checkpoints,
        is_deferred=task.durability == "exit",
        has_returned=not task.is_running,
    )
