"""Small graphs, a scripted model and a cipher that tests of LangGraph share."""

import operator
import os
from typing import Annotated, TypedDict
from uuid import uuid4

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.config import get_store
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

THREAD = {"configurable": {"thread_id": "t"}}


def is_in_history(client, text):
    """Whether any value or key name that the namespace ever had contains the text."""
    operations = (operation for event in client.replay() for operation in event.operations)
    return any(text in repr((operation.key, operation.value)) for operation in operations)


class Log(TypedDict):
    log: Annotated[list, operator.add]


def two_steps(saver, second=lambda state: {"log": ["second"]}):
    """A graph that logs "first", then what `second` returns."""
    graph = StateGraph(Log)
    graph.add_node("first", lambda state: {"log": ["first"]})
    graph.add_node("second", second)
    graph.add_edge(START, "first")
    graph.add_edge("first", "second")
    graph.add_edge("second", END)
    return graph.compile(checkpointer=saver)


class Deltas(TypedDict):
    log: Annotated[list, DeltaChannel(lambda log, writes: sum(writes, log), snapshot_frequency=6)]


def with_deltas(saver):
    graph = StateGraph(Deltas)
    graph.add_node("answer", lambda state: {"log": ["answer"]})
    graph.add_edge(START, "answer")
    return graph.compile(checkpointer=saver)


class Chat(TypedDict):
    messages: Annotated[list, TranscriptChannel(list)]
    length: int


def chat(saver):
    def answer(state):
        last = state["messages"][-1]
        reply = AIMessage(content=f"re {last.content}", id=f"a-{last.id}")
        return {"messages": [reply], "length": len(state["messages"])}

    graph = StateGraph(Chat)
    graph.add_node("answer", answer)
    graph.add_edge(START, "answer")
    graph.add_edge("answer", END)
    return graph.compile(checkpointer=saver)


class SaltedCipher:
    def encrypt(self, plaintext):
        return "salted", os.urandom(4) + plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[4:][::-1]


POLICY_NAMESPACE = ("policy",)


def refund_agent():
    @tool
    def set_limit(amount: int) -> str:
        """Set the refund limit."""
        get_store().put(POLICY_NAMESPACE, "limit", {"amount": amount})
        return "saved"

    @tool
    def refund(amount: int) -> str:
        """Refund an amount."""
        return f"refunded {min(amount, get_store().get(POLICY_NAMESPACE, 'limit').value['amount'])}"

    def model(state):
        last = state["messages"][-1]
        if last.type == "tool":
            return {"messages": [AIMessage(f"Done: {last.content}")]}
        name, amount = last.content.split()
        call = {"name": name, "args": {"amount": int(amount)}, "id": str(uuid4())}
        return {"messages": [AIMessage("", tool_calls=[call])]}

    builder = StateGraph(MessagesState).add_node(model)
    builder.add_node("tools", ToolNode([set_limit, refund])).add_edge("tools", "model")
    return builder.add_edge(START, "model").add_conditional_edges("model", tools_condition)


class Model(BaseChatModel):
    reply: object
    _llm_type = property(lambda _: "scripted")

    def bind_tools(self, *_, **__):
        return self

    def _generate(self, messages, *_, **__):
        return ChatResult(generations=[ChatGeneration(message=self.reply(messages))])


def graph_of(node, **options):
    builder = StateGraph(MessagesState).add_node("node", node)
    return builder.add_edge(START, "node").compile(**options)
