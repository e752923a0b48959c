"""The only module that uses the private keys of the configs that LangGraph makes for a run.

LangGraph has no public way for a store to find the saver of the task that calls it, or for a saver
to tell one run from another. Both provenance and the fence need that, and would fail silently if a
key changed. So `contract` tries every key here before a process runs its first graph.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct, structs
from pydantic import BaseModel

from statehouse.integrations.langgraph._runtime import runs

Config = Mapping[str, Any]

_CHECKPOINTER: Final = "__pregel_checkpointer"
_CHECKPOINT_MAP: Final = "checkpoint_map"
_DURABILITY: Final = "__pregel_durability"
_READ: Final = "__pregel_read"
_RUNTIME: Final = "__pregel_runtime"
_TASK_ID: Final = "__pregel_task_id"
_RUN_SETTINGS: Final = frozenset({"thread_id", "checkpoint_id", "checkpoint_ns", _CHECKPOINT_MAP})
_ATTACHMENT: Final = "__pregel_statehouse_run"
"""Our own key. LangGraph leaves names with its prefix out of what it streams and stores."""
GATEKEEPER_KEY: Final = "__pregel_statehouse_gatekeeper"
"""Another of our own, for `gates`."""
CALL_KEY: Final = "__pregel_call"
"""The function through which a node calls a `@task`."""


class GraphTask(Struct, frozen=True):
    """One execution of a node, in a graph that has a thread.

    Attributes:
        id: LangGraph's id for it. Retries and resumed attempts have the same one.
        thread_id: Its thread, as the application gave it.
        path: The nodes that lead to it, as `node:task_id|node:task_id`.
        checkpoints: The checkpoint that its graph and each enclosing graph are at, by `ns`.
        saver: Its graph's checkpointer, which may be another library's, a proxy or None.
        durability: "sync", "async" or "exit".
        is_running: Whether the callbacks have reported its start, and not yet its end. If not, the
            current code is work that the node left running in the background.
        config: The config that it was found in.
        callers: The tasks that enclose it, innermost first, also those of other threads. Only the
            result of `current_task` has them.
    """

    id: str
    thread_id: object
    path: str
    checkpoints: dict[str, str]
    saver: Any
    durability: str | None
    is_running: bool
    config: Config
    callers: tuple["GraphTask", ...] = ()

    def state_value(self, channel: str) -> Any:
        """Return the value that a key of the graph's state had when the task began, or None."""
        read_state = settings_of(self.config).get(_READ)
        if read_state is None:
            return None
        try:
            return read_state([channel], False).get(channel)
        except KeyError:
            return None  # This graph's state has no such key.


def current_task() -> GraphTask | None:
    """Return the innermost task that the current code runs in, or was started by."""
    run, config = runs.current()
    enclosing = [outer.caller for outer in run.lineage()] if run else []
    tasks: list[GraphTask] = []
    for candidate in (config, *enclosing):
        task = task_in(candidate)
        # Every runnable that a node calls has its own copy of the task's config.
        if task is not None and not (tasks and _is_same(task, tasks[-1])):
            tasks.append(task)
    return structs.replace(tasks[0], callers=tuple(tasks[1:])) if tasks else None


def _is_same(task: GraphTask, other: GraphTask) -> bool:
    return task.id == other.id and task.thread_id == other.thread_id and task.saver is other.saver


def task_in(config: Config) -> GraphTask | None:
    """Return the task that a config was made for, without its callers."""
    settings = settings_of(config)
    task_id, checkpoint_map = settings.get(_TASK_ID), settings.get(_CHECKPOINT_MAP)
    if not task_id or not checkpoint_map or settings.get("thread_id") is None:
        return None
    # A function's `@task` has its own checkpoint namespace, but is stored with its caller's
    # checkpoint. So of the namespaces with the same checkpoint, only the outermost counts.
    by_id = {checkpoint_map[ns]: ns for ns in sorted(checkpoint_map, key=len, reverse=True)}
    return GraphTask(
        id=task_id,
        thread_id=settings["thread_id"],
        path=settings.get("checkpoint_ns", ""),
        checkpoints={ns: checkpoint_id for checkpoint_id, ns in by_id.items()},
        saver=settings.get(_CHECKPOINTER),
        durability=durability_of(config),
        is_running=runs.is_running(task_id),
        config=config,
    )


