"""Conversations written by the current frameworks decode to the messages that those report."""

import sqlite3
import threading
from contextlib import closing, suppress
from datetime import UTC, datetime
from operator import add
from typing import Annotated, TypedDict, get_type_hints

import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import Command, Overwrite, interrupt
from statehouse.conversations._threads import overview
from statehouse.conversations._threads.text_search import TextQuery, search_thread
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations
from tests.frameworks.support import conversation_data as data
from tests.frameworks.support.conversation_data import CHANNELS, config
from tests.frameworks.support.conversation_support import decoded, lines
from tests.frameworks.support.databases import FIXTURES
from tests.frameworks.support.importing_support import run
from tests.helpers.conversations import EXPECTED, outline
from tests.helpers.waiting import TIMEOUT_S


def stored(graph, thread):
    return [message.text for message in graph.get_state(config(thread)).values["messages"]]


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.slow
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
            exec(step.resume.code(name), names | {"answer": True})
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


def one_node(client, state, node):
    builder = StateGraph(state).add_node("node", node).add_edge(START, "node")
    return builder.compile(checkpointer=StatehouseSaver(client))


def title(client):
    (thread,) = conversations.find_threads(client)
    return overview.title_of(client, thread, client.head().commit_ts)


def inbox_code(client):
    (thread,) = conversations.find_threads(client)
    return overview.inbox_cards(client, [thread], client.head().commit_ts)[0].stop.code


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("sends_history", [False, True])
def test_an_entrypoint_that_saves_a_list(statehouse, durability, sends_history):
    @entrypoint(checkpointer=StatehouseSaver(statehouse))
    def bot(messages, *, previous=None):
        earlier = [] if sends_history else previous or []
        return [*earlier, *messages, {"role": "assistant", "content": "sure?"}]

    saved = []
    for _ in range(2):
        messages = [*(saved if sends_history else []), {"role": "user", "content": "yes"}]
        saved = bot.invoke(messages, config("t"), durability=durability)
    assert decoded(statehouse, "t") == [message["content"] for message in saved]
    shown = [line.partition("> ")[2] for line in lines(statehouse)]
    assert shown == ["user: yes", "assistant: sure?"] * 2
    assert len(conversations.read(statehouse, "t").runs) == 2


