"""The `threads` command on LangGraph threads, compared with the graph's own state."""

import json
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver

CONFIG = {"configurable": {"thread_id": "t"}}


def reply(state):
    return {"messages": [AIMessage(f"answer to {state['messages'][-1].text}")]}


def approve(state, config):
    interrupt("May I?")
    return {"messages": [AIMessage(repr(config["configurable"].get("user_id")))]}


def graph_of(client, state, *nodes):
    builder = StateGraph(state)
    for node in nodes:
        builder.add_node(node).add_edge(START, node.__name__)
    return builder.compile(StatehouseSaver(client))


def export(ctl, graph):
    """Return the transcript's `is_complete`, and whether it has the messages of the graph."""
    result = ctl("threads", "--export")
    thread = json.loads(result.out)
    assert ("only if your reducer" in result.err) == (thread["is_complete"] is None)
    expected = [message.text for message in graph.get_state(CONFIG).values["messages"]]
    return thread["is_complete"], [item["content"] for item in thread["messages"]] == expected


def test_the_transcript_of_a_delta_channel_is_known_only_at_a_snapshot(ctl, client):
    def last_three(messages, batches):
        return sum(batches, messages)[-3:]

    class State(TypedDict):
        messages: Annotated[list, DeltaChannel(last_three, snapshot_frequency=4)]

    graph, results = graph_of(client, State, reply), []
    for turn in range(4):
        graph.invoke({"messages": [HumanMessage(f"question {turn}")]}, CONFIG)
        results.append(export(ctl, graph))
    assert results == [(None, True), (True, True), (None, False), (True, True)]


def test_a_transcript_is_not_known_while_a_message_is_pending(ctl, client):
    class State(TypedDict):
        messages: Annotated[list, lambda old, new: (old + new)[-1:]]

    graph = graph_of(client, State, reply, approve)
    graph.invoke({"messages": [HumanMessage("question")]}, CONFIG)
    assert export(ctl, graph) == (None, False)
    graph.invoke(Command(resume=True), CONFIG)
    assert export(ctl, graph) == (True, True)


def test_the_resume_code_passes_a_uuid_user_unless_there_are_several(ctl, client):
    def code_after_question_of(user):
        graph.invoke(
            {"messages": ["Refund?"]}, {"configurable": {"thread_id": "t", "user_id": user}}
        )
        (entry,) = json.loads(ctl("threads", "--inbox", "-o", "json").out)
        return entry["code"]

    graph, user = graph_of(client, MessagesState, approve), uuid4()
    exec(code_after_question_of(user), {"graph": graph, "Command": Command, "answer": True})
    assert graph.get_state(CONFIG).values["messages"][-1].text == repr(user)
    shared = code_after_question_of(uuid4())
    assert 'such as "user_id"' in shared
    assert "UUID" not in shared


class StateWithValue(MessagesState):
    value: Any


@pytest.mark.parametrize("number", [4915112345678, 48151623, -300, 1299.95, 1.5e-07])
def test_search_finds_a_number_that_only_a_checkpoint_holds(ctl, client, number):
    def note(_):
        return {"value": number}

    graph_of(client, StateWithValue, note).invoke({"messages": ["Hi"]}, CONFIG, durability="exit")
    assert any(page.matches for page in client.find_text(str(number), history=True))
    assert "Found in 1 of 1 threads." in ctl("threads", f"--search={number}").err


def test_search_counts_a_thread_with_a_nested_value_that_it_cannot_show(ctl, client):
    def note(_):
        return {"value": {"files": [b"zebra"]}}

    graph_of(client, StateWithValue, note).invoke({"messages": ["Hi"]}, CONFIG)
    assert "1 could not be read in full" in ctl("threads", "--search=zebra").err


def test_search_covers_a_subgraph_that_is_longer_than_a_page(ctl, client, monkeypatch):
    monkeypatch.setattr("statehouse.conversations.text_search._STEPS_PER_READ", 3)
    words = ["zebra", *"abcdefgh"]
    nodes = [(f"node_{word}", lambda _, word=word: {"value": word}) for word in words]
    inner = StateGraph(StateWithValue).add_sequence(nodes).add_edge(START, "node_zebra").compile()

    def delegate(_):
        inner.invoke({"value": ""})

    graph_of(client, MessagesState, delegate).invoke({"messages": ["Hi"]}, CONFIG)
    assert "Found in 1 of 1 threads." in ctl("threads", "--search=zebra").err


def test_search_for_a_number_counts_a_thread_that_the_application_pickled(ctl, client):
    def note(_):
        return {"value": SimpleNamespace(phone=31415926, note="lorem ipsum " * 30)}

    graph = graph_of(client, StateWithValue, note)
    graph.checkpointer = StatehouseSaver(client, serde=JsonPlusSerializer(pickle_fallback=True))
    graph.invoke({"messages": ["Hi"]}, CONFIG)
    assert "1 could not be read in full" in ctl("threads", "--search=31415926").err
