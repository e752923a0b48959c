"""The graphs that test_agent_server.py serves with `langgraph dev`."""

import asyncio
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.config import get_store
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, interrupt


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


def approve(_state):
    return Command(goto="pay" if interrupt("Pay?") == "approve" else END)


async def pay(_state, config):
    if config["configurable"].get("hangs"):
        await asyncio.Event().wait()
    return {"messages": [AIMessage("paid")]}


payment = StateGraph(MessagesState).add_node(approve).add_node(pay).add_edge(START, "approve")
payment = payment.compile()
