"""The `threads` command on LangGraph threads, compared with the graph's own state."""

import json
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.channels import DeltaChannel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse._client.session.session import Session
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations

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


def test_an_export_and_a_search_share_their_requests_among_threads(ctl, client, monkeypatch):
    graph, names = graph_of(client, MessagesState, reply), [f"t{n}" for n in range(40)]
    configs = {name: {"configurable": {"thread_id": name}} for name in names}
    for name, config in configs.items():
        graph.invoke({"messages": [HumanMessage(f"refund for {name}")]}, config)
    requests, collect = [], Session.collect
    monkeypatch.setattr(
        Session, "collect", lambda *args, **options: requests.append(1) or collect(*args, **options)
    )
    threads = list(map(json.loads, ctl("threads", "--export").out.splitlines()))
    assert len(requests) < len(names)
    assert [thread["agent_id"] for thread in threads] == names[::-1]
    for thread in threads:
        messages = graph.get_state(configs[thread["agent_id"]]).values["messages"]
        assert [item["content"] for item in thread["messages"]] == [item.text for item in messages]

    requests.clear()
    found = ctl("threads", "--search", "refund", "--limit", "30", "-o", "json").out.splitlines()
    assert [json.loads(line)["agent_id"] for line in found] == names[:9:-1]
    assert len(requests) < 30


def test_the_inbox_shares_its_requests_among_threads(ctl, client, monkeypatch):
    graph, names = graph_of(client, MessagesState, approve), [f"t{n}" for n in range(12)]
    asked = {}
    for name in names:
        result = graph.invoke({"messages": [f"for {name}"]}, {"configurable": {"thread_id": name}})
        asked[name] = result["__interrupt__"][0].id
    requests, collect = [], Session.collect
    monkeypatch.setattr(
        Session, "collect", lambda *args, **options: requests.append(1) or collect(*args, **options)
    )
    cards = json.loads(ctl("threads", "--inbox", "-o", "json").out)
    assert [(card["agent_id"], card["title"], card["questions"][0]["id"]) for card in cards] == [
        (name, f"for {name}", asked[name]) for name in reversed(names)
    ]
    assert len(requests) < 5 * len(names)


def inbox_code(ctl):
    (entry,) = json.loads(ctl("threads", "--inbox", "-o", "json").out)
    return entry["code"]


@pytest.mark.parametrize("user", [uuid4(), str(uuid4()), 7, "7"], ids=lambda x: type(x).__name__)
def test_the_resume_code_passes_the_user_of_the_run_with_its_type(ctl, client, user):
    graph = graph_of(client, MessagesState, approve)
    for each in (uuid4(), user):
        graph.invoke(
            {"messages": ["Refund?"]}, {"configurable": {"thread_id": "t", "user_id": each}}
        )
        exec(inbox_code(ctl), {"graph": graph, "Command": Command, "answer": True})
        assert graph.get_state(CONFIG).values["messages"][-1].text == repr(each)
    assert all("uuid_users" not in item.checkpoint for item in graph.checkpointer.list(CONFIG))


def test_resume_code_that_is_run_late_or_twice_answers_no_other_request(ctl, client):
    paid = []

    def refund(state):
        if interrupt(state["messages"][-1].text):
            paid.append(state["messages"][-1].text)

    def ask(text):
        graph.invoke({"messages": [text]}, CONFIG)
        return inbox_code(ctl)

    def run(code):
        exec(code, {"graph": graph, "Command": Command, "answer": True})

    def assert_refused(code):
        with pytest.raises(RuntimeError, match="has changed since"):
            run(code)

    graph = graph_of(client, MessagesState, refund)
    stale, current = ask("10"), ask("20")
    assert_refused(stale)
    assert paid == []
    run(current)
    assert_refused(current)
    waiting = ask("9000")
    assert_refused(current)
    assert paid == ["20"]
    run(waiting)
    assert paid == ["20", "9000"]


def test_the_resume_code_does_not_guess_the_user_of_a_run_that_named_none(ctl, client):
    graph, user = graph_of(client, MessagesState, approve), str(uuid4())
    graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": "t", "user_id": user}})
    graph.invoke({"messages": ["Refund?"]}, CONFIG)
    code = inbox_code(ctl)
    assert 'such as "user_id"' in code
    assert user not in code


def test_the_code_of_a_fork_passes_the_user_of_its_point_and_never_a_later_one(client):
    def greet(state, config):
        return {"messages": [AIMessage(repr(config["configurable"].get("user_id")))]}

    graph, users = graph_of(client, MessagesState, greet), [None, uuid4(), str(uuid4()), uuid4()]
    for user in users:
        graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": "t", "user_id": user}})
    runs = conversations.read(client, "t").runs
    for number, (run, user) in enumerate(zip(runs, users, strict=True)):
        point, name = run.steps[-1].resume, f"fork-{number}"
        client.fork("t", name, at=point.commit_ts)
        exec(point.code(name), {"graph": graph, "new_input": {"messages": ["Again"]}})
        messages = graph.get_state({"configurable": {"thread_id": name}}).values["messages"]
        assert [message.text for message in messages[-2:]] == ["Again", repr(user)]


@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize(
    ("request_", "title"),
    [
        (
            {"to": "help@shop.example", "parts": [{"body": "Where is my red lamp?"}]},
            "Where is my red lamp?",
        ),
        ({"api_key": "a long and secret phrase", "topic": "lamps"}, "lamps"),
        ({"order": 4711}, '{"request": {"order": 4711}}'),
    ],
)
def test_a_thread_whose_input_is_not_a_message_has_a_title(
    ctl, client, durability, request_, title
):
    class State(MessagesState):
        request: dict

    def triage(state):
        return {"messages": [AIMessage("No reply is needed to this email at all")]}

    graph_of(client, State, triage).invoke({"request": request_}, CONFIG, durability=durability)
    (thread,) = json.loads(ctl("threads", "-o", "json").out)
    assert thread["title"] == title


def test_the_inbox_marks_a_fork_and_shows_the_answer_that_a_retry_uses(ctl, client):
    def refund(state):
        interrupt("Refund 800?")
        raise TimeoutError

    graph = graph_of(client, MessagesState, refund)
    graph.invoke({"messages": ["Refund me"]}, CONFIG)
    client.fork("t", "trial")
    with pytest.raises(TimeoutError):
        graph.invoke(Command(resume="granted"), CONFIG)
    cards = {
        card["agent_id"]: card for card in json.loads(ctl("threads", "--inbox", "-o", "json").out)
    }
    assert (cards["t"]["fork_of"], cards["trial"]["fork_of"]) == (None, "t")
    ((stored,), others) = cards["t"]["answers"], cards["trial"]["answers"]
    assert (stored["question"]["value"], stored["answer"], others) == ("Refund 800?", "granted", [])
    text = ctl("threads", "--inbox").out
    assert "fork of: t " in text
    assert 'which the code uses again: "granted"' in text
