"""Helpers for the tests of expiry."""

import asyncio
import time
from functools import partial
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from statehouse.forgetting import _expiry
from statehouse_server.node import clock_jumps, retention

from statehouse import AsyncStatehouse
from tests.helpers.served_node import run, serving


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


def retention_runner(tmp_path, monkeypatch):
    """Runs `scenario(client, trim)`, where `trim` applies the strictest rule two days later.

    The node's second member is a fake that never purges, so pass `timeout=0` to an erasure.
    """
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    ahead_us = 0

    async def trim(client):
        nonlocal ahead_us
        await client.retention.set(versions=1)
        ahead_us += 2 * 24 * 60 * 60 * 10**6
        await client.put("other", "key", 1)
        while (await client.retention.preview(versions=1)).versions:
            await asyncio.sleep(0.05)

    async def serve(scenario):
        async with (
            serving(tmp_path / "node", now_us=lambda: time.time_ns() // 1000 + ahead_us) as node,
            AsyncStatehouse(node.address) as client,
        ):
            monkeypatch.setenv("STATEHOUSE_URL", node.address)  # For `statehousectl`.
            await scenario(client, partial(trim, client))

    return lambda scenario: run(partial(serve, scenario))
