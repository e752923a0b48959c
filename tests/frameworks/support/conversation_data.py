"""Conversations that LangGraph writes, with scripted models.

session_data.py has those of the other frameworks, and records both.
"""

import operator
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.channels import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt
from statehouse.integrations.langgraph import StatehouseSaver


def reduce_batch(messages, writes):
    for write in writes:
        messages = add_messages(messages, write)
    return messages


CHANNELS = {
    "list": add_messages,
    "delta": DeltaChannel(reduce_batch, snapshot_frequency=5),
    "transcript": TranscriptChannel,
}


@dataclass
class Order:
    total: Decimal
    day: date


def config(thread):
    return {"configurable": {"thread_id": thread}}


def state_of(channel):
    return TypedDict("State", {"messages": Annotated[list, CHANNELS[channel]], "order": Order})


def refund_graph(saver, channel="list"):
    """A model that calls a tool, which asks for approval and fails on its first attempt."""
    errors = [RuntimeError("bank is closed")]

    def model(state):
        details = {
            "usage_metadata": {"input_tokens": 10, "output_tokens": 5, "total_tokens": 15},
            "response_metadata": {"model_name": "scripted"},
        }
        if state["messages"][-1].type == "tool":
            return {"messages": [AIMessage("refund granted", **details)]}
        call = {"id": "c1", "name": "refund", "args": {"amount": 80}}
        return {"messages": [AIMessage("", tool_calls=[call], **details)]}

    def tools(call):
        interrupt({"approve": call["args"]})
        if errors:
            raise errors.pop()
        result = ToolMessage("paid", name=call["name"], tool_call_id=call["id"])
        return {"messages": [result], "order": Order(Decimal("80.50"), date(2031, 5, 1))}

    def route(state):
        return [Send("tools", call) for call in state["messages"][-1].tool_calls] or END

    graph = StateGraph(state_of(channel))
    graph.add_node("model", model).add_node("tools", tools)
    graph.add_edge(START, "model").add_edge("tools", "model").add_conditional_edges("model", route)
    return graph.compile(checkpointer=saver)


def refund(saver, thread, channel="list"):
    graph = refund_graph(saver, channel)
    graph.invoke({"messages": [HumanMessage("parcel is lost")]}, config(thread), durability="sync")
    with suppress(RuntimeError):
        graph.invoke(Command(resume=True), config(thread), durability="sync")
    messages = graph.invoke(None, config(thread), durability="sync")["messages"]
    changes = [RemoveMessage(messages[0].id), AIMessage("refund sent", id=messages[-1].id)]
    graph.update_state(config(thread), {"messages": changes})


def chat_graph(saver, channel="list"):
    def reply(state):
        return {"messages": [AIMessage(f"answer to {state['messages'][-1].content}")]}

    graph = StateGraph(state_of(channel)).add_node("reply", reply).add_edge(START, "reply")
    return graph.compile(checkpointer=saver)


def chat(saver, thread, turns, channel="list", **options):
    graph = chat_graph(saver, channel)
    for turn in range(turns):
        question = f"question {turn}".ljust(200, ".")
        graph.invoke({"messages": [("user", question)]}, config(thread), **options)


def nested(saver, thread):
    class State(MessagesState):
        notes: Annotated[list, operator.add]

    inner = StateGraph(State)
    inner.add_sequence(
        [
            ("search", lambda _: {"messages": [AIMessage("found it")]}),
            ("confirm", lambda _: {"notes": [interrupt("sure?")]}),
        ]
    ).add_edge(START, "search")
    graph = StateGraph(State).add_node("research", inner.compile())
    graph.add_node("greet", lambda _: {"messages": [AIMessage("hello")]})
    graph.add_edge(START, "research").add_edge(START, "greet")
    compiled = graph.compile(checkpointer=saver)
    compiled.invoke({"messages": ["look it up"]}, config(thread), durability="sync")
    compiled.invoke(Command(resume="yes"), config(thread), durability="sync")


class ReversingCipher:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[::-1]


def write_langgraph(client):
    saver = StatehouseSaver(client)
    for channel in CHANNELS:
        refund(saver, f"refund-{channel}", channel)
        chat(saver, f"chat-{channel}", 12, channel, durability="sync")
    chat(saver, "exit", 2, durability="exit")
    nested(saver, "nested")
    chat(StatehouseSaver(client, serde=EncryptedSerializer(ReversingCipher())), "encrypted", 1)
