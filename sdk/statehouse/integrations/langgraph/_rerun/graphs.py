"""The graph under test and its subgraphs: which nodes may run, and what their steps would miss."""

from collections.abc import Collection, Container, Iterable
from functools import cached_property
from typing import Any

from langgraph.prebuilt import ToolNode

from statehouse import InvalidRequestError
from statehouse.integrations.langgraph._format.layout import START
from statehouse.integrations.langgraph._runtime import gates


class TestedGraph:
    """A compiled graph or subgraph."""

    def __init__(self, graph: Any) -> None:
        self._graph = graph
        self.gated = gates.gated(graph)
        self.tool_nodes = {
            name for name in graph.nodes if _is_tools(gates.runnable_of(graph, name))
        }

    def doubts(self, node: str, nodes_that_ran: Container[str]) -> list[str]:
        """Return why a node's input may not be the one that this graph would give it."""
        untracked = gates.untracked_inputs(self._graph, node)
        doubts = [f"the untracked value {name} is not stored" for name in untracked]
        if self._reaches(node, self._graph.nodes) and not self._reaches(node, nodes_that_ran):
            doubts.append(f"a new node comes before {node}, and has not run")
        return doubts

    @cached_property
    def _edges(self) -> list[Any]:
        return list(self._graph.get_graph().edges)

    def _reaches(self, goal: str, through: Container[str]) -> bool:
        reached = {START}
        while targets := {edge.target for edge in self._edges if edge.source in reached} - reached:
            if goal in targets:
                return True
            if not (passable := {target for target in targets if target in through}):
                break
            reached |= passable
        return False


def tested_graphs(
    graph: Any, names: Iterable[str], live: Collection[str]
) -> dict[str, TestedGraph]:
    """Return the graphs of the named nodes, by the nodes that enclose them.

    Raises:
        InvalidRequestError: A node does not exist, or must not run.
    """
    compiled = {"": graph, **dict(graph.get_subgraphs(recurse=True))}
    tested: dict[str, TestedGraph] = {}
    for name in names:
        outer, _, node = name.rpartition("|")
        if node not in getattr(compiled.get(outer), "nodes", ()):
            known = [
                f"{path}|{each}" if path else each
                for path, part in compiled.items()
                for each in getattr(part, "nodes", ())
                if each != START
            ]
            raise _not_run(f"the graph has no node {name!r}, but only {', '.join(known)}")
        if name in compiled and gates.runnable_of(compiled[outer], node) is compiled[name]:
            raise _not_run(f"{name} is a subgraph; name the nodes in it, as '{name}|NODE'")
        if outer not in tested:
            tested[outer] = TestedGraph(compiled[outer])
        if node in tested[outer].tool_nodes and name not in live:
            raise _not_run(not_live(name, "tools"))
    return tested


def not_live(name: str, what: str) -> str:
    """Return why a node that runs tools, or the like, is refused."""
    return f"{name} runs {what}; if that is safe to repeat, pass live=[{name!r}]"


def _is_tools(runnable: object) -> bool:
    """`with_fallbacks` wraps a node as `runnable`, and `with_retry` as `bound`."""
    inner = getattr(runnable, "runnable", None) or getattr(runnable, "bound", None)
    return isinstance(runnable, ToolNode) or (inner is not None and _is_tools(inner))


def _not_run(problem: str) -> InvalidRequestError:
    return InvalidRequestError(f"{problem}. Nothing was run")
