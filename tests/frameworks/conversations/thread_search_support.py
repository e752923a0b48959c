"""Helpers for the tests of `find_threads`."""

import operator
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph
from statehouse.conversations import find_threads


class State(TypedDict):
    log: Annotated[list, operator.add]


def graph_of(saver, *nodes):
    """A graph that runs the nodes in parallel."""
    builder = StateGraph(State)
    for number, node in enumerate(nodes):
        builder.add_node(f"node{number}", node).add_edge(START, f"node{number}")
    return builder.compile(checkpointer=saver)


def answer(state):
    return {"log": ["done"]}


def config_of(thread, tags=(), **metadata):
    return {"configurable": {"thread_id": thread}, "metadata": metadata, "tags": list(tags)}


def run(saver, thread, node=answer, tags=(), **metadata):
    graph_of(saver, node).invoke({"log": []}, config_of(thread, tags, **metadata))


def ids(client, **filters):
    return [thread.thread_id for thread in find_threads(client, **filters)]


def status_of(client, thread="t"):
    """Return the status, after checking that the filters agree with it."""
    (found,) = [item for item in find_threads(client) if item.thread_id == thread]
    for status in ("waiting", "failed"):
        assert (thread in ids(client, status=status)) == (found.status == status)
    return found.status