def settings_of(config: Config) -> Mapping[str, Any]:
    """Return a config's `configurable`, which may be missing."""
    return config.get("configurable") or {}


def is_run(config: Config) -> bool:
    """Return whether LangGraph made a config for a run. Otherwise it is the application's own."""
    return _RUNTIME in settings_of(config)


def durability_of(config: Config) -> str | None:
    """Return the `durability=` that a run, or one that encloses it, was given."""
    return settings_of(config).get(_DURABILITY)


def is_from_task(config: Config) -> bool:
    """Return whether a config is a task's, or derived from one, as that of a subgraph is."""
    return _TASK_ID in settings_of(config)


def has_saver(config: Config) -> bool:
    """Return whether a config belongs to a graph that has any checkpointer."""
    return bool(settings_of(config).get(_CHECKPOINTER))


def invocation_of(config: Config) -> object:
    """Return an object that LangGraph creates anew for each call of a graph or subgraph."""
    return settings_of(config).get(_RUNTIME)


def context_field(config: Config, name: str) -> object:
    """Return a field of what a run was given as `context=`, or None."""
    return field_of(context_of(config), name)


def field_of(given: object, name: str) -> object:
    """Return a field of a context, or None."""
    try:
        return given.get(name) if isinstance(given, Mapping) else getattr(given, name, None)
    except Exception:  # It may be a property that raises if nobody is logged in.
        return None


def own_settings(config: Config) -> list[str]:
    """Return the names in a config's `configurable`, except those that LangGraph has put there."""
    return [
        name
        for name in map(str, settings_of(config).keys() - _RUN_SETTINGS)
        # Its Agent Server adds such names as `__after_seconds__`.
        if not name.startswith("__pregel_") and not name.endswith("__")
    ]


def context_of(config: Config) -> object:
    """Return what a run was given as `context=`, or None."""
    return getattr(invocation_of(config), "context", None)


def field_names(context: object) -> list[str]:
    """Return the names of the fields of a run's context. No value is read."""
    if dataclasses.is_dataclass(context):
        return [field.name for field in dataclasses.fields(context)]
    fields = context if isinstance(context, Mapping) else getattr(context, "__dict__", ())
    return list(map(str, fields))


def fields_at_default(context: Any) -> set[str]:
    """Return the fields of a dataclass or a Pydantic model that have their default values."""
    if dataclasses.is_dataclass(context):
        fields: Mapping[str, Any] = context.__dataclass_fields__
    else:
        fields = type(context).model_fields if isinstance(context, BaseModel) else {}
    return {name for name, field in fields.items() if _is_default(field_of(context, name), field)}


def _is_default(value: object, field: Any) -> bool:
    """This runs in each step, so it calls neither a factory nor the `==` of a user's class."""
    if field.default_factory in (list, dict, set):
        return type(value) is field.default_factory and not value
    is_plain = type(value) in (str, int, float) and type(value) is type(field.default)
    return value is field.default or (is_plain and value == field.default)


def control_of(config: Config) -> object:
    """Return the `RunControl`, which a run shares with its tasks and the graphs that they call."""
    return getattr(invocation_of(config), "control", None)


def attach(config: Config, value: object) -> None:
    """Store a value in a run's config, from which those of its checkpoints and tasks are made."""
    config["configurable"][_ATTACHMENT] = value


def attachment_of(config: Config) -> object:
    """Return what was attached to this config, or to one that it derives from, or None."""
    return settings_of(config).get(_ATTACHMENT)


def config_with_saver(settings: Mapping[str, Any], saver: object) -> dict[str, Any]:
    """Return a config that makes a graph use `saver` instead of its own checkpointer."""
    return {"configurable": {**settings, _CHECKPOINTER: saver}}
