"""Conversations that the real frameworks write, with scripted models.

`python -m tests.frameworks.conversation_data` records them in tests/data/conversations.jsonl.xz.
"""

import asyncio
import json
import operator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from tempfile import TemporaryDirectory
from typing import Annotated, TypedDict

import agents
import pydantic_ai
from claude_agent_sdk import ClaudeAgentOptions, query
from google.adk.agents import LlmAgent
from google.adk.models import BaseLlm, LlmResponse
from google.adk.runners import Runner as GoogleRunner
from google.adk.tools import LongRunningFunctionTool
from google.genai import types
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.channels import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore
from statehouse.testing import Server

from statehouse import AsyncStatehouse
from tests.frameworks.provider import Handler, Provider, claude_events
from tests.helpers.conversations import save_recording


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


def pay(amount: int) -> str:
    """Pay a refund."""
    return "paid"


class OpenAIModel(agents.Model):
    async def get_response(self, system_instructions, input, *_, **options):
        if input[-1].get("role") == "user":
            call = {"call_id": "c1", "name": "pay", "arguments": '{"amount": 80}'}
            output = ResponseFunctionToolCall(type="function_call", **call)
        else:
            content = [{"type": "output_text", "text": "refund granted", "annotations": []}]
            fields = {"role": "assistant", "status": "completed", "type": "message"}
            output = ResponseOutputMessage(id="m", content=content, **fields)
        return agents.ModelResponse(output=[output], usage=agents.Usage(), response_id="r")

    def stream_response(self, *_, **options):
        raise NotImplementedError


async def write_openai(client):
    agents.set_tracing_disabled(True)
    agent = agents.Agent(name="desk", model=OpenAIModel(), tools=[agents.function_tool(pay)])
    for question in ("parcel is lost", "another one"):
        await agents.Runner.run(agent, question, session=StatehouseSession("refund", client))


def ask_manager() -> None:
    """Ask for approval."""


class GoogleModel(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        part = {
            "parcel is lost": types.Part.from_function_call(name="pay", args={"amount": 80}),
            "another one": types.Part.from_function_call(name="ask_manager", args={}),
            None: types.Part(text="refund granted"),
        }[llm_request.contents[-1].parts[0].text]
        usage = {"prompt_token_count": 10, "candidates_token_count": 5}
        content = types.ModelContent([part])
        yield LlmResponse(content=content, usage_metadata=usage, model_version="scripted")


async def write_google(client):
    sessions, names = StatehouseSessionService(client), {"user_id": "ada", "session_id": "refund"}
    await sessions.create_session(app_name="shop", state={"user:tier": "gold"}, **names)
    tools = [pay, LongRunningFunctionTool(ask_manager)]
    agent = LlmAgent(name="desk", model=GoogleModel(model="m"), tools=tools, output_key="reply")
    runner = GoogleRunner(app_name="shop", agent=agent, session_service=sessions)
    for question in ("parcel is lost", "another one"):
        async for _ in runner.run_async(new_message=types.UserContent(question), **names):
            pass


async def write_pydantic(client):
    def model(messages, _):
        part = {
            "parcel is lost": ToolCallPart("pay", {"amount": 80}),
            "another one": ToolCallPart("ask_manager", {}),
            "paid": TextPart("refund granted"),
        }[messages[-1].parts[-1].content]
        return ModelResponse([part], usage=RequestUsage(input_tokens=10, output_tokens=5))

    agent = pydantic_ai.Agent(
        FunctionModel(model, model_name="scripted"),
        tools=[pay, pydantic_ai.Tool(ask_manager, requires_approval=True)],
        output_type=[str, pydantic_ai.DeferredToolRequests],
    )
    store = StatehouseConversationStore(client)
    for question in ("parcel is lost", "another one"):
        conversation = await store.load("refund") or Conversation(conversation_id="refund")
        await store.save(await agent.run(question, conversation=conversation))


class ToolCallingHandler(Handler):
    """Calls a tool that does not exist, then answers."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        events = claude_events("refund granted")
        events[0]["message"]["id"] = f"m{len(body['messages'])}"
        if "tool_result" not in json.dumps(body["messages"]):
            events[1]["content_block"] = {
                "type": "tool_use",
                "id": "c1",
                "name": "pay",
                "input": {},
            }
            delta = {"type": "input_json_delta", "partial_json": '{"amount": 80}'}
            events[2:-3] = [{"type": "content_block_delta", "index": 0, "delta": delta}]
            events[-2]["delta"]["stop_reason"] = "tool_use"
        text = "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events)
        self.send(200, text, "text/event-stream")


class FixedSession(StatehouseSessionStore):
    """Stores the session under a name that does not depend on the working directory."""

    async def append(self, key, entries):
        # Attachments describe the machine.
        entries = [entry | {"cwd": "/shop"} for entry in entries if entry["type"] != "attachment"]
        await super().append(key | {"project_key": "shop", "session_id": "refund"}, entries)


@contextmanager
def claude_options():
    """Yields a constructor of options with which Claude Code talks to a scripted provider."""
    with Provider() as provider, TemporaryDirectory() as home:
        provider.RequestHandlerClass = ToolCallingHandler
        environment = {
            "ANTHROPIC_BASE_URL": provider.url,
            "ANTHROPIC_API_KEY": "none",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "CLAUDE_CONFIG_DIR": home,
            "HOME": home,
        }
        yield partial(ClaudeAgentOptions, model="m", tools=[], cwd=home, env=environment)


async def write_claude(client):
    with claude_options() as options:
        store = FixedSession(client)
        async for _ in query(prompt="parcel is lost", options=options(session_store=store)):
            pass


async def write_sessions(url, namespace):
    async with AsyncStatehouse(url, namespace=namespace) as client:
        for write in (write_openai, write_google, write_pydantic, write_claude):
            await write(client)


if __name__ == "__main__":
    with Server() as server, server.client() as blocking:
        write_langgraph(blocking)
        asyncio.run(write_sessions(server.url, blocking.namespace))
        save_recording(blocking)
