"""Checks that the installed LangGraph behaves as `context`, `runs` and `gates` expect.

It runs a small graph in memory, and compares what those modules report with what is true.
The behavior decides, not the version number, since even a patch release may change private parts.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context
from importlib import import_module
from importlib.metadata import version
from typing import Any, Final, TypedDict

from langgraph.checkpoint.memory import InMemorySaver

from statehouse import AsyncStatehouse, StatehouseError
from statehouse._shared.extras import FRAMEWORK_VERSIONS, upgrade_advice
from statehouse._toolkit.views import run_blocking
from statehouse.integrations.langgraph._format.layout import BRANCH, START
from statehouse.integrations.langgraph._runtime import context, gates, runs

SUPPORTED_VERSIONS: Final = "langgraph" + FRAMEWORK_VERSIONS["langgraph"]["langgraph"]
"""The requirement of the `langgraph` extra."""

_NAME: Final = "statehouse-runtime-check"

_has_passed = threading.Event()
_have_gates_passed = threading.Event()


class _State(TypedDict):
    text: str


class _Probe(InMemorySaver):
    """The graph's saver and its node. It notes what each of them sees."""

    def __init__(self) -> None:
        super().__init__()
        # LangGraph may use a shallow copy of a saver, which shares this dict.
        self.seen: dict[str, Any] = {}

    def get_tuple(self, config: Any) -> Any:
        if context.is_run(config) and not context.is_from_task(config):
            context.attach(config, self.seen)
            self.seen["load"] = config
        return super().get_tuple(config)

    def put(self, config: Any, checkpoint: Any, *args: Any, **kwargs: Any) -> Any:
        self.seen["put"] = config
        self.seen.setdefault("checkpoints", []).append(checkpoint)
        return super().put(config, checkpoint, *args, **kwargs)

    def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        self.seen[task_id] = config
        super().put_writes(config, writes, task_id, task_path)

    def node(self, state: _State) -> _State:
        from langgraph import func

        self.seen["function"] = func.task(_is_in_running_task)().result()
        task = self.seen["task"] = context.current_task()
        self.seen["state"] = task and task.state_value("text")
        return state


def _is_in_running_task() -> bool:
    task = context.current_task()
    return task is not None and task.is_running


def check_at_start() -> None:
    """Check when a saver is created. On an event loop that would block, so its first load checks.

    Raises:
        StatehouseError: This LangGraph is not supported.
    """
    runs.follow_runs()
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return
    _check()


async def check_before_load(client: AsyncStatehouse) -> None:
    """Check without blocking an event loop, unless the check has passed in this process."""
    if not _has_passed.is_set():
        await run_blocking(client, _check)


def check_gates() -> None:
    """Check that a copy of a graph runs only the tasks that it admits.

    Raises:
        StatehouseError: This LangGraph is not supported.
    """
    _check_once(_have_gates_passed, _broken_gates)


def _check() -> None:
    _check_once(_has_passed, lambda: _broken_parts(_run_graph()))


def _check_once(has_passed: threading.Event, broken_parts: Callable[[], list[str]]) -> None:
    from langsmith import tracing_context

    def untraced() -> list[str]:
        with tracing_context(enabled=False), _without_instrumentation():
            return broken_parts()

    if has_passed.is_set():
        return
    try:
        # In an empty context, the graph is no part of a run that is creating a saver.
        broken = Context().run(untraced)
    except Exception as error:
        raise _unsupported(f"a test graph failed with {error!r}") from error
    if broken:
        raise _unsupported(f"it cannot find {', '.join(broken)}")
    has_passed.set()


def _run_graph() -> dict[str, Any]:
    from langgraph.graph import StateGraph

    probe = _Probe()
    graph = StateGraph(_State).add_node("node", probe.node).add_edge(START, "node")
    config: Any = context.config_with_saver({"thread_id": _NAME}, probe)
    given: Any = {"text": _NAME}
    graph.compile(InMemorySaver(), name=_NAME).invoke(
        {"text": _NAME}, config, context=given, durability="sync"
    )
    return probe.seen


def _without_instrumentation() -> AbstractContextManager[None]:
    """Silence the tracers that instrument LangChain through OpenTelemetry, such as Phoenix."""
    try:
        utilities = import_module("opentelemetry.instrumentation.utils")
        silenced: AbstractContextManager[None] = utilities.suppress_instrumentation()
    except (ImportError, AttributeError):
        return nullcontext()
    return silenced


