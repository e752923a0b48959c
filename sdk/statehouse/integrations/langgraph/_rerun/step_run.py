"""Runs one attempt of a past task, in a copy of its graph in which no other task can run."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

from langchain_core.messages import HumanMessage, ToolMessage
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.checkpoint.base import CheckpointTuple

from statehouse import InvalidRequestError
from statehouse._toolkit.reruns import Past
from statehouse._values.http_errors import safe_repr
from statehouse.integrations.langgraph._format import layout
from statehouse.integrations.langgraph._format.user_field import user_id_of
from statehouse.integrations.langgraph._rerun import outcome
from statehouse.integrations.langgraph._rerun.graphs import TestedGraph, not_live
from statehouse.integrations.langgraph._rerun.isolation import StepSaver, ToolGuard
from statehouse.integrations.langgraph._rerun.memories import Memories, Names, StepStore, Values
from statehouse.integrations.langgraph._rerun.outcome import Write
from statehouse.integrations.langgraph._rerun.recorded import NO_TASK, Attempt, Superstep
from statehouse.integrations.langgraph._rerun.results import StepRerun
from statehouse.integrations.langgraph._runtime import context, gates
from statehouse.integrations.langgraph._saver import unstored
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.saver import StatehouseSaver
from statehouse.integrations.langgraph._store.store import diverted_to

_LANGGRAPH_FIELDS: Final = ("source", "step", "parents", "writes", layout.DELTA_COUNTERS)


@dataclass(slots=True)
class Setup:
    """What all steps of one call of `rerun_steps` share. See there for the options."""

    saver: StatehouseSaver
    store: Any
    graphs: Mapping[str, TestedGraph]
    follow: frozenset[str]
    live: frozenset[str]
    replaced: Values
    config: Mapping[str, Any] | Callable[[StepRerun], Mapping[str, Any]] | None
    context: Any
    used: set[Names] = field(default_factory=set)
    """The replaced memories that a step has read."""
    followed: set[str] = field(default_factory=set)
    """The nodes in `follow` that have run."""


@dataclass(slots=True)
class Task:
    """An attempt to run again, with what `Superstep.following` returns for it."""

    result: StepRerun
    step: Superstep
    attempt: Attempt
    followers: Sequence[Attempt] = ()
    last_step: int | None = None

    @property
    def attempts(self) -> list[Attempt]:
        """Its own attempt, and those that follow."""
        return [self.attempt, *self.followers]


class StepRun:
    """One run of a task. Call `memories.load_writes`, and then `invoke` or `ainvoke`."""

    def __init__(self, setup: Setup, task: Task, saved: CheckpointTuple, pasts: list[Past]) -> None:
        """`pasts` are those of `task.attempts`, in the order of their commits."""
        self._setup, self._task, self._saved, self._past = setup, task, saved, pasts[-1]
        self._tested, self._codec = setup.graphs[task.step.subgraph], Codec(setup.saver.serde)
        self._saver = StepSaver(setup.saver, saved, self._past)
        self.memories = Memories(pasts, task.step.record, setup.replaced)
        store = setup.store and StepStore(setup.store, self.memories, self._past)
        self._graph = gates.with_storage(self._tested.gated, self._saver, store)
        self._place = task.attempt.place
        self._admitted: dict[str, tuple[int, bool, int, str]] = {}
        """The ids of the tasks that have run, each with a key that sorts as LangGraph does."""

    def invoke(self) -> None:
        """Run the task, and fill in its result."""
        arguments = self._arguments()
        with self._isolated():
            if self._needs_task_ids:
                self._restore_tasks(self._graph.get_state(arguments["config"]).tasks)
            self._graph.invoke(None, **arguments)

    async def ainvoke(self) -> None:
        """The asyncio version of `invoke`."""
        arguments = self._arguments()
        with self._isolated():
            if self._needs_task_ids:
                self._restore_tasks((await self._graph.aget_state(arguments["config"])).tasks)
            await self._graph.ainvoke(None, **arguments)

    # -- Before it runs

    def _arguments(self) -> dict[str, Any]:
        """Return the arguments of `invoke`, or refuse the step."""
        setup, result, thread_id = self._setup, self._task.result, self._task.result.thread_id
        for attempt in self._task.attempts:
            if _has_tool_results(attempt.place.node, self._writes_of(attempt)):
                self._check_live(attempt.place.node, "tools")
        metadata, result.config = self._stored_config()
        given = setup.config(result) if callable(setup.config) else setup.config
        given = settings_in(given)
        run_context = setup.context(result) if callable(setup.context) else setup.context
        self._check_given([*result.config, *given], run_context)
        self._check_user(run_context)
        self._restore_command()
        settings = {**result.config, **given, "thread_id": thread_id}
        config = {
            "configurable": gates.with_gatekeeper(settings, self._admit),
            "metadata": metadata,
            "callbacks": [ToolGuard(self._check_live)],
        }
        stop = None if setup.follow else [self._place.node]
        return {"config": config, "context": run_context, "interrupt_after": stop}

    def _stored_config(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the metadata of its run, and that with the users which only our record has."""
        step, metadata = self._task.step, dict(self._saved.metadata)
        # If a run has resumed the task, only the next checkpoint has that run's config.
        if step.next and self._task.attempt.is_completed:
            step = step.next
            if layout.LARGE_METADATA not in step.record.value["values"]:
                metadata = step.metadata
        metadata = {name: part for name, part in metadata.items() if name not in _LANGGRAPH_FIELDS}
        record = step.record.value
        users = {name: text for name, text in record.get(layout.CONTEXT_USERS, {}).items() if text}
        users |= {name: UUID(text) for name, text in record.get(layout.UUID_USERS, {}).items()}
        return metadata, users | metadata

    def _check_given(self, settings: list[str], run_context: object) -> None:
        names = self._task.attempt.header.get(layout.UNSTORED, ())
        schema = self._graph.context_schema
        if isinstance(run_context, dict) and schema and names:
            run_context = schema(**run_context)  # As LangGraph does, which adds the defaults.
        own_settings = context.settings_of(self._graph.config or {})
        if missing := unstored.missing_names(names, [*settings, *own_settings], run_context):
            options = sorted({f"{name.partition('.')[0]}=" for name in missing})
            raise self._past.refuse(
                f"its run had values that are not stored ({', '.join(missing)}); pass them as"
                f" {' and '.join(options)}"
            )
        if unstored.MORE in names:
            self._past.note_approximate("its run had too many config or context values to check")
        for name in unstored.defaulted_names(names, run_context):
            self._past.note_approximate(f"{name} has its default, but its run had another value")

    def _check_user(self, run_context: object) -> None:
        """One `context` for all threads is right for only one customer's."""
        for name, stored in self._task.result.config.items():
            is_user = name in self._task.step.record.value.get(layout.CONTEXT_USERS, {})
            given = user_id_of(context.field_of(run_context, name)) if is_user else None
            if given not in (None, user_id_of(stored)):
                self._past.note_approximate(f"context.{name} is not the one that its run had")

    def _restore_command(self) -> None:
        """Apply again the `update` of each `Command` that had resumed the run by then."""
        own, updates = self._task.attempt, dict[int, Write]()
        for attempt in self._task.step.attempts:
            # LangGraph commits concurrently, but no `Command` follows a task's result.
            if attempt.task_id == NO_TASK and (
                own.is_completed or attempt.commit_ts < own.commit_ts
            ):
                indexes = [write.idx for write in attempt.writes]
                updates |= dict(zip(indexes, self._writes_of(attempt), strict=True))
        self._saver.pending += [(NO_TASK, *updates[idx]) for idx in sorted(updates) if idx >= 0]

    @property
    def _needs_task_ids(self) -> bool:
        attempt, step = self._task.attempt, self._task.step
        has_answers = any(write.channel == layout.RESUME for write in attempt.writes)
        has_siblings = any(each.task_id not in (attempt.task_id, NO_TASK) for each in step.attempts)
        return (
            has_answers or not attempt.header["path"] or bool(self._setup.follow and has_siblings)
        )

    def _restore_tasks(self, tasks: Sequence[Any]) -> None:
        """Give the task the answers to its interrupts, and those beside it their old results."""
        own = self._task.attempt
        places = {task.id: gates.place_of(task.name, task.path) for task in tasks}
        ids = {place: task_id for task_id, place in places.items()}
        # An imported task may have no path.
        self._place = places.get(own.task_id, own.place)
        for attempt in self._task.step.attempts:
            task_id = ids.get(places.get(attempt.task_id, attempt.place))
            if task_id is None:
                continue
            writes = [(task_id, *write) for write in self._writes_of(attempt)]
            if attempt is own:
                self._saver.pending += [write for write in writes if write[1] == layout.RESUME]
            elif attempt.is_completed and attempt.task_id != own.task_id and self._task.followers:
                self._saver.pending += writes

    def _writes_of(self, attempt: Attempt) -> list[Write]:
        return [(write.channel, self._codec.loads(*write.value)) for write in attempt.writes]

    # -- While it runs

    def _admit(self, task: gates.Arrival) -> bool:
        self._past.check_running()
        name, last_step = self._task.step.name_of(task.place.node), self._task.last_step
        if task.step == self._saved.metadata["step"] + 1:
            if task.place != self._place:
                return False
            self._task.result.question = _question_in(task.input) or _question_in(
                self._saved.checkpoint["channel_values"]
            )
        elif name not in self._setup.follow or self._past.failure is not None:
            return False
        elif last_step is not None and task.step > last_step:
            self._past.note_approximate(f"its run had stopped before {name}")
            return False
        else:
            self._setup.followed.add(name)
        if name in self._setup.live:
            self._past.live[name] = None
        else:
            task.divert_functions(lambda *_, **__: self._check_live(task.place.node, "a @task"))
        node, send = task.place
        self._admitted[task.task_id] = task.step, send is not None, send or 0, node
        return True

    def _check_live(self, node: str, what: str) -> None:
        if (name := self._task.step.name_of(node)) not in self._setup.live:
            raise self._past.refuse(not_live(name, what))

    @contextmanager
    def _isolated(self) -> Iterator[None]:
        """Give the block the past through every store and client, and record its outcome."""
        # If a node of another graph has called `rerun_steps`, its saver and store must stay out.
        token, error = var_child_runnable_config.set(None), None
        try:
            with self._past.active(), diverted_to(self.memories.batch):
                yield
        except Exception as raised:  # A node's error is also among its writes.
            error = raised
        finally:
            var_child_runnable_config.reset(token)
            self.memories.finish()
        self._finish(error)

    # -- Afterwards

    def _finish(self, error: Exception | None) -> None:
        task, past, results = self._task, self._past, self._saver.results
        if not self._admitted:
            cause = f": {safe_repr(error)}" if error else ""
            past.refuse(f"this graph would not run {task.result.node} on its checkpoint{cause}")
        if past.failure is None:
            ran = sorted(self._admitted, key=self._admitted.__getitem__)
            after = [write for task_id in ran for write in results.get(task_id, ())]
            if error is not None and not results.keys() >= self._admitted.keys():
                after.append((layout.ERROR, safe_repr(error)))
            self._compare(after)
            seen = self._saved.checkpoint["versions_seen"]
            for doubt in self._tested.doubts(self._place.node, seen):
                past.note_approximate(doubt)
        self._setup.used |= self.memories.used
        past.report(task.result, None)

    def _compare(self, after: list[Write]) -> None:
        result, memories = self._task.result, self.memories
        before = [write for attempt in self._task.attempts for write in self._writes_of(attempt)]
        result.before, result.after = (
            outcome.outcome_of(writes, memories.labelled(put), self._tested.tool_nodes)
            for writes, put in ((before, memories.written_before), (after, memories.written))
        )
        outcome.without_middleware_edges(result.before, result.after)
        # LangGraph saves in the background, and tasks share their state's objects.
        for channel in sorted(self._saver.edited) if result.before != result.after else ():
            self._past.note_approximate(f"{channel} is edited in place, so its record may be off")


