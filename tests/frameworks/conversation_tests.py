"""Conversations written by the current frameworks decode to the messages that those report."""

import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import TypedDict

import pytest
from agents.extensions.memory import EncryptedSession
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import Command, Overwrite
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse, conversations
from tests.frameworks import conversation_data as data
from tests.frameworks.conversation_data import CHANNELS, config
from tests.frameworks.importing_tests import FIXTURES, run
from tests.helpers.conversations import EXPECTED, outline


def stored(graph, thread):
    return [message.text for message in graph.get_state(config(thread)).values["messages"]]


def decoded(client, thread, **options):
    return [message.text for message in conversations.read(client, thread, **options).messages]


async def test_the_frameworks_still_write_what_was_recorded(statehouse, url):
    data.write_langgraph(statehouse)
    await data.write_sessions(url, statehouse.namespace)
    actual = {agent: outline(conversations.read(statehouse, agent)) for agent in EXPECTED}
    # The parallel nodes of this graph finish in any order.
    assert sorted(actual.pop("nested")) == sorted(EXPECTED["nested"])
    assert actual == {agent: lines for agent, lines in EXPECTED.items() if agent != "nested"}


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("channel", CHANNELS)
def test_messages_equal_the_state_after_every_kind_of_change(statehouse, channel, durability):
    graph, thread = data.chat_graph(StatehouseSaver(statehouse), channel), config("t")
    history = []

    def invoke(messages, target=thread):
        graph.invoke({"messages": messages}, target, durability=durability)
        history.append((statehouse.head().commit_ts, stored(graph, "t")))
        return graph.get_state(thread).config

    first = invoke([HumanMessage("one", id="1")])
    invoke([HumanMessage("x" * 1_100_000, id="2")])
    invoke([HumanMessage("three", id="3")])
    invoke([HumanMessage("edited", id="1"), HumanMessage("four")])
    invoke([RemoveMessage("2"), HumanMessage("five")])
    invoke([HumanMessage("branch")], first)
    invoke([RemoveMessage(REMOVE_ALL_MESSAGES), AIMessage("summary"), HumanMessage("six")])
    invoke(Overwrite([HumanMessage("seven", id="7")]))
    for commit_ts, expected in history:
        assert decoded(statehouse, "t", at=commit_ts) == expected


def test_every_resume_point_continues_with_its_code(statehouse):
    saver = StatehouseSaver(statehouse)
    data.refund(saver, "t")
    for number, step in enumerate(conversations.read(statehouse, "t").steps):
        name, graph = f"fork-{number}", data.refund_graph(saver)
        statehouse.fork("t", step.resume.agent_id(name), at=step.resume.commit_ts)
        before = stored(graph, name)
        names = {"graph": graph, "Command": Command, "new_input": {"messages": ["more"]}}
        with suppress(RuntimeError):  # The tool's first attempt fails.
            eval(step.resume.code(name).replace("...", "True"), names)
        assert decoded(statehouse, name) == stored(graph, name)
        assert stored(graph, name)[: len(before)] == before
        assert (
            conversations.read(statehouse, name).runs[-1].steps[-1].commit_ts
            > step.resume.commit_ts
        )


def test_reasons_name_nodes_and_error_classes_but_no_content(statehouse):
    data.refund(StatehouseSaver(statehouse), "t")
    reasons = [event.metadata.reason for event in statehouse.replay("t")]
    expected = {"loop step 0, next: model", "node model completed", "task failed: RuntimeError"}
    assert expected <= set(reasons)
    assert not any(word in reason for reason in reasons for word in ("bank", "parcel", "approve"))