def test_an_entrypoint_without_messages_shows_its_input_output_and_saved_value(statehouse):
    @entrypoint(checkpointer=StatehouseSaver(statehouse))
    def shop(order, *, previous=None):
        return entrypoint.final(value=100 // order["count"], save={"last": order["item"]})

    with pytest.raises(ZeroDivisionError):
        shop.invoke({"item": "lamp", "count": 0}, config("t"))
    shop.invoke({"item": "chair", "count": 2}, config("t"))
    assert outline(conversations.read(statehouse, "t")) == [
        "run failed",
        'input> input = {"item": "lamp", "count": 0}',
        "shop> failed: ZeroDivisionError('integer division or modulo by zer",
        "run completed",
        'input> input = {"item": "chair", "count": 2}',
        "shop> output = 50",
        'shop> previous = {"last": "chair"}',
    ]
    assert conversations.read(statehouse, "t").state == {
        "output": 50,
        "previous": {"last": "chair"},
    }
    assert title(statehouse) == "lamp"


@pytest.mark.parametrize("channel", ["list", "delta"])
def test_messages_are_found_under_any_name(statehouse, channel):
    history = get_type_hints(data.state_of(channel), include_extras=True)["messages"]

    class State(TypedDict):
        messages: Annotated[list, add]
        pages: list
        chat: history

    pages = [{"type": "pdf", "content": "terms", "page": 2}]
    graph = one_node(statehouse, State, lambda _: {"chat": [AIMessage("north")]})
    graph.invoke({"pages": pages, "chat": [HumanMessage("where?")]}, config("t"))
    assert decoded(statehouse, "t") == ["where?", "north"]
    assert conversations.read(statehouse, "t").state["pages"] == pages
    assert title(statehouse) == "where?"


def test_state_without_messages_is_shown_and_found_with_all_its_writes(statehouse):
    class State(TypedDict):
        question: str
        notes: Annotated[list, add]

    updates = [Command(update={"notes": [note]}) for note in ("river", "lake")]
    one_node(statehouse, State, lambda _: updates).invoke({"question": "water?"}, config("t"))
    assert lines(statehouse) == [
        'input> question = "water?"',
        'node> notes = [["river"], ["lake"]]',
    ]
    assert title(statehouse) == "water?"
    (thread,) = conversations.find_threads(statehouse)
    (hit,) = search_thread(statehouse, thread, TextQuery("river"), 5).hits
    assert (hit.source, hit.step.name) == ("state", "node")


def test_an_input_that_the_graph_rejected_is_shown(statehouse):
    graph = one_node(statehouse, MessagesState, lambda _: None)
    with pytest.raises(ValueError, match="Unexpected message type"):
        graph.invoke({"messages": [{"role": "martian", "content": "hello"}]}, config("t"))
    assert "input> unknown: hello" in lines(statehouse)


def test_finished_parallel_tasks_are_in_the_order_of_get_state(statehouse):
    is_stored = threading.Event()

    class Saver(StatehouseSaver):
        def put_writes(self, config, writes, task_id, task_path=""):
            super().put_writes(config, writes, task_id, task_path)
            if task_path.endswith(", b"):
                is_stored.set()

    builder = StateGraph(MessagesState)
    builder.add_node("a", lambda _: is_stored.wait(TIMEOUT_S) and {"messages": [AIMessage("slow")]})
    builder.add_node("b", lambda _: {"messages": [AIMessage("fast")]})
    builder.add_node("c", lambda _: interrupt("go on?"))
    for name in "abc":
        builder.add_edge(START, name)
    graph = builder.compile(checkpointer=Saver(statehouse))
    graph.invoke({"messages": ["hello"]}, config("t"))
    assert decoded(statehouse, "t") == stored(graph, "t") == ["hello", "slow", "fast"]


@pytest.mark.parametrize("is_imported", [False, True])
def test_each_answer_follows_its_question(statehouse, tmp_path, is_imported):
    def node(state):
        interrupt("name?")
        interrupt("city?")

    with closing(sqlite3.connect(tmp_path / "old.db", check_same_thread=False)) as database:
        graph = one_node(statehouse, MessagesState, node)
        graph = graph.copy({"checkpointer": SqliteSaver(database)}) if is_imported else graph
        for request in ({"messages": ["hello"]}, Command(resume="Ada"), Command(resume="Oslo")):
            graph.invoke(request, config("t"))
    expected = [
        'waiting: "name?"',
        'answered: "Ada"',
        'waiting: "city?"',
        'answered: "Oslo"',
    ]
    if is_imported:
        run(tmp_path / "old.db")
        # SqliteSaver keeps the last question and the first answer.
        expected = ['waiting: "city?"', 'imported answers = ["Ada"]']
    assert lines(statehouse)[1:] == [f"node> {line}" for line in expected]


def test_the_code_of_the_inbox_and_of_a_fork_passes_the_config_again(statehouse):
    values = {"user_id": "ada", "temperature": 0.5, "prompt": "Be brief. " * 40, "request_id": "r"}

    def node(state, config):
        for name, value in values.items():
            assert config["configurable"][name] == value
        return {"messages": [AIMessage(f"{interrupt('ok?')} {config['metadata']['plan']}")]}

    graph = one_node(statehouse, MessagesState, node)
    configurable = {"thread_id": "t", "manual": "x" * 100_000, **values}
    graph.invoke({"messages": ["hi"]}, {"configurable": configurable, "metadata": {"plan": "pro"}})
    code, point = inbox_code(statehouse), conversations.read(statehouse, "t").steps[-1].resume
    assert 'such as "manual", context=' in code
    statehouse.fork("t", "copy", at=point.commit_ts)
    names = {"graph": graph, "Command": Command, "answer": "yes"}
    exec(code, names)
    exec(point.code("copy"), names)
    assert stored(graph, "t") == stored(graph, "copy") == ["hi", "yes pro"]


def test_a_subgraph_shows_only_the_messages_that_its_caller_lacks(statehouse):
    inner = data.chat_graph(None)

    def node(state):
        return inner.invoke({"messages": [*state["messages"], HumanMessage("briefing")]})

    graph = one_node(statehouse, MessagesState, node)
    for question in ("one", "two"):
        graph.invoke({"messages": [question]}, config("t"))
    paths = conversations.list_paths(statehouse, "t")[1:]
    assert [
        [item.text for step in subgraph.steps for item in step.messages]
        for subgraph in (conversations.read(statehouse, "t", path=path) for path in paths)
    ] == [["briefing", "answer to briefing"]] * 2