def _broken_parts(seen: dict[str, Any]) -> list[str]:
    task: context.GraphTask | None = seen["task"]
    if task is None:
        return ["the current task"]
    if getattr(task.saver, "seen", None) is not seen:
        return ["a task's saver"]
    if "load" not in seen:
        return ["the start of a run"]
    control, result_config = context.control_of(seen["load"]), seen[task.id]
    configs = task.config, result_config, seen["put"]
    checkpoint_id = result_config["configurable"]["checkpoint_id"]
    parts = {
        "a task's run": all(context.attachment_of(config) is seen for config in configs),
        "a run's control": control is not None and context.control_of(task.config) is control,
        "a run's context": all(
            context.context_field(config, "text") == _NAME for config in (seen["load"], task.config)
        ),
        "a task's checkpoint": task.checkpoints == {"": checkpoint_id},
        "a task's path": task.path == f"node:{task.id}",
        "a run's durability": all(context.durability_of(config) == "sync" for config in configs),
        "a step's triggers": f"{BRANCH}node" in seen["checkpoints"][1]["updated_channels"],
        "a task's state": seen["state"] == _NAME,
        "a task's start": task.is_running,
        "the start of a @task": seen["function"],
        "a task's end": not runs.is_running(task.id),
    }
    return [name for name, holds in parts.items() if not holds]


class _GateProbe(InMemorySaver):
    """The saver, the node and the gatekeeper of a graph, of whose tasks only one may run."""

    admitted: Final = gates.Place("node", send=1)

    def __init__(self) -> None:
        super().__init__()
        self.arrivals: dict[gates.Place, gates.Arrival] = {}
        self.paths: dict[str, str] = {}
        self.result_config: Any = {}
        self.calls: list[Any] = []

    def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        self.paths[task_id], self.result_config = task_path, config
        super().put_writes(config, writes, task_id, task_path)

    def admit(self, task: gates.Arrival) -> bool:
        self.arrivals[task.place] = task
        task.divert_functions(lambda *_, **__: self.calls.append("diverted"))
        return task.place in (gates.Place(START), self.admitted)

    def node(self, state: Any) -> None:
        from langgraph import config, func

        self.calls += [state, *gates.enclosing_nodes(config.get_config()["metadata"])]
        func.task(_is_in_running_task)()


def _broken_gates() -> list[str]:
    from langgraph.graph import StateGraph
    from langgraph.types import Send

    probe, builder = _GateProbe(), StateGraph(_State)
    builder.add_node("node", probe.node).add_edge(START, "node")
    builder.add_conditional_edges(START, lambda _: [Send("node", "first"), Send("node", "second")])
    original = builder.compile(InMemorySaver(), name=_NAME)
    graph = gates.with_storage(gates.gated(original), probe, None)
    config = {"configurable": gates.with_gatekeeper({"thread_id": _NAME}, probe.admit)}
    graph.invoke({"text": _NAME}, config, context=_NAME)
    tasks = {
        gates.place_of(task.name, task.path): task.id for task in graph.get_state(config).tasks
    }
    arrived = {place: task.task_id for place, task in probe.arrivals.items() if task.step == 1}
    parts = {
        "the gate of a node": probe.calls == ["second", "node", "diverted"],
        "a task's place": len(tasks) == 3 and arrived == tasks,
        "a Send's position": gates.send_in(probe.paths[tasks[probe.admitted]]) == 1,
        "a node's runnable": gates.runnable_of(original, "node") is builder.nodes["node"].runnable,
        "a result's settings": not context.own_settings(probe.result_config),
        "a result's context": context.context_of(probe.result_config) == _NAME,
        "a node's input": gates.untracked_inputs(original, "node") == [],
    }
    return [name for name, holds in parts.items() if not holds]


def _unsupported(reason: str) -> StatehouseError:
    if advice := upgrade_advice("langgraph"):
        return StatehouseError(f"Nothing was written: {advice}")
    return StatehouseError(
        f"Statehouse does not work with langgraph {version('langgraph')}: {reason}. Traces would"
        " miss reads, and a run could write erased data back. Nothing was written. Install"
        f" '{SUPPORTED_VERSIONS}', or upgrade Statehouse"
    )
