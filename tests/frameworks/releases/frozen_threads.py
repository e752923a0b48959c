"""Writes each integration's data for tests/compat/freeze.py, in a namespace named after it."""

import asyncio
import operator
import os
import subprocess
import sys
from pathlib import Path
from typing import Annotated, TypedDict
from unittest.mock import AsyncMock, patch

from google.adk.events import Event
from google.adk.memory.memory_entry import MemoryEntry
from google.genai import types
from langchain_core.messages import HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.chat import Chat
from statehouse.integrations.google_adk import StatehouseMemoryService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._saver.writing import current
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.memory import Memory

from statehouse import AsyncStatehouse, Statehouse, forgetting
from tests.frameworks.releases import upgrade_run
from tests.frameworks.support import conversation_data as data
from tests.frameworks.support import session_data
from tests.frameworks.support.model_requests_support import RULES, bot, say, unlucky_bot
from tests.helpers.embeddings import DIMS, bag_of_words

INDEX = {"embed": bag_of_words, "dims": DIMS, "fields": ["text"], "model": "bag-of-words"}
MEMORIES = ("memories", "ada")
ACME_USER = {"tenant": "acme", "user_id": "7"}
GLOBEX_USER = {"tenant": "globex", "user_id": "7"}
LONG_NAME = "a long name " * 100
LARGE_MESSAGE = "a pasted document " * 70_000
NOTES = upgrade_run.CALLS_PER_SNAPSHOT + 3
CHAT = [
    {"role": "user", "content": [{"text": "parcel is lost"}, {"image": {"bytes": b"\x89PNG"}}]},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "pay", "input": {}}]},
    {"role": "tool", "tool_call_id": "c", "content": "paid"},
]


def encrypting_saver(client):
    return StatehouseSaver(client, serde=EncryptedSerializer(data.ReversingCipher()))


def memory_graph(client):
    """Answers with a memory, and remembers the question."""

    def answer(state):
        (item,) = get_store().search(MEMORIES, query="hound", limit=1)
        get_store().put(MEMORIES, "asked", {"question": state["messages"][-1].text}, index=False)
        return {"messages": [("ai", item.value["text"])]}

    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    return graph.compile(StatehouseSaver(client), store=StatehouseStore(client, index=INDEX))


def write_edited_thread(client):
    saver = StatehouseSaver(client)
    data.chat(saver, "edited-delta", 7, "delta")
    edited = data.chat_graph(saver, "delta")
    # So far back that the edit does not end in a snapshot of its own.
    before_a_snapshot = list(edited.get_state_history(data.config("edited-delta")))[12]
    edited.invoke({"messages": [("user", "edited question")]}, before_a_snapshot.config)


def write_retained(client):
    """Store no seed again, so that only the node's rule protects it from retention."""
    with patch.object(current, "seeds_of", AsyncMock(return_value=current.Seeds())):
        write_edited_thread(client)
    write_copied_thread(client)


def write_copied_thread(client):
    """From feature level 6, retention keeps what the copy inherits, and trims the later turns.

    The copy's latest checkpoint is not the one that was written last, because of the rollback.
    """
    saver = StatehouseSaver(client)
    data.chat(saver, "original", 2)
    rolled_back = data.config("original") | {"metadata": {"run_id": "rolled back"}}
    data.chat_graph(saver).invoke({"messages": ["never mind"]}, rolled_back)
    saver.delete_for_runs(["rolled back"])
    saver.copy_thread("original", "copy")
    data.chat(saver, "original", 2)
    # Savers up to 0.11.0 set such a label, which no longer keeps anything.
    client.labels.set("original", "langgraph/latest/")
    data.chat(saver, "original", 1)


