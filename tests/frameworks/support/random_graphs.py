"""Seeded graphs with joins, deferred nodes, `Send`, subgraphs, interrupts and edits in place.

A graph's result does not depend on the order in which the nodes of one step run.
"""

import operator
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Annotated, TypedDict

from langchain_core.runnables import RunnableLambda
from langgraph.graph import START, StateGraph
from langgraph.types import Send, interrupt

KINDS = ("plain", "returns its edit", "returns its edit", "keeps quiet", "asks", "subgraph")


def highest(old, new):
    return dict(Counter(old) | Counter(new))


class State(TypedDict):
    turn: int
    log: Annotated[list, operator.add]
    cart: Annotated[dict, highest]
    """How often some nodes have run. They edit it in place, and return it."""
    notes: dict
    """The same for nodes that do not return it."""


class Observer:
    """Is told of each node before it does anything, and may make it wait."""

    def before(self, name, config):
        pass

    async def abefore(self, name, config):
        pass


@dataclass
class Node:
    name: str
    kind: str
    observer: Observer
    subgraph: object = None

    def run(self, state, config):
        self.observer.before(self.name, config)
        inner = self.subgraph and self.subgraph.invoke(first_input(state["turn"]))
        return self._result(state, inner)

    async def arun(self, state, config):
        await self.observer.abefore(self.name, config)
        inner = self.subgraph and await self.subgraph.ainvoke(first_input(state["turn"]))
        return self._result(state, inner)

    def _result(self, state, inner):
        result = {"log": [self.name]}
        if inner:
            result["log"] += [*inner["log"], str(sorted(inner["cart"].items()))]
        if self.kind == "asks":
            result["log"].append(interrupt(self.name))
        if edited := {"returns its edit": "cart", "keeps quiet": "notes"}.get(self.kind):
            state[edited][self.name] = state[edited].get(self.name, 0) + 1
            if edited == "cart":
                result["cart"] = state["cart"]
        return result


def first_input(turn):
    return {"turn": turn, "log": [], "cart": {}, "notes": {}}


def random_graph(seed, observer, node_class=Node, prefix="n"):
    """Return a builder. Its first input is `first_input(1)`, and later ones need only `turn`."""
    rng, is_outermost = Random(f"{seed}/{prefix}"), prefix == "n"
    builder, joinable = StateGraph(State), []
    for number in range(rng.randint(5, 8) if is_outermost else rng.randint(3, 4)):
        name = f"{prefix}{number}"
        entry = rng.choice(["edge", "edge", "join", "join", "send", "odd turns"])
        kind = "plain" if entry == "send" else rng.choice(KINDS if is_outermost else KINDS[:-1])
        node = node_class(name, kind, observer)
        if kind == "subgraph":
            node.subgraph = random_graph(seed, observer, node_class, f"{name}s").compile()
        is_deferred = number > 1 and entry != "send" and rng.random() < 0.2
        builder.add_node(name, RunnableLambda(node.run, node.arun), defer=is_deferred)
        _connect(builder, rng, joinable, name, entry if joinable else "start")
        if entry != "send" or not joinable:
            joinable.append(name)
    return builder


def _connect(builder, rng, earlier, name, entry):
    if entry == "start":
        builder.add_edge(START, name)
    elif entry == "join" and len(earlier) > 1:
        builder.add_edge(rng.sample(earlier, rng.randint(2, min(3, len(earlier)))), name)
    elif entry == "send":
        sends = _named(name, lambda state: [Send(name, {"turn": state["turn"]})] * 2)
        builder.add_conditional_edges(rng.choice(earlier), sends, [name])
    elif entry == "odd turns":
        route = _named(name, lambda state: [name] if state["turn"] % 2 else [])
        builder.add_conditional_edges(rng.choice(earlier), route, [name])
    else:
        builder.add_edge(rng.choice(earlier[:3]), name)


def _named(name, route):
    return RunnableLambda(route, name=f"to {name}")
