"""Puts a gate before every node of a graph, so that a mistake runs nothing instead of a tool.

LangGraph has no public way to run a single task: `interrupt_after` stops only once the tasks beside
it have run. So this module uses its private parts, and `contract` tries them before any node runs.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from langchain_core.runnables import Runnable
from langgraph.channels import UntrackedValue
from langgraph.errors import GraphInterrupt

from statehouse.integrations.langgraph._runtime.context import CALL_KEY, GATEKEEPER_KEY

_PUSH: Final = "__pregel_push"
_SEND_PATH: Final = re.compile(r"~__pregel_push, (\d+)(, \d+)?")
_MIDDLEWARE_STATE: Final = (
    "run_model_call_count",
    "run_tool_call_count",
    "shell_session_resources",
)
"""The private, untracked keys of LangChain's own middleware, which no call of the model uses."""


class Place(NamedTuple):
    """Identifies a task among those of its checkpoint. Its id would depend on the graph's edges."""

    node: str
    send: int | None = None
    """The position of the `Send` that started it, if no edge did."""


class Arrival(NamedTuple):
    """A task at its gate."""

    task_id: str
    step: int
    place: Place
    input: Any
    settings: dict[str, Any]
    """Its own `configurable`."""

    def divert_functions(self, call: Callable[..., Any]) -> None:
        """Make each `@task` that the node calls run `call` instead."""
        self.settings[CALL_KEY] = call


Gatekeeper = Callable[[Arrival], bool]
"""Returns whether a task may run."""


class _Gate(Runnable[Any, Any]):
    def __init__(self, node: Runnable[Any, Any]) -> None:
        self._node = node

    def invoke(self, input: Any, config: Any = None, **options: Any) -> Any:
        _ask_gatekeeper(input, config)
        return self._node.invoke(input, config, **options)

    async def ainvoke(self, input: Any, config: Any = None, **options: Any) -> Any:
        _ask_gatekeeper(input, config)
        return await self._node.ainvoke(input, config, **options)


def _ask_gatekeeper(input: Any, config: Any) -> None:
    fields, settings = config["metadata"], config["configurable"]
    task_id = fields["langgraph_checkpoint_ns"].rpartition(":")[2]
    place = place_of(fields["langgraph_node"], fields["langgraph_path"])
    if not settings[GATEKEEPER_KEY](
        Arrival(task_id, fields["langgraph_step"], place, input, settings)
    ):
        raise GraphInterrupt  # Without a question, it leaves no write.


def gated(graph: Any) -> Any:
    """Return a copy of a graph that has gates, and neither breakpoints nor a cache of results."""
    nodes = {
        name: node.copy({"bound": _Gate(node.bound), "subgraphs": []})
        for name, node in graph.nodes.items()
    }
    unset = {"cache": None, "interrupt_before_nodes": (), "interrupt_after_nodes": ()}
    return graph.copy({"nodes": nodes, "auto_validate": False, **unset})


def with_storage(graph: Any, saver: object, store: object) -> Any:
    """Return a copy of a graph that has another checkpointer and store."""
    return graph.copy({"checkpointer": saver, "store": store, "auto_validate": False})


def with_gatekeeper(settings: Mapping[str, Any], gatekeeper: Gatekeeper) -> dict[str, Any]:
    """Return the `configurable` for a run of a `gated` graph."""
    return {**settings, GATEKEEPER_KEY: gatekeeper}


def place_of(node: str, path: tuple[Any, ...]) -> Place:
    """Return the place of a task, given its node and its `path`."""
    return Place(node, path[1] if path[0] == _PUSH else None)


def send_in(task_path: str) -> int | None:
    """Return the position of the `Send` in a path that a saver was given, if it has one."""
    match = _SEND_PATH.fullmatch(task_path)
    return int(match[1]) if match else None


def enclosing_nodes(metadata: Mapping[str, Any] | None) -> list[str]:
    """Return the nodes within which a runnable got this metadata, the outermost first."""
    path = str((metadata or {}).get("langgraph_checkpoint_ns", ""))
    return [part.partition(":")[0] for part in path.split("|")]


def runnable_of(graph: Any, node: str) -> object:
    """Return what was added to a graph as a node."""
    return graph.nodes[node].bound


def untracked_inputs(graph: Any, node: str) -> list[str]:
    """Return the keys of a node's state that no checkpoint stores."""
    names = graph.nodes[node].channels
    return [
        name
        for name in ([names] if isinstance(names, str) else names)
        # A private one is a framework's cache, as `_blob_payloads` of a deep agent is.
        if isinstance(graph.channels.get(name), UntrackedValue)
        and not name.startswith("_")
        and not (node == "model" and name in _MIDDLEWARE_STATE)
    ]