def filing_graph(client, *, has_files):
    """Two releases of one graph, of which only one has the `DeltaChannel`."""
    fields = {"log": Annotated[list, operator.add]}
    if has_files:
        fields["files"] = Annotated[list, DeltaChannel(lambda files, writes: sum(writes, files))]
    graph = StateGraph(TypedDict("State", fields)).add_node("bot", lambda _: {})
    return graph.add_edge(START, "bot").compile(StatehouseSaver(client))


def write_runs(client):
    """The last checkpoint of `filing` inherits a channel, and `context` has a context's user."""
    filing_graph(client, has_files=True).invoke({"files": ["plan.md"]}, data.config("filing"))
    filing_graph(client, has_files=False).invoke({"log": ["no files"]}, data.config("filing"))
    graph = data.chat_graph(StatehouseSaver(client))
    graph.invoke({"messages": ["hello"]}, data.config("context"), context={"user_id": "cy"})


def write_memory_without_thread(client, folder):
    def note(state):
        get_store().put(folder, "home", {"text": state["messages"][-1].text})

    saver = StatehouseSaver(client, erase_on_delete=True)
    builder = StateGraph(MessagesState).add_node(note).add_edge(START, "note")
    config = data.config("gone") | {"metadata": ACME_USER}
    builder.compile(saver, store=StatehouseStore(client)).invoke({"messages": ["Oslo"]}, config)
    saver.delete_thread("gone")


def forget_acme_user(client):
    return forgetting.forget(client, metadata=ACME_USER, memories=["notes/acme/7"], reason="asked")


def write_namesakes(client):
    """Only the erasure still shows that acme had a user 7 too."""
    write_memory_without_thread(client, ("notes", "acme", "7"))
    config = data.config("namesake") | {"metadata": GLOBEX_USER}
    data.chat_graph(StatehouseSaver(client)).invoke({"messages": ["hi"]}, config)
    forget_acme_user(client)


def write_tenants(client):
    """User 7's memory outlives its thread, and `shared` has its tenant and users from contexts."""
    write_memory_without_thread(client, ("notes", "7"))
    saver = StatehouseSaver(client)
    for user in ("cy", "di"):
        context = {"tenant": "acme", "user_id": user}
        data.chat_graph(saver).invoke({"messages": ["hi"]}, data.config("shared"), context=context)


def write_langgraph(client):
    saver = StatehouseSaver(client)
    for channel in data.CHANNELS:
        data.refund(saver, f"refund-{channel}", channel)
        question = {"messages": [HumanMessage("parcel is lost")]}
        data.refund_graph(saver, channel).invoke(question, data.config(f"waiting-{channel}"))
    data.chat(saver, "chat-delta", 6, "delta", durability="exit")
    write_edited_thread(client)
    data.chat(saver, LONG_NAME, 1)
    data.chat(saver, "store/memories", 1)
    data.chat(encrypting_saver(client), "encrypted", 1)
    data.chat_graph(saver).invoke({"messages": [LARGE_MESSAGE]}, data.config("large"))
    data.nested(saver, "nested")
    data.chat(saver, "erased-original", 2, "delta")
    erasing = StatehouseSaver(client, erase_on_delete=True)
    # The name is from 0.13.0, which made a fork, and detached it in order to erase the original.
    erasing.copy_thread("erased-original", "detached")
    erasing.delete_thread("erased-original")
    store = StatehouseStore(client, index=INDEX)
    store.put(MEMORIES, "pet", {"text": "walks her dog"}, ttl=60 * 24 * 365)
    store.put(MEMORIES, LONG_NAME, {"text": "allergic to peanuts"})
    config = data.config("remembering") | {"metadata": {"user_id": "ada"}, "tags": ["support"]}
    memory_graph(client).invoke({"messages": ["any pets?"]}, config)


def recording_bot(client, day):
    """Sends only the last message, with a prompt in which one line changes."""
    saver = StatehouseSaver(client, record_requests=True)
    return bot(saver, prompt=lambda: f"It is {day}.\n{RULES}", keep=1)