def settings_in(config: object) -> Mapping[str, Any]:
    """Check the `config` of `rerun_steps`, which may also have the shape that `invoke` takes."""
    if isinstance(config, Mapping) and config.keys() == {"configurable"}:
        config = config["configurable"]
    if not isinstance(config, Mapping | None) or "configurable" in (config or ()):
        raise InvalidRequestError(
            "config takes only the values of `configurable`; pass a dict of them, or a function"
            " that returns it"
        )
    return config or {}


def _has_tool_results(node: str, writes: list[Write]) -> bool:
    """Return whether a node answered tool calls that it had not made itself.

    A middleware does that without running a tool, as when a reviewer rejects a call.
    """
    messages = [message for write in writes for message in outcome.messages_in(*write) or ()]
    own = {call["id"] for message in messages for call in getattr(message, "tool_calls", ())}
    answered = {message.tool_call_id for message in messages if isinstance(message, ToolMessage)}
    return bool(answered - own) and not outcome.is_middleware(node)


def _question_in(state: Any) -> str:
    is_dict = isinstance(state, Mapping)
    messages = state.get("messages") if is_dict else getattr(state, "messages", None)
    newest_first = reversed(messages) if isinstance(messages, list) else ()
    return next((str(each.text) for each in newest_first if isinstance(each, HumanMessage)), "")
