"""A real graph gives the same results with our saver and store as with LangGraph's own.

tests/frameworks has the complete suites, which need an environment of their own.
"""

import asyncio
import re
from pathlib import Path
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage
from langgraph.channels import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph, add_messages
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import conversations
from tests.helpers import markdown
from tests.helpers.commits import assert_nothing_written

GUIDE = Path(__file__).parents[4] / "docs/sdk/testing.md"
MEMORIES = ("memories", "u217")
CONFIG = {"configurable": {"thread_id": "t-4711", "user_id": "u217"}}
TURNS = ["remember Oslo", "where do I live?", "refund", Command(resume="yes"), "remember Bergen"]


def add_batches(messages, batches):
    for batch in batches:
        messages = add_messages(messages, batch)
    return messages


CHANNELS = {
    "list": lambda: add_messages,
    "delta": lambda: DeltaChannel(add_batches, snapshot_frequency=3),
    "transcript": lambda: TranscriptChannel(list),
}


def answer(state, config, store):
    namespace = "memories", config["configurable"]["user_id"]
    question = state["messages"][-1].content
    if question.startswith("remember "):
        store.put(namespace, "home", {"city": question.split()[1]})
        text = "Noted."
    elif question == "refund":
        text = f"Approved: {interrupt('Refund?')}"
    else:
        cities = [item.value["city"] for item in store.search(namespace)]
        text = f"After {len(state['messages'])} messages and {state['turns']} turns: {cities}"
    return {"messages": [AIMessage(text)], "turns": state.get("turns", 0) + 1}


@pytest.fixture(params=CHANNELS)
def build(request):
    class State(TypedDict):
        messages: Annotated[list, CHANNELS[request.param]()]
        turns: int

    class Input(TypedDict):
        messages: list

    builder = StateGraph(State, input_schema=Input).add_node(answer).add_edge(START, "answer")
    return lambda saver, store: builder.compile(checkpointer=saver, store=store)


def input_of(turn):
    return turn if isinstance(turn, Command) else {"messages": [("user", turn)]}


def described(snapshot):
    messages = [(message.type, message.content) for message in snapshot.values.get("messages", ())]
    interrupts = [item.value for item in snapshot.interrupts]
    return messages, snapshot.values.get("turns"), snapshot.next, interrupts


def stored(graph):
    items = [(item.key, item.value) for item in graph.store.search(MEMORIES)]
    return list(map(described, graph.get_state_history(CONFIG))), items


@pytest.mark.extended
@pytest.mark.parametrize("is_async", [False, True], ids=["invoke", "ainvoke"])
def test_history_and_memories_equal_those_of_langgraph(statehouse, build, is_async):
    expected = build(InMemorySaver(), InMemoryStore())
    with StatehouseSaver() as saver, StatehouseStore() as store:
        graph = build(saver, store)
        for turn in TURNS:
            expected.invoke(input_of(turn), CONFIG)
            if is_async:
                asyncio.run(graph.ainvoke(input_of(turn), CONFIG))
            else:
                graph.invoke(input_of(turn), CONFIG)
            assert described(graph.get_state(CONFIG)) == described(expected.get_state(CONFIG))
    # A new saver has nothing in its cache.
    restarted = build(StatehouseSaver(statehouse), StatehouseStore(statehouse))
    assert stored(restarted) == stored(expected)


def test_a_thread_is_found_by_its_user_until_it_is_deleted(statehouse, build):
    graph = build(StatehouseSaver(statehouse), StatehouseStore(statehouse))
    graph.invoke(input_of("refund"), CONFIG)
    (thread,) = conversations.find_threads(statehouse, metadata={"user_id": "u217"})
    assert (thread.agent_id, thread.status) == ("t-4711", "waiting")
    graph.checkpointer.delete_thread("t-4711")
    assert graph.get_state(CONFIG).values == {}
    assert not list(conversations.find_threads(statehouse, metadata={"user_id": "u217"}))


@pytest.mark.parametrize("place", ["configurable", "metadata"])
def test_a_users_id_may_be_a_uuid(statehouse, place):
    user = uuid4()
    config = {"configurable": {"thread_id": "t"}, "metadata": {"request_id": "r1"}}
    config[place]["user_id"] = user
    builder = StateGraph(dict).add_node("step", lambda state: state).add_edge(START, "step")
    saver = StatehouseSaver(statehouse)
    builder.compile(checkpointer=saver).invoke({}, config)
    assert "user_id" not in saver.get_tuple(config).metadata  # As in LangGraph's own savers.
    for unindexed in ({}, {"request_id": "r1"}):
        wanted = {"user_id": str(user)} | unindexed
        (thread,) = conversations.find_threads(statehouse, metadata=wanted)
        assert thread.users == (("user_id", str(user)),)


@pytest.mark.extended
def test_the_guide_runs_a_past_turn_again_without_writing(statehouse, build):
    graph = build(StatehouseSaver(statehouse), StatehouseStore(statehouse))
    for turn in ["remember Oslo", "hello", "hello"]:
        graph.invoke(input_of(turn), CONFIG)
    before_turn = statehouse.head().commit_ts
    original = graph.invoke(input_of("Where do I live?"), CONFIG)
    graph.invoke(input_of("remember Bergen"), CONFIG)
    head = statehouse.head()

    snippets = markdown.snippets(GUIDE.name, GUIDE.read_text("utf-8"))
    (code,) = [snippet.code for snippet in snippets if "InMemoryStore" in snippet.code]
    names = {"build": build}
    exec(re.sub(r"as_of\(\d+\)", f"as_of({before_turn})", code), names)

    texts = [message.content for message in names["result"]["messages"]]
    assert texts == [message.content for message in original["messages"]]
    assert texts[-1] == "After 7 messages and 3 turns: ['Oslo']"
    assert_nothing_written(statehouse, after=head.commit_ts)