def write_requests(client):
    say(recording_bot(client, "Monday"), "I am allergic to peanuts.")
    say(recording_bot(client, "Friday"), "Which dessert?")
    say(unlucky_bot(StatehouseSaver(client, record_requests=True)), "Hello?", thread="unlucky")


def write_deep_agent(client):
    """Its thread has snapshots of the messages and of the files, and some writes after them."""
    agent = upgrade_run.build(client, lambda written: written == NOTES)
    agent.invoke(upgrade_run.TASK, upgrade_run.config_of("ada"))


def write_chat(client):
    client.put("policy", "limit", 80)
    chat = Chat("ben", client, metadata={"user_id": "ben"}, tags=["support"])
    chat.append(CHAT[0], idempotency_key="message-1")
    with chat.step(run_id="refund") as step:
        step.put("orders", "1043", {"refunded": step.get("policy", "limit")})
        step.append(*CHAT[1:])
    chat.append({"role": "user", "content": "taken back"})
    chat.pop()
    Chat(LONG_NAME, client).append({"role": "user", "content": LARGE_MESSAGE})


def count_messages(chat, step):
    step.append({"role": "assistant", "content": f"I see {len(chat.messages())}."})


def write_overtaken_step(client):
    """A message arrives after the step has read the chat, so only `extra` says what it saw."""
    chat = Chat("overtaken", client)
    chat.append(CHAT[0])
    with chat.step(run_id="count") as step:
        count_messages(chat, step)
        chat.append(CHAT[0])


def write_memory_tool(client):
    command = {"command": "create", "path": "/memories/trip.md", "file_text": "Water: north"}
    StatehouseMemoryTool(client).call(command)


async def write_google(client):
    await session_data.write_google(client)
    memory = MemoryEntry(content=types.UserContent("walks her dog"))
    await StatehouseMemoryService(client).add_memory(
        app_name="shop", user_id="ada", memories=[memory]
    )
    await remember_event(client, "my PIN is 4711")


async def remember_event(client, text):
    event = Event(id="pin", author="user", timestamp=1e9, content=types.UserContent(text))
    await StatehouseMemoryService(client).add_events_to_memory(
        app_name="shop", user_id="ben", events=[event]
    )


async def write_mcp(client):
    await Memory(client, "facts").remember("user/name", "Ada", reason="she said so")
    graph = Graph(client, "graph")
    await graph.create_entities(
        [{"name": name, "entityType": "person", "observations": ["a customer"]} for name in "AB"]
    )
    await graph.create_relations([{"from": "A", "to": "B", "relationType": "knows"}])


async def write_async(url):
    writers = {
        "claude": session_data.write_claude,
        "google_adk": write_google,
        "mcp_server": write_mcp,
        "openai_agents": session_data.write_openai,
        "pydantic_ai": session_data.write_pydantic,
    }
    for namespace, writer in writers.items():
        async with AsyncStatehouse(url, namespace) as client:
            await writer(client)


def write_typescript(url, now):
    subprocess.run(
        ["node", "--import", "tsx", "test/langgraph/frozen-threads.ts", url, now.isoformat()],
        cwd=Path(__file__).parents[3] / "sdk/typescript",
        env=os.environ | {"STATEHOUSE_PYTHON": sys.executable},
        check=True,
    )


def write(url, now):
    """`now` is the time to which the clocks were set."""
    for namespace, writer in (
        ("chat", write_chat),
        ("langgraph", write_langgraph),
        ("runs", write_runs),
        ("tenants", write_tenants),
        ("namesakes", write_namesakes),
        ("steps", write_overtaken_step),
        ("requests", write_requests),
        ("deepagents", write_deep_agent),
        ("retained", write_retained),  # features.py gives this namespace a retention rule.
        ("anthropic_memory", write_memory_tool),
    ):
        with Statehouse(url, namespace) as client:
            writer(client)
    asyncio.run(write_async(url))
    write_typescript(url, now)
