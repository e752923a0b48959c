"""Totals, forks and cards say only what is true of a LangGraph thread."""

import html
import json
import re
from datetime import datetime, timedelta
from urllib.parse import urlencode

import pytest
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt
from statehouse.cli.main import run
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations
from tests.fixtures import clients, consoles
from tests.frameworks.console.console_thread_support import code_in, ids_in
from tests.helpers.console import get, submit, text_of

THREAD = {"configurable": {"thread_id": "t"}}
UNRECORDED = "only model calls that left a message are counted"


browser = consoles.browser
client = clients.in_new_namespace


@pytest.fixture
def address(client):
    return lambda path, **query: f"{path}?{urlencode(query | {'ns': client.namespace})}"


@pytest.fixture
def page(browser, address):
    return lambda path, **query: get(browser, address(path, **query))


def model_of(*input_tokens, **options):
    replies = [
        AIMessage(
            "Ok",
            usage_metadata={"input_tokens": count, "output_tokens": 0, "total_tokens": count},
            response_metadata={"model_name": "gpt-4o"},
        )
        for count in input_tokens
    ]
    return GenericFakeChatModel(messages=iter(replies), **options)


def graph_of(client, *, record_requests=False, **nodes):
    builder = StateGraph(MessagesState).add_sequence(list(nodes.items()))
    saver = StatehouseSaver(client, record_requests=record_requests)
    return builder.add_edge(START, next(iter(nodes))).compile(saver)


def step_named(client, name):
    return next(step for step in conversations.read(client, "t").steps if step.name == name)


def draft(_):
    return {"messages": [("ai", "A draft")]}


def approve(_):
    return {"messages": [("ai", interrupt("Send it?"))]}


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_total_is_whole_or_says_that_it_may_not_be(
    statehouse_server, client, page, capsys, is_recorded
):
    model = model_of(*[5000] * 8, 1200)

    def route(_):
        for _ in range(8):
            model.invoke("Which?")

    def answer(state):
        return {"messages": [model.invoke(state["messages"])]}

    graph = graph_of(client, record_requests=is_recorded, route=route, answer=answer)
    graph.invoke({"messages": ["Hi"]}, THREAD)
    for text in (text_of(page("/runs")), text_of(page("/agent", id="t"))):
        assert ("41,200" if is_recorded else "1,200") in text
        assert text.count(UNRECORDED) == (not is_recorded)
    run(
        [
            "--url",
            statehouse_server.url,
            "--namespace",
            client.namespace,
            "threads",
            "--export",
            "--runs",
        ]
    )
    output = capsys.readouterr()
    assert json.loads(output.out)["counts_only_messages"] is not is_recorded
    assert output.err.count(UNRECORDED) == (not is_recorded)
    step = step_named(client, "route")
    panel = text_of(page("/selection", id="t", at=step.commit_ts, step=step.id))
    assert ("40,000 tokens in" in panel) == is_recorded


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_cached_reply_is_marked_and_costs_nothing(client, page, is_recorded):
    model = model_of(1200, cache=InMemoryCache())
    graph = graph_of(
        client, record_requests=is_recorded, answer=lambda _: {"messages": [model.invoke("Hi")]}
    )
    for name in ("first", "t"):
        graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": name}})
    assert [run.input_tokens for run in conversations.find_runs(client)] == [0, 1200]
    runs = text_of(page("/runs", id="t"))
    assert "0 (1 cached) $0.00 " in runs
    assert (UNRECORDED in runs) is not is_recorded
    assert "1 reply from a cache" in text_of(page("/agent", id="t"))


@pytest.mark.parametrize("days", [3, -3])
def test_a_duration_does_not_depend_on_the_nodes_clock(client, monkeypatch, days):
    class SkewedClock(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days)

    monkeypatch.setattr("langgraph.pregel._checkpoint.datetime", SkewedClock)
    graph = graph_of(client, draft=draft, approve=approve, send=draft)
    graph.invoke({"messages": ["Hi"]}, THREAD)
    waiting = conversations.read(client, "t").runs
    graph.invoke(Command(resume="yes"), THREAD)
    for item in (*waiting, *conversations.read(client, "t").runs):
        times = [time for step in item.steps for time in (step.started_at, step.ended_at)]
        assert max(times) - min(times) < timedelta(hours=1)