@pytest.mark.parametrize("release", ["1.0.0", "2.0.0", "2.0.10", "3.0.1"])
def test_threads_of_earlier_langgraph_releases_decode(statehouse, tmp_path, release):
    with closing(sqlite3.connect(tmp_path / "old.db")) as database:
        database.executescript((FIXTURES / f"sqlite-{release}.sql").read_text())
    run(tmp_path / "old.db")
    threads = [
        agent for agent in statehouse.list_agents() if conversations.list_paths(statehouse, agent)
    ]
    assert threads
    for thread in threads:
        conversation = conversations.read(statehouse, thread)
        assert conversation.state == {
            "order": {"number": 7},
            "stage": "paid",
            "note": "paid in full",
        }
        assert conversation.messages[0].role == "user"
        assert all(step.name for step in conversation.steps)
        updated = {name for step in conversation.steps for name in step.updates}
        assert updated == conversation.state.keys()


def test_state_that_is_named_like_its_node_is_shown(statehouse):
    builder = StateGraph(TypedDict("State", {"question": str, "answer": str}))
    builder.add_node("answer", lambda _: {"answer": "north"}).add_edge(START, "answer")
    graph = builder.compile(checkpointer=StatehouseSaver(statehouse))
    expected = graph.invoke({"question": "where?"}, config("t"))
    conversation = conversations.read(statehouse, "t")
    assert (conversation.state, conversation.steps[-1].updates) == (expected, {"answer": "north"})


@pytest.mark.parametrize("channel", CHANNELS)
def test_a_run_that_commits_on_exit_is_one_step(statehouse, channel):
    data.chat(StatehouseSaver(statehouse), "t", 2, channel, durability="exit")
    assert outline(conversations.read(statehouse, "t")) == EXPECTED["exit"]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_imported_runs_keep_their_times(statehouse, tmp_path, is_encrypted):
    serde = EncryptedSerializer(data.ReversingCipher()) if is_encrypted else None
    started_at = datetime.now(UTC)
    with closing(sqlite3.connect(tmp_path / "old.db", check_same_thread=False)) as database:
        data.refund(SqliteSaver(database, serde=serde), "t")
    ended_at = datetime.now(UTC)
    run(tmp_path / "old.db")
    steps = conversations.read(statehouse, "t").steps
    times = [time for step in steps for time in (step.started_at, step.ended_at) if time]
    assert started_at < min(times) < max(times) < ended_at
    assert [step.status for step in steps if step.name == "tools"][-2:] == (
        [] if is_encrypted else ["failed", "completed"]
    )


async def test_the_items_of_an_encrypted_session_are_placeholders(statehouse, url):
    async with AsyncStatehouse(url, namespace=statehouse.namespace) as client:
        session = EncryptedSession("s", StatehouseSession("s", client), "key")
        await session.add_items([{"role": "user", "content": "secret"}])
    assert decoded(statehouse, "openai-agents/s") == ["<encrypted>"]


def test_a_stateful_subgraph_nests_only_the_steps_of_each_call(statehouse):
    graph = StateGraph(MessagesState).add_node("inner", data.chat_graph(True))
    compiled = graph.add_edge(START, "inner").compile(checkpointer=StatehouseSaver(statehouse))
    for question in ("one", "two"):
        compiled.invoke({"messages": [question]}, config("t"), durability="sync")
    calls = [step for step in conversations.read(statehouse, "t").steps if step.name == "inner"]
    assert [[message.text for message in step.subgraphs[0].messages] for step in calls] == [
        ["one", "answer to one"],
        ["two", "answer to two"],
    ]


def test_a_breakpoint_is_pending_and_resuming_it_is_a_new_run(statehouse):
    graph = data.chat_graph(StatehouseSaver(statehouse))
    graph.invoke({"messages": ["one"]}, config("t"), interrupt_before=["reply"])
    assert outline(conversations.read(statehouse, "t")) == [
        "run pending",
        "input> user: one",
        "reply> pending",
    ]
    graph.invoke(None, config("t"))
    runs = conversations.read(statehouse, "t").runs
    assert [[step.name for step in run.steps] for run in runs] == [["input"], ["reply"]]
