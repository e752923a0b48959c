"""The graphs that test_agent_server.py serves with `langgraph dev`."""

from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt


async def refund(state):
    limit = (await get_store().aget(("policy",), "limit")).value["amount"]
    return {"messages": [AIMessage(f"{interrupt('Refund?')} up to {limit}")]}


def remember(state):
    get_store().put(("ada",), "last", {"text": state["messages"][-1].content})


class Channels(TypedDict):
    messages: Annotated[list, TranscriptChannel(list)]
    log: Annotated[list, DeltaChannel(lambda log, writes: sum(writes, log), snapshot_frequency=5)]


def count(state):
    return {"messages": [AIMessage(f"seen {len(state['messages'])}")], "log": [len(state["log"])]}


graph = StateGraph(MessagesState).add_sequence([refund, remember]).add_edge(START, "refund")
graph = graph.compile()
channels = StateGraph(Channels).add_node(count).add_edge(START, "count").compile()