@pytest.mark.parametrize("name", ["draft", "send"])
def test_a_fork_can_be_found_and_continued_later(client, page, name):
    graph = graph_of(client, draft=draft, send=draft)
    for thread in ("t", "later"):
        graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": thread}})
    conversations.fork(client, "t", step_named(client, name), "trial")
    assert ids_in(page("/threads")) == ["trial", "later", "t"]
    assert text_of(page("/threads")).count("fork of t") == 1
    names = {"graph": graph, "may_continue": True, "new_input": {"messages": ["More"]}}
    exec(code_in(page("/agent", id="trial")), names)
    assert len(conversations.read(client, "trial").messages) == (3 if name == "draft" else 6)
    assert '<pre class="code">' not in page("/agent", id="trial")


def test_the_dialog_of_a_fork_names_the_parallel_steps(browser, client, address, page):
    builder = StateGraph(MessagesState)
    for name in ("flights", "hotels"):
        builder.add_node(name, draft).add_edge(START, name)
    builder.compile(StatehouseSaver(client)).invoke({"messages": ["Hi"]}, THREAD)
    _, first, second = conversations.read(client, "t").steps
    query = {"do": "branch", "id": "t", "at": first.commit_ts, "step": first.id}
    assert f"ran in parallel: {second.name}" in text_of(page("/change", **query))
    forked = submit(browser, address("/change", **query), name="trial").text
    assert f'data-address="{html.escape(address("/agent", id="trial"))}"' in forked


def test_parallel_questions_are_labelled_alike_on_the_card_and_in_the_code(client, page):
    def refund(amount):
        interrupt({"question": "Please check this refund with care. " * 5, "amount": amount})

    builder = StateGraph(MessagesState).add_node(refund)
    builder.add_conditional_edges(START, lambda _: [Send("refund", n) for n in (110, 220, 330)])
    builder.compile(StatehouseSaver(client)).invoke({"messages": ["Hi"]}, THREAD)
    inbox = page("/inbox")
    on_card = re.findall(r"Question (\d) .*? amount (\d+)", text_of(inbox))
    assert len(on_card) == 3
    assert re.findall(r'answer(\d), .*question \1: .*"amount": (\d+)', code_in(inbox)) == on_card


def test_a_thread_stays_in_the_inbox_until_an_update_moves_it_on(client, page):
    graph = graph_of(client, draft=draft, approve=approve)
    graph.invoke({"messages": ["Hi"]}, THREAD)
    for text in ("A better draft", "The best draft"):
        graph.update_state(THREAD, {"messages": [("ai", text)]})
        assert graph.get_state(THREAD).next == ("approve",)
        assert "Send it?" in text_of(page("/inbox"))
    exec(code_in(page("/inbox")), {"graph": graph, "may_continue": True})
    assert [item.value for item in graph.get_state(THREAD).interrupts] == ["Send it?"]
    graph.update_state(THREAD, {"messages": [("ai", "Rejected")]}, as_node="approve")
    assert ids_in(page("/inbox")) == []
    graph_of(client, draft=draft).invoke({"messages": ["Thanks"]}, THREAD)
    assert "status" not in client.get_attributes("t")


def test_a_duration_leaves_out_the_pause_after_an_update(client):
    graph = graph_of(client, draft=draft, approve=approve)
    graph.invoke({"messages": ["Hi"]}, THREAD)
    graph.update_state(THREAD, {"messages": [("ai", "A better draft")]})
    graph.invoke(None, THREAD)
    *_, update, asked = conversations.read(client, "t").steps
    assert update.ended_at < asked.started_at


def test_a_card_does_not_promise_an_answer_that_the_retry_asks_for_again(client, page):
    failures = [None, ConnectionError("down"), None]

    def pay(state):
        if failure := failures.pop(0):
            raise failure
        return approve(state)

    graph = graph_of(client, pay=pay)
    (question,) = graph.invoke({"messages": ["Hi"]}, THREAD)["__interrupt__"]
    with pytest.raises(ConnectionError):
        graph.invoke(Command(resume={question.id: "yes"}), THREAD)
    inbox = page("/inbox")
    exec(code_in(inbox), {"graph": graph})
    assert graph.get_state(THREAD).interrupts
    assert "may ask again" in text_of(inbox)
