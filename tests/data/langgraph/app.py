"""The application whose threads the fixtures hold. It runs on LangGraph 0.2.0 and later."""

import operator
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import END, START, StateGraph

try:
    from langgraph.types import Send
except ImportError:
    from langgraph.constants import Send


@dataclass
class Order:
    number: int


class Stage(Enum):
    PAID = "paid"


class State(TypedDict):
    messages: Annotated[list, operator.add]
    order: Order
    stage: Stage
    note: str


def build(saver):
    """A graph that pauses while two Sends are pending."""
    graph = StateGraph(State)
    graph.add_node("pay", lambda _: {"stage": Stage.PAID, "note": "paid in full"})
    graph.add_node("ship", lambda destination: {"messages": [AIMessage(destination)]})
    graph.add_edge(START, "pay")
    graph.add_conditional_edges(
        "pay", lambda _: [Send("ship", destination) for destination in "ab"], ["ship"]
    )
    graph.add_edge("ship", END)
    return graph.compile(checkpointer=saver, interrupt_before=["ship"])


def start(saver, thread_id):
    """Runs a thread up to the pause."""
    config = {"configurable": {"thread_id": thread_id}}
    build(saver).invoke({"messages": [HumanMessage("hi")], "order": Order(7)}, config)
