"""Helpers for the tests of expiry."""

import time
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages

from statehouse import _expiry


class Plain(TypedDict):
    messages: Annotated[list, add_messages]


def bot(state_type, checkpointer):
    def model(state):
        number = len(state["messages"])
        return {"messages": [AIMessage(f"answer {number}", id=f"a{time.monotonic_ns()}")]}

    builder = StateGraph(state_type).add_node("model", model, input_schema=state_type)
    return builder.add_edge(START, "model").compile(checkpointer=checkpointer)


def config_of(thread, **metadata):
    return {"configurable": {"thread_id": thread}, "metadata": metadata}


async def ask(app, config, text):
    result = await app.ainvoke({"messages": [HumanMessage(text, id=text)]}, config)
    return [message.text for message in result["messages"]]


async def expire(client, plan):
    outcome = await _expiry.expire(client, plan, print, wait_s=0, actor="test", reason="idle")
    return {thread.thread_id for thread in outcome.threads}
