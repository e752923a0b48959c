"""`explain --text` follows words through graphs of several shapes, each with a planted loss.

The provider's log is the truth about which calls were given the words.
"""

import asyncio
import html
import itertools
import json
import operator
import re
import shlex
from typing import Annotated, TypedDict

import httpx
import pytest
from langchain.agents import create_agent
from langchain_core.documents import Document
from langchain_core.messages import (
    AIMessage,
    HumanMessage,
    RemoveMessage,
    SystemMessage,
    ToolMessage,
)
from langchain_core.tools import tool
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.config import get_config
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt
from statehouse.cli import main
from statehouse.errors import NotFoundError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._decoder.requests import _ChainReader
from statehouse.integrations.langgraph._format import requests as request_format
from statehouse.integrations.langgraph._words.following import follow_words
from statehouse.integrations.langgraph._words.memories import VERSIONS_SEARCHED_MAX
from statehouse.integrations.langgraph._words.rows import SCREEN_ROWS
from statehouse.models import Grant

from statehouse import conversations
from tests.frameworks.langgraph.requests import fixtures
from tests.frameworks.support.langgraph_support import Model, graph_of
from tests.frameworks.support.model_requests_support import (
    RECORDS,
    RULES,
    bot,
    config_of,
    explain,
    say,
    scripted,
    steps_of,
)
from tests.helpers.console import Browser, get, link_in, running_console, submit, text_of
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.shifted_cluster import ShiftedCluster
from tests.helpers.waiting import eventually

ALLERGY = "I am allergic to peanuts."
DINNER = (ALLERGY, "Which starter?", "Which dessert?")


saver = fixtures.saver
server = fixtures.server


@pytest.fixture
def follow(capsys):
    def follow(words, *arguments):
        capsys.readouterr()
        assert main.run(["-o", "json", "explain", "t", "--text", words, *arguments]) == 0
        return json.loads(capsys.readouterr().out)

    return follow


def calls_in(followed):
    return [finding for finding in followed["findings"] if finding["kind"] == "call"]


def verdicts(followed):
    return [(call["node"], call["given"], call["result_had_words"]) for call in calls_in(followed)]


def changes(followed):
    """Return the kind, the node and the place of each finding about the state."""
    return [
        (finding["kind"], finding["node"], finding["passage"]["place"])
        for finding in followed["findings"]
        if finding["kind"] not in ("call", "answer", "failed", "last step")
    ]


def logged(server, words):
    """Return whether each request that reached the provider had the words."""
    return ["yes" if words in json.dumps(body) else "no" for _, _, body in server.requests]


def given(followed):
    return [call["given"] for call in calls_in(followed)]


def chain(state, *nodes):
    return StateGraph(state).add_sequence(nodes).add_edge(START, nodes[0].__name__)


# -- A bot that trims its messages


def long_dinner(graph):
    say(graph, ALLERGY, *(f"Question {turn}?" for turn in range(2, 7)))


def test_the_last_call_that_was_given_the_words_and_the_first_that_was_not(
    statehouse, saver, server, follow, capsys
):
    long_dinner(bot(saver, server.openai(), keep=3))
    assert logged(server, "peanuts") == ["yes", "yes", "no", "no", "no", "no"]
    answers = [step.commit_ts for step in steps_of(statehouse) if step.name == "node"]
    followed = follow("peanuts")
    assert given(followed) == logged(server, "peanuts")[1:]
    assert [call["commit_ts"] for call in calls_in(followed)] == answers[1:]
    shown = explain(capsys, "t", "--text", "peanuts")
    assert f"given [node] commit={answers[1]} call 1;" in shown
    assert f"not given [node] commit={answers[2]} calls 2 to 5" in shown


@pytest.mark.parametrize("router_keeps", [1, 1000])
def test_another_node_does_not_hide_when_the_answer_stopped_getting_them(
    saver, server, follow, router_keeps
):
    def route(state):
        scripted().invoke(state["messages"][-router_keeps:])

    def answer(state):
        return {"messages": [server.openai().invoke(state["messages"][-5:])]}

    long_dinner(chain(MessagesState, route, answer).compile(checkpointer=saver))
    assert logged(server, "peanuts") == ["yes"] * 3 + ["no"] * 3
    calls = [call["given"] for call in calls_in(follow("peanuts")) if call["node"] == "answer"]
    assert calls[-4:] == ["yes", "no", "no", "no"]


def test_after_a_handoff_the_last_call_that_was_given_them_is_another_nodes(saver, follow):
    def sales(state):
        return {"messages": [scripted().invoke(state["messages"])]}

    def kitchen(state):
        return {"messages": [scripted().invoke(state["messages"][-1:])]}

    builder = StateGraph(MessagesState).add_node(sales).add_node(kitchen)
    builder.add_conditional_edges(
        START, lambda state: "sales" if len(state["messages"]) < 5 else "kitchen"
    )
    long_dinner(builder.compile(checkpointer=saver))
    assert verdicts(follow("peanuts")) == [("sales", "yes", False), *[("kitchen", "no", None)] * 4]


def test_words_that_no_call_was_given_are_followed_from_their_source(saver, follow):
    long_dinner(graph_of(lambda _: {"messages": [scripted().invoke("Hi")]}, checkpointer=saver))
    assert given(follow("peanuts")) == ["no"] * 6
    assert given(follow("Zanzibar")) == ["no"], "without a source, only the last turn"


# -- A summarizing node


class Summarized(MessagesState):
    summary: str


def summarizing_bot(saver, model, *, summary=None):
    """It summarizes after its third answer. The model's summary lacks whatever was said."""

    def answer(state):
        prompt = SystemMessage(f"Summary: {state.get('summary', '')}")
        return {"messages": [model.invoke([prompt, *state["messages"]])]}

    def summarize(state):
        text = model.invoke([*state["messages"], HumanMessage("Summarize.")]).text
        removals = [RemoveMessage(id=message.id) for message in state["messages"][:-2]]
        return {"summary": summary.pop(0) if summary else text, "messages": removals}

    builder = chain(Summarized, answer).add_node(summarize)
    builder.add_conditional_edges(
        "answer", lambda state: "summarize" if len(state["messages"]) > 5 else END
    )
    return builder.compile(checkpointer=saver)


def test_a_summary_lost_the_words_many_turns_ago(statehouse, saver, server, follow, capsys):
    graph = summarizing_bot(saver, server.openai())
    say(graph, ALLERGY, "Two")
    server.requests.clear()
    say(graph, "Three")
    third_turn, at = logged(server, "peanuts"), statehouse.head().commit_ts
    say(graph, *(f"Question {number}" for number in range(6)))
    server.requests.clear()
    say(graph, "Which dessert?")

    followed = follow("Allergic to PEANUTS")
    assert logged(server, "peanuts") == ["no"]
    assert verdicts(followed)[:3] == [
        ("answer", "yes", False),
        ("summarize", "yes", False),
        ("answer", "no", None),
    ]
    assert set(given(followed)[3:]) == {"no"}
    assert calls_in(followed)[1]["reply_had_words"] is False
    assert changes(followed) == [
        ("first seen", "input", "user message"),
        ("removed", "summarize", "user message"),
    ]
    assert followed["findings"][3]["commit_ts"] <= at
    shown = explain(capsys, "t", "--text", "peanuts")
    assert f"user message: {ALLERGY}" in shown
    assert "not given [answer]" in shown
    assert "a rewording is not found" in shown

    earlier = follow("peanuts", "--at", str(at))
    assert given(earlier) == third_turn
    assert verdicts(earlier) == [("answer", "yes", False), ("summarize", "yes", False)]
    kinds = [finding["kind"] for finding in earlier["findings"]]
    assert kinds == ["first seen", "call", "answer", "call", "removed"]


def test_the_second_summary_lost_what_the_first_had_kept(saver, follow):
    graph = summarizing_bot(saver, scripted(), summary=["Avoids peanuts.", "Likes soup."])
    say(graph, ALLERGY, *(f"Question {number}" for number in range(5)))
    followed = follow("peanuts")
    assert changes(followed)[1:] == [
        ("removed", "summarize", "user message"),
        ("removed", "summarize", "field summary"),
    ]
    removals = [item for item in followed["findings"] if item["kind"] == "removed"]
    assert [item["still_in"] for item in removals] == [["field summary"], []]


# -- Retrieval with a grader, and no messages


class Retrieval(TypedDict):
    question: str
    documents: list
    log: Annotated[list, operator.add]
    generation: str


PAGES = ["Shipping takes a week.", "Refunds are possible for 90 days.", "We wrap gifts."]


def corrective_retrieval(saver, model):
    def retrieve(state):
        return {"documents": [Document(page) for page in PAGES], "log": [f"Found {PAGES[1]}"]}

    def grade(state):
        for document in state["documents"]:
            model.invoke(f"Is this relevant to {state['question']} {document.page_content}")
        return {"documents": state["documents"][::2], "log": ["Graded."]}

    def generate(state):
        pages = "\n".join(document.page_content for document in state["documents"])
        answer = model.invoke(f"{pages}\n{state['question']}")
        return {"generation": answer.text, "log": ["Answered."]}

    return chain(Retrieval, retrieve, grade, generate).compile(checkpointer=saver)


def test_a_grader_dropped_the_page(saver, server, follow):
    corrective_retrieval(saver, server.openai()).invoke({"question": "Refund?"}, config_of())
    followed = follow('"90 days"')
    assert given(followed) == logged(server, "90 days") == ["no", "yes", "no", "no"]
    assert verdicts(followed)[1] == ("grade", "yes", False)
    # The log is written without the words too, but its reducer keeps them.
    assert changes(followed) == [
        ("first seen", "retrieve", "field documents"),
        ("removed", "grade", "field documents"),
    ]
    (removal,) = [item for item in followed["findings"] if item["kind"] == "removed"]
    assert removal["still_in"] == ["field log"]
    assert (followed["findings"][-1]["kind"], followed["findings"][-1]["node"]) == (
        "last step",
        "generate",
    )


# -- A supervisor with workers


@tool
def book():
    """Book the flight."""
    return "Booked. Warning: the passport expires too soon."


def supervised_team(saver, model):
    worker = create_agent(model, [book])

    def supervisor(state):
        reply = model.invoke(state["messages"])
        if len(state["messages"]) == 1:
            return Command(goto="flights")
        return Command(goto=END, update={"messages": [reply]})

    def flights(state):
        result = worker.invoke({"messages": ["use book"]})
        return Command(goto="supervisor", update={"messages": result["messages"][-1:]})

    builder = chain(MessagesState, supervisor).add_node(flights)
    return builder.compile(checkpointer=saver)


def test_a_worker_did_not_pass_on_a_tools_warning(saver, server, follow):
    say(supervised_team(saver, server.anthropic()), "Book me a flight.")
    followed = follow("passport expires")
    assert given(followed) == logged(server, "passport expires")
    assert verdicts(followed) == [
        ("supervisor", "no", None),
        ("flights > model", "no", None),
        ("flights > model", "yes", False),
        ("supervisor", "no", None),
    ]
    assert changes(followed) == [
        ("first seen", "flights > tools", "tool result"),
        ("not returned", "flights", "tool result"),
    ]


def test_a_run_that_is_one_step_still_has_all_its_calls(saver, server, follow):
    graph = supervised_team(saver, server.openai())
    say(graph, "Book me a flight.", durability="exit")
    followed = follow("passport expires")
    assert sorted(given(followed)) == sorted(logged(server, "passport expires"))
    assert ("flights > model", "yes", None) in verdicts(followed)
    assert any('durability="exit"' in notice for notice in followed["notices"])


def front_desk(saver, model):
    def triage(state):
        model.invoke(state["messages"])
        return Command(graph=Command.PARENT, goto="expert")

    def expert(state):
        return {"messages": [model.invoke("Recommend a dessert.")]}

    builder = StateGraph(MessagesState).add_node(expert).add_edge(START, "desk")
    builder.add_node("desk", chain(MessagesState, triage).compile())
    return builder.compile(checkpointer=saver)


def test_the_call_of_an_agent_that_hands_over_is_listed(saver, server, follow):
    say(front_desk(saver, server.openai()), ALLERGY)
    followed = follow("peanuts")
    assert given(followed) == logged(server, "peanuts") == ["yes", "no"]
    assert [call["node"] for call in calls_in(followed)] == ["desk > triage", "expert"]


# -- A brief that feeds parallel subgraphs


class Research(MessagesState):
    brief: str
    notes: Annotated[list, operator.add]
    report: str


class Topic(TypedDict):
    topic: str
    notes: list


def deep_research(saver, model):
    def write_brief(state):
        model.invoke(state["messages"])
        return {"brief": "Compare laptops for travel."}

    def plan(state):
        model.invoke(state["brief"])
        topics = ("Weight for travel", "Battery", "Screen")
        return Command(goto=[Send("research", {"topic": topic}) for topic in topics])

    def search(state):
        return {"notes": [model.invoke(state["topic"]).text]}

    def report(state):
        return {"report": model.invoke([state["brief"], *state["notes"]]).text}

    builder = chain(Research, write_brief, plan).add_node(report).add_edge("research", "report")
    builder.add_node("research", chain(Topic, search).compile())
    return builder.compile(checkpointer=saver)


def test_words_that_only_a_request_had_are_not_called_missing(saver, server, follow):
    model = server.openai()

    def answer(state):
        return {"messages": [model.invoke([SystemMessage("Offer a voucher."), *state["messages"]])]}

    say(chain(MessagesState, answer).compile(checkpointer=saver), "My parcel is late.")
    followed = follow("voucher")
    assert verdicts(followed) == [("answer", "yes", False)]
    assert followed["notices"][0].startswith("A model was given these words, but no step")
    assert follow("refund")["notices"][0].startswith("These words were not found")


def test_the_brief_lost_the_budget(saver, server, follow, capsys):
    say(deep_research(saver, server.openai()), "A laptop for travel, under 900 euros.")
    followed = follow("900 euros")
    assert given(followed) == logged(server, "900 euros")
    assert verdicts(followed) == [
        ("write_brief", "yes", False),
        ("plan", "no", None),
        *[("research > search", "no", None)] * 3,
        ("report", "no", None),
    ]
    assert "No step was found that removed them from the state." in followed["notices"]
    assert "calls 3 to 5" in explain(capsys, "t", "--text", "900 euros")

    kept = follow("travel")
    assert sorted(given(kept)) == sorted(logged(server, "travel"))
    assert [call["result"]["place"] for call in calls_in(kept)[:2]] == ["field brief", "Send"]


# -- Other shapes


def functional_workflow(saver, model):
    @task
    def shorten(text):
        return model.invoke(text).text

    @task
    def reply(text):
        return model.invoke(text)

    @entrypoint(checkpointer=saver)
    def workflow(text):
        return reply(shorten(text).result()).result()

    return workflow


def test_the_functional_api(saver, server, follow):
    functional_workflow(saver, server.openai()).invoke(ALLERGY, config_of(), durability="sync")
    followed = follow("peanuts")
    assert given(followed) == logged(server, "peanuts") == ["yes", "no"]
    assert changes(followed) == [("first seen", "input", "user message")]
    assert verdicts(follow("Answer"))[1] == ("workflow > reply", "yes", True)


def test_the_calls_before_an_interrupt_belong_to_the_answer(saver, server, follow):
    model = server.openai()

    def plan(state):
        return {"summary": model.invoke(state["messages"]).text}

    def approve(state):
        interrupt("Go on?")

    def answer(state):
        return {"messages": [model.invoke(state["summary"])]}

    graph = chain(Summarized, plan, approve, answer).compile(checkpointer=saver)
    say(graph, ALLERGY)
    graph.invoke(Command(resume="Yes, and no shrimp."), config_of())
    assert given(follow("peanuts")) == logged(server, "peanuts") == ["yes", "no"]
    assert changes(follow("shrimp")) == [("first seen", "approve", "answer to an interrupt")]


def test_a_memory_that_was_read_and_not_passed_on(statehouse, saver, follow):
    store, model = StatehouseStore(statehouse), scripted()
    store.put(("diet",), "ada", {"text": ALLERGY})

    def answer(state):
        store.get(("diet",), "ada")
        return {"messages": [model.invoke(state["messages"])]}

    say(chain(MessagesState, answer).compile(checkpointer=saver, store=store), "Which dessert?")
    store.put(("diet",), "ada", {"text": "Eats anything."})
    followed = follow("peanuts")
    assert changes(followed) == [("first seen", "answer", "memory diet/ada v1")]
    assert given(followed) == ["no"]

    assert main.run(["memory", "erase", "diet/ada", "--reason", "asked"]) == 0
    followed = follow("peanuts")
    assert (changes(followed), given(followed)) == ([], ["not recorded"])
    notices = " ".join(followed["notices"])
    assert "1 version of memories" in notices
    assert "it was erased" in notices


def test_a_memory_was_overwritten_between_two_reads(statehouse, saver, follow, capsys):
    store, model = StatehouseStore(statehouse), scripted()
    store.put(("diet",), "ada", {"text": ALLERGY})
    store.put(("diet",), "bob", {"text": "Hates olives."})

    def answer(state):
        diet = store.get(("diet",), "ada").value["text"]
        return {"messages": [model.invoke([SystemMessage(diet), *state["messages"]])]}

    graph = chain(MessagesState, answer).compile(checkpointer=saver, store=store)
    say(graph, "I went vegan.")
    store.put(("diet",), "ada", {"text": "Is vegan."})
    say(graph, "Which starter?", "Which dessert?")
    followed = follow("peanuts")
    assert changes(followed) == [
        ("first seen", "answer", "memory diet/ada v1"),
        ("overwritten", "answer", "memory diet/ada v1"),
    ]
    assert given(followed) == ["yes", "no", "no"]
    shown = explain(capsys, "t", "--text", "peanuts")
    assert "dropped by v2" in shown
    assert "a later version of this memory, which did not have them" in shown
    assert "No step was found" not in shown
    # Another memory has these words, so the notice must not speak of all memories.
    assert "the memories that its steps read" in follow("olives")["notices"][0]


def test_a_subgraph_removed_a_message_that_its_caller_still_has(saver, server, follow):
    """As in a swarm whose agents summarize: a subgraph does not return its removals."""
    say(graph_of(summarizing_bot(None, server.openai()), checkpointer=saver), *DINNER)
    (removal,) = (item for item in follow("peanuts")["findings"] if item["kind"] == "removed")
    assert removal["node"] == "node > summarize"
    assert removal["still_in"] == ["user message of an outer graph"]


def test_a_subgraph_that_is_one_step_is_not_said_to_withhold_its_input(saver, follow):
    def think(state):
        return {"messages": [AIMessage("One moment.")]}

    def hand_over(state):
        return Command(graph=Command.PARENT, goto="answer")

    def answer(state):
        return {"messages": [AIMessage("Try the tart.")]}

    builder = StateGraph(MessagesState).add_node(answer)
    builder.add_node("triage", chain(MessagesState, think, hand_over).compile())
    graph = builder.add_edge(START, "triage").compile(checkpointer=saver)
    say(graph, *DINNER, durability="exit")
    assert [kind for kind, _, _ in changes(follow("peanuts"))] == ["first seen"]


def test_a_read_in_a_subgraph_is_reported_once(statehouse, saver, follow):
    store = StatehouseStore(statehouse)
    store.put(("diet",), "ada", {"text": ALLERGY})

    def recall(state):
        store.get(("diet",), "ada")

    say(graph_of(chain(MessagesState, recall).compile(), checkpointer=saver, store=store), "Hi")
    assert changes(follow("peanuts")) == [("first seen", "node > recall", "memory diet/ada v1")]


def test_a_subgraph_that_keeps_its_state_loses_the_words_in_a_later_call(saver, follow):
    summaries = ["Avoids peanuts.", "Likes soup."]

    def note(state):
        return {"summary": summaries.pop(0)}

    inner = chain(Summarized, note).compile(checkpointer=True)
    say(graph_of(inner, checkpointer=saver), "One", "Two")
    assert changes(follow("peanuts"))[-1] == ("removed", "node > note", "field summary")


def test_a_fork_has_the_calls_of_its_parent(statehouse, saver, follow):
    say(bot(saver, keep=3), *DINNER, thread="parent")
    statehouse.fork("parent", "t")
    followed = follow("peanuts")
    assert (changes(followed)[0][0], given(followed)) == ("first seen", ["yes", "no"])
    assert "trimmed" not in " ".join(followed["notices"])


def test_prompts_tools_and_documents_count_as_given(saver, server, follow):
    source = {"type": "text", "media_type": "text/plain", "data": "Refunds take 90 days."}
    image = {"type": "base64", "media_type": "image/png", "data": "AAAAwoolAAAA"}
    content = [{"type": "document", "source": source}, {"type": "image", "source": image}]
    model = server.anthropic().bind_tools([book])
    prompt = [SystemMessage("Größe " * 50 + "Be kind."), HumanMessage(content)]
    say(graph_of(lambda _: {"messages": [model.invoke(prompt)]}, checkpointer=saver), "Hello")

    for words in ("Be kind", "90 days", "Book the flight"):
        (call,) = calls_in(follow(words))
        assert [call["given"]] == logged(server, words) == ["yes"]
        assert words in call["passage"]["text"]
    assert given(follow("wool")) == ["no"]


def test_a_number_in_the_settings_was_not_given_but_a_schema_was(saver, follow):
    schema = {"type": "object", "description": "Name a dessert."}
    model = scripted().bind(max_tokens=2500, response_schema=schema)
    say(bot(saver, model, keep=1), "My budget is 2500.", "What do you suggest?")
    assert given(follow("2500")) == ["yes", "no"]
    assert given(follow("dessert")) == ["yes"]


def test_words_were_given_in_a_list_that_python_formatted(saver, server, follow):
    pages = [Document('Ask for O\'Brien, who grants "refunds" for 90\xa0days.')]
    model = server.openai()
    say(graph_of(lambda _: {"messages": [model.invoke(f"{pages}")]}, checkpointer=saver), "Hello")
    assert given(follow("O'Brien")) == given(follow('"90 days"')) == ["yes"]


def test_an_artifact_and_reasoning_are_named_as_such(saver, follow):
    call = {"name": "search", "args": {}, "id": "1"}
    reasoning = {"reasoning_content": "Perhaps sesame."}
    messages = [
        AIMessage("", tool_calls=[call], additional_kwargs=reasoning),
        ToolMessage("Found a page.", tool_call_id="1", artifact="It has peanuts."),
    ]
    bot(saver).invoke({"messages": messages}, config_of())
    followed = follow("peanuts")
    assert changes(followed) == [("first seen", "input", "artifact of a tool result")]
    assert given(followed) == ["no"]
    (call,) = calls_in(follow("sesame"))
    assert call["passage"]["place"] == "reasoning of an assistant message"


def test_words_that_are_far_apart_are_shown_as_such(saver, capsys):
    prompt = f"Talk to guests. Some are allergic.\n{RULES}\nWe sell peanuts."
    say(bot(saver, prompt=lambda: prompt), "Hello")
    assert "elsewhere in this text" in explain(capsys, "t", "--text", "allergic to peanuts")
    assert "not given" in explain(capsys, "t", "--text", '"allergic to peanuts"')
    say(bot(saver, prompt=lambda: prompt), ALLERGY)
    shown = explain(capsys, "t", "--text", "allergic to peanuts")
    assert "elsewhere in this text" not in shown


def test_a_failed_run_is_followed_to_its_failure(saver, server, follow):
    say(bot(saver, server.openai()), ALLERGY)
    server.requests.clear()
    with pytest.raises(Exception, match="too long"):
        say(bot(saver, server.openai("broken")), "Which dessert?")
    followed = follow("peanuts")
    assert given(followed) == logged(server, "peanuts")
    assert verdicts(followed) == [("node", "yes", None)]
    assert followed["findings"][-1]["kind"] == "failed"


def test_a_regenerated_answer_has_only_its_own_calls(saver, follow):
    say(bot(saver), *DINNER)
    forgetful = bot(saver, keep=1)
    before = next(state for state in forgetful.get_state_history(config_of()) if state.next)
    forgetful.invoke(None, before.config)
    assert given(follow("peanuts")) == ["yes", "no"], "the second turn, and the new third one"


def test_a_persons_answer_is_not_attributed_to_a_call(saver, capsys):
    graph = bot(saver)
    say(graph, ALLERGY)
    graph.update_state(config_of(), {"messages": [AIMessage("Take the tart.")]})
    assert "No model call wrote this answer" in explain(capsys, "t", "--text", "peanuts")


def test_the_answer_is_what_its_last_editor_left(saver, follow):
    def draft(state):
        return {"messages": [AIMessage("We agree. We cannot sign before the audit.")]}

    def rewrite(state):
        return {"messages": [AIMessage("We agree.", id=state["messages"][-1].id)]}

    inner = chain(MessagesState, draft, rewrite)
    for graph, node in (
        (inner.compile(checkpointer=saver), "rewrite"),
        (graph_of(inner.compile(), checkpointer=saver), "node > rewrite"),
    ):
        say(graph, "Reply to them.")
        (answer,) = (item for item in follow("audit")["findings"] if item["kind"] == "answer")
        assert (answer["node"], answer["passage"]["text"]) == (node, "We agree.")


# -- From a line to the request of its step


def tagging_model(server):
    """Tells the provider which LangGraph task makes each request."""

    def tag(request):
        request.headers["x-task"] = get_config()["configurable"]["checkpoint_ns"]

    return server.openai(http_client=httpx.Client(event_hooks={"request": [tag]}))


def parallel_graders(saver, model):
    def grade(state):
        for number in range(6):
            model.invoke(f"{state['topic']}, page {number}")

    def idle(state):
        return {"notes": ["peanuts"]}

    builder = StateGraph(Research).add_node(grade).add_node(idle)
    sends = [Send(node, {"topic": topic}) for node in ("grade", "idle") for topic in DINNER]
    return builder.add_conditional_edges(START, lambda _: sends).compile(checkpointer=saver)


CHAT = {"messages": [ALLERGY]}
SHAPES = {
    "summary": (summarizing_bot, {"messages": [*DINNER, "Four", "Five"]}, "peanuts"),
    "grader": (corrective_retrieval, {"question": "Refund?"}, "90 days"),
    "team": (supervised_team, CHAT, "passport"),
    "handoff": (front_desk, CHAT, "peanuts"),
    "research": (deep_research, CHAT, "peanuts"),
    "parallel": (parallel_graders, CHAT, "peanuts"),
    "functional": (functional_workflow, ALLERGY, "peanuts"),
}


@pytest.mark.parametrize(
    "mode",
    [
        "async",
        "exit",
        *(pytest.param(mode, marks=pytest.mark.slow) for mode in ("sync", "asyncio")),
    ],
)
@pytest.mark.parametrize("shape", SHAPES)
def test_each_printed_commit_leads_to_the_calls_of_its_step(
    statehouse, saver, server, capsys, shape, mode
):
    build, question, words = SHAPES[shape]
    graph = build(saver, tagging_model(server))
    if mode != "asyncio":
        graph.invoke(question, config_of(), durability=mode)
    else:
        asyncio.run(graph.ainvoke(question, config_of()))

    # A call belongs to the innermost of its tasks that has a stored result.
    commits = {step.task_id: step.commit_ts for step in steps_of(statehouse) if step.is_task}
    sent = {}
    for _, headers, body in server.requests:
        tasks = [segment.partition(":")[2] for segment in headers["x-task"].split("|")]
        owner = next((commits[task] for task in reversed(tasks) if task in commits), None)
        sent.setdefault(owner, []).append([item["content"] or "" for item in body["messages"]])

    shown = explain(capsys, "t", "--text", words, "--full")
    printed = {}
    for commit in set(re.findall(r"commit=(\d+)", shown)):
        code = main.run(["-o", "json", "explain", "t", "--at", commit, "--request"])
        output = capsys.readouterr()
        requests = json.loads(output.out) if code == 0 else []
        texts = [[item["content"] for item in request["messages"]] for request in requests]
        printed[int(commit)] = texts
        if mode != "exit":
            assert sorted(texts) == sorted(sent.get(int(commit), [])), shown
        if not requests:
            assert re.search("made no recorded model call|No model call was", output.err)
    everything = itertools.chain.from_iterable
    assert sorted(everything(printed.values())) == sorted(everything(sent.values()))


class LateCheckpointSaver(StatehouseSaver):
    """Commits the checkpoint that starts the node only after that node's result."""

    def put(self, config, checkpoint, metadata, new_versions):
        if metadata["step"] == 0:
            prefix = f"langgraph/write//{checkpoint['id']}/"
            eventually(lambda: self._clients.blocking.list_keys("t", prefix=prefix))
        return super().put(config, checkpoint, metadata, new_versions)


def test_a_result_that_was_committed_before_its_checkpoint(statehouse, follow, capsys):
    say(bot(LateCheckpointSaver(statehouse, record_requests=True)), ALLERGY)
    (call,) = calls_in(follow("peanuts"))
    shown = explain(capsys, "t", "--at", str(call["commit_ts"]), "--request")
    assert shown.startswith("===== call 1 of 1: node")


def test_a_step_without_a_call_is_named(saver, follow, capsys):
    say(bot(saver), *DINNER[:2])
    at = str(follow("starter")["findings"][0]["commit_ts"])
    shown = explain(capsys, "t", "--at", at, "--request", code=1)
    assert shown == "[input] made no recorded model call in this step."
    # Without --request, that commit selects the answer before it.
    options = re.search(r"Use --request with (--at \d+)", explain(capsys, "t", "--at", at))[1]
    assert f"[user] {ALLERGY} [reply]" in explain(capsys, "t", "--request", *options.split())


def test_a_step_that_has_not_run_has_no_commit(saver, capsys):
    def search(state):
        return {"documents": PAGES}

    graph = chain(Retrieval, search).compile(saver, interrupt_before=["search"])
    graph.invoke({"question": "Refund?"}, config_of())
    assert "last step [search] No" in explain(capsys, "t", "--text", "refund")


# -- Memories that lost the words earlier


def recalling_bot(saver, store):
    def answer(state):
        store.get(("diet",), "ada")
        return {"messages": [scripted().invoke(state["messages"])]}

    return chain(MessagesState, answer).compile(checkpointer=saver, store=store)


def test_another_thread_dropped_the_words_from_a_memory(statehouse, saver, follow, capsys):
    store = StatehouseStore(statehouse)
    store.put(("diet",), "ada", {"text": ALLERGY})

    def rewrite(state):
        store.put(("diet",), "ada", {"text": scripted().invoke("Shorten the profile.").text})

    rewriter = chain(MessagesState, rewrite).compile(checkpointer=saver, store=store)
    say(rewriter, "Go", thread="night job")
    saver.delete_thread("night job")
    store.put(("diet",), "ada", {"text": "Is vegan."})
    say(recalling_bot(saver, store), *DINNER[1:])

    followed = follow("peanuts")
    assert changes(followed) == [("overwritten", "answer", "memory diet/ada v1")]
    assert [call["is_too_early"] for call in calls_in(followed)] == [False]
    shown = explain(capsys, "t", "--text", "peanuts")
    assert "were not found" not in shown
    assert re.search(r"dropped by v2 in commit \d+ .* in thread night job \[rewrite\]", shown)
    command = re.search("see: statehousectl .*?explain (.* --request)", shown)[1]
    assert "[user] Shorten the profile. [reply]" in explain(capsys, *shlex.split(command))


def test_a_deleted_memory_is_found_until_it_is_erased(statehouse, saver, capsys):
    store = StatehouseStore(statehouse)
    store.put(("diet",), "ada", {"text": ALLERGY})
    store.delete(("diet",), "ada")
    say(recalling_bot(saver, store), "Which dessert?")
    assert "deleted by v2" in explain(capsys, "t", "--text", "peanuts")

    assert main.run(["memory", "erase", "diet/ada", "--reason", "asked"]) == 0
    store.put(("diet",), "ada", {"text": "Is vegan."})
    say(recalling_bot(saver, store), "Which starter?")
    shown = explain(capsys, "t", "--text", "peanuts")
    assert "allergic" not in shown
    assert "earlier versions of diet/ada that were erased" in shown


@pytest.mark.slow
def test_earlier_versions_show_only_what_the_user_may_read(tmp_path):
    with SecureCluster(tmp_path) as cluster, cluster.client() as admin:
        saver, store = StatehouseSaver(admin), StatehouseStore(admin)
        store.put(("diet",), "ada", {"text": ALLERGY})

        def rewrite(state):
            store.put(("diet",), "ada", {"text": "Is vegan."})

        say(chain(MessagesState, rewrite).compile(saver, store=store), "Go", thread="job")
        say(recalling_bot(saver, store), "Which dessert?")
        thread = Grant.on("default/t", "read")
        cluster.create_user("clerk", thread)
        cluster.create_user("nurse", thread, Grant.on("default/store/*", "read"))
        with cluster.client("clerk") as clerk, cluster.client("nurse") as nurse:
            assert changes(follow_words(clerk, "t", "peanuts").to_dict()) == []
            loss = follow_words(nurse, "t", "peanuts").findings[0]
    assert (loss.dropped_by.version, loss.dropped_by.agent_id) == (2, "")


def test_the_search_of_earlier_versions_says_where_it_stopped(statehouse, saver, follow):
    store = StatehouseStore(statehouse)

    def rewrite(first, count):
        for text in (first, *map(str, range(count))):
            store.put(("diet",), "ada", {"text": text})

    rewrite("shrimp", 0)
    rewrite("peanuts", VERSIONS_SEARCHED_MAX)
    say(recalling_bot(saver, store), "One")
    rewrite("olives", VERSIONS_SEARCHED_MAX)
    say(recalling_bot(saver, store), "Two")
    assert changes(follow("peanuts")) == [("overwritten", "answer", "memory diet/ada v2")]
    assert changes(follow("olives")) == [("overwritten", "answer", "memory diet/ada v23")]
    followed = follow("shrimp")
    assert changes(followed) == []
    notices = " ".join(followed["notices"])
    assert "Also searched: 40 earlier versions of 1 memory" in notices
    assert "Not searched: further versions of diet/ada" in notices


def test_a_profile_that_each_turn_rewrites_takes_few_lines(statehouse, saver, capsys):
    store = StatehouseStore(statehouse)

    def rewrite(text):
        store.put(("diet",), "ada", {"text": f"Avoids peanuts. {text}"})

    def answer(state):
        store.get(("diet",), "ada")
        rewrite(len(state["messages"]))
        return {"messages": [AIMessage("Try the 3 tarts.")]}

    rewrite("")
    say(chain(MessagesState, answer).compile(checkpointer=saver, store=store), *["Hi"] * 8)
    shown = explain(capsys, "t")
    assert re.findall(r"read diet/ada v(\d+)", shown) == ["8", "7", "6"]
    assert "left out: 5 more versions of diet/ada" in shown
    assert explain(capsys, "t", "--text", "peanuts").count("seen again") == 1


# -- Deleted threads


@pytest.mark.parametrize("has_own_key", [False, True])
def test_a_deleted_thread_is_explained_as_it_was(statehouse, saver, capsys, browser, has_own_key):
    say(bot(saver, keep=1), *DINNER)
    commands = [["t"], ["t", "--text", "peanuts"], ["t", "--request"]]
    before = [explain(capsys, *command) for command in commands]
    if has_own_key:
        statehouse.put("t", "rating", 1)
    saver.delete_thread("t")
    (deletion,) = statehouse.replay("t", last=1)
    if has_own_key:
        statehouse.put("t", "rating", 2)

    for command, earlier in zip(commands, before, strict=True):
        shown, _, notice = explain(capsys, *command).partition(" 't' was deleted at ")
        assert shown == earlier
        assert f"in commit {deletion.commit_ts}. This is how it was" in notice
    for point in ("", f"&at={deletion.commit_ts}"):
        page = text_of(get(browser, f"/agent?id=t&ns={statehouse.namespace}{point}"))
        assert f"in commit {deletion.commit_ts}" in page
        assert f"not sent user: {ALLERGY}" in page
    assert "not given node" in text_of(find_ignored(browser, statehouse, "peanuts"))
    for read in (conversations.read, conversations.chat_history):
        with pytest.raises(NotFoundError):
            read(statehouse, "t")
    assert not list(conversations.find_threads(statehouse))

    say(bot(saver), "Hello again")
    assert "deleted" not in explain(capsys, "t")


@pytest.mark.parametrize("has_own_key", [False, True])
def test_a_rollback_is_not_taken_for_the_deletion(statehouse, saver, capsys, has_own_key):
    runs = [f"{statehouse.namespace}-{number}" for number in range(len(DINNER))]
    for text, run_id in zip(DINNER, runs, strict=True):
        bot(saver).invoke({"messages": [text]}, config_of() | {"metadata": {"run_id": run_id}})
    if has_own_key:
        statehouse.put("t", "rating", 1)
    for run_id in reversed(runs[1:]):
        saver.delete_for_runs([run_id])
    before = explain(capsys, "t", "--request")
    assert f"{ALLERGY} [reply]" in before
    saver.delete_thread("t")
    (deletion,) = statehouse.replay("t", last=1)

    shown, _, notice = explain(capsys, "t", "--request").partition(" 't' was deleted at ")
    assert shown == before
    assert f"in commit {deletion.commit_ts}." in notice


@pytest.mark.parametrize("has_own_key", [False, True])
def test_an_erased_thread_says_so(statehouse, capsys, browser, has_own_key):
    saver = StatehouseSaver(statehouse, record_requests=True, erase_on_delete=True)
    say(bot(saver), ALLERGY)
    if has_own_key:
        statehouse.put("t", "rating", 1)
    saver.delete_thread("t")
    for shown in (
        explain(capsys, "t", code=1),
        explain(capsys, "t", "--text", "allergic", code=1),
        text_of(get(browser, f"/agent?id=t&ns={statehouse.namespace}")),
    ):
        assert "Its history was erased." in shown
        assert "peanuts" not in shown


def test_a_forgotten_or_erased_thread_says_so(statehouse, saver, capsys):
    for thread in ("t", "deleted", "erased"):
        say(bot(saver), ALLERGY, thread=thread)
    statehouse.put("t", "rating", 1)
    saver.delete_thread("deleted")
    statehouse.erase("erased", everything=True)
    for thread, own_keys in (("t", ["--keep", "t/*"]), ("deleted", [])):
        assert main.run(["forget", f"user_id={thread}", *own_keys, "--reason=asked", "--yes"]) == 0
    for thread in ("t", "deleted", "erased"):
        for options in ([], ["--text", "peanuts"], ["--request"]):
            assert "history was erased" in explain(capsys, thread, *options, code=1)


# -- What cannot be read


def test_without_recording_the_state_is_still_followed(statehouse, follow):
    say(summarizing_bot(StatehouseSaver(statehouse), scripted()), *DINNER, "And to drink?")
    followed = follow("peanuts")
    assert [kind for kind, _, _ in changes(followed)] == ["first seen", "removed"]
    assert given(followed) == ["not recorded"]
    assert "record_requests=True" in " ".join(followed["notices"])


class Reversal:
    def encrypt(self, plaintext):
        return "reversal", plaintext[::-1]

    def decrypt(self, _, ciphertext):
        return ciphertext[::-1]


def test_encrypted_steps_are_not_said_to_lack_the_words(statehouse, follow):
    saver = StatehouseSaver(statehouse, record_requests=True, serde=EncryptedSerializer(Reversal()))
    say(bot(saver), *DINNER)
    followed = follow("peanuts")
    assert (changes(followed), given(followed)) == ([], ["not recorded"])
    notices = " ".join(followed["notices"])
    assert "that are encrypted" in notices
    assert "the record cannot be read: it is encrypted" in notices


@pytest.mark.slow
def test_a_trimmed_thread_gives_what_remains(follow, monkeypatch, capsys):
    with ShiftedCluster(1) as cluster, cluster.client() as client:
        say(bot(StatehouseSaver(client, record_requests=True), keep=3), *DINNER)
        say(bot(StatehouseSaver(client)), ALLERGY, thread="gone")
        StatehouseSaver(client).delete_thread("gone")
        cluster.trim(client)
        monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
        monkeypatch.setenv("STATEHOUSE_NAMESPACE", client.namespace)
        followed = follow("peanuts")
        at = str(calls_in(followed)[-1]["commit_ts"])
        request = explain(capsys, "t", "--at", at, "--request")
        deleted = explain(capsys, "gone", code=1)
    assert [(kind, place) for kind, _, place in changes(followed)] == [
        ("first seen", "user message")
    ]
    assert given(followed) == ["yes", "no"]
    assert "older history was trimmed" in " ".join(followed["notices"])
    assert "call 1 of 1: node" in request
    assert request.endswith("[user] Which dessert? [reply] You said Which dessert?")
    assert "Retention has trimmed its history" in deleted


def test_it_needs_words_and_a_thread(statehouse, saver, capsys):
    say(bot(saver), "Hello")
    statehouse.put("shop", "limit", 100)
    assert "has no conversation" in explain(capsys, "shop", "--text", "a", code=1)
    assert "cannot be combined" in explain(capsys, "shop", "limit", "--text", "a", code=2)
    assert "cannot be combined" in explain(capsys, "t", "--text", "a", "--request", code=2)
    assert main.run(["explain", "t", "--text", " "]) != 0
    assert "a search needs 1 to" in capsys.readouterr().err


# -- Long runs


def test_a_long_run_fits_a_screen_and_each_record_is_read_once(
    statehouse, saver, follow, capsys, monkeypatch
):
    monkeypatch.setattr(request_format, "_CHAIN_CHARS_MIN", 3000)
    requests = []
    model = Model(reply=lambda messages: requests.append(messages) or AIMessage("Go on."))

    def work(state):
        return {"messages": [model.invoke([RULES, *state["messages"][-20:]])]}

    def check(state):
        model.invoke("Is it done?")
        return Command(goto="work" if len(state["messages"]) <= 30 else END)

    graph = chain(MessagesState, work, check).compile(checkpointer=saver)
    graph.invoke({"messages": [ALLERGY]}, config_of() | {"recursion_limit": 100})
    written = [
        operation.key
        for event in statehouse.replay("t", prefix=RECORDS)
        for operation in event.operations
        if request_format.record_number(operation.key) and not operation.deleted
    ]
    assert len(set(map(request_format.chain_of, written))) > 2

    read, add = [], _ChainReader._add
    monkeypatch.setattr(
        _ChainReader, "_add", lambda self, row: read.append(row.key) or add(self, row)
    )
    truth = ["yes" if "peanuts" in str(messages) else "no" for messages in requests]
    assert given(follow("peanuts")) == truth
    assert sorted(read) == sorted(written)

    assert main.run(["explain", "t", "--text", "peanuts"]) == 0
    shown = capsys.readouterr().out
    assert len(shown.splitlines()) <= SCREEN_ROWS
    assert "20 of the calls 1 to 39" in shown
    assert "10 of the calls 41 to 59" in shown
    assert explain(capsys, "t", "--text", "peanuts", "--full").count("given [") == len(truth)


def test_a_long_pipeline_shows_each_loss_and_blames_no_earlier_call(
    statehouse, saver, capsys, browser
):
    def agent(number):
        def node(state):
            scripted().invoke(state["question"])
            return {"question": "A subpoena." if number in (3, 4, 8, 12) else "Growth."}

        return f"agent{number}", node

    builder = StateGraph(Retrieval).add_sequence([agent(number) for number in range(1, 17)])
    builder.add_edge(START, "agent1").compile(saver).invoke({"question": "Buy?"}, config_of())
    page = find_ignored(browser, statehouse, "subpoena")
    for shown in (explain(capsys, "t", "--text", "subpoena"), text_of(page)):
        assert re.findall(r"removed \[?agent(\d+)", shown) == ["5", "9", "13"]
        assert shown.count("had not come up yet") == 3
    marked = re.findall(r'class="missing">not given</span>\s*<span><b>agent(\d+)', page)
    assert marked == ["6", "7", "8", "10", "11", "12", "14", "15", "16"]


def test_a_parallel_task_is_not_blamed_for_what_another_found(saver, follow):
    class Report(TypedDict):
        sections: Annotated[list, operator.add]

    class Interview(Report):
        page: str
        notes: str

    def search(state):
        return {"notes": pages[state["page"]]}

    def write(state):
        return {"sections": [scripted().invoke("Write a section.").text]}

    def conclude(state):
        scripted().invoke(state["sections"])

    pages = {"safety": "It was recalled.", "cost": "It is cheap.", "law": "Recalled too."}
    builder = StateGraph(Report).add_node("interview", chain(Interview, search, write).compile())
    builder.add_node(conclude).add_edge("interview", "conclude")
    sends = [Send("interview", {"page": name}) for name in pages]
    builder.add_conditional_edges(START, lambda _: sends)
    # One task at a time, so that they are listed in this order.
    builder.compile(saver).invoke({"sections": []}, config_of() | {"max_concurrency": 1})
    calls = calls_in(follow("recalled"))
    assert [call["given"] for call in calls] == ["no"] * 4
    assert [call["is_too_early"] for call in calls] == [False, True, False, False]


def test_the_first_and_the_last_of_many_removals_are_shown(saver, follow, capsys):
    def trim(state):
        return {"messages": [RemoveMessage(id=item.id) for item in state["messages"]]}

    say(chain(MessagesState, trim).compile(checkpointer=saver), *[ALLERGY] * 9)
    removals = [item for item in follow("peanuts")["findings"] if item["kind"] == "removed"]
    shown = re.findall(r"removed \[trim\] commit=(\d+)", explain(capsys, "t", "--text", "peanuts"))
    assert shown == [str(removals[index]["commit_ts"]) for index in (0, -1)]


def test_a_run_that_is_one_step_had_its_question_before_its_calls(saver, follow):
    bot(saver, keep=1).invoke({"messages": list(DINNER)}, config_of(), durability="exit")
    (call,) = calls_in(follow("peanuts"))
    assert (call["given"], call["is_too_early"]) == ("no", False)


# -- The console


@pytest.fixture(scope="module")
def browser(statehouse_server):
    with running_console(statehouse_server.url, "--read-only") as address:
        yield Browser(address)


def find_ignored(browser, statehouse, words):
    """Open the thread, and press the button."""
    page = get(browser, f"/agent?id=t&ns={statehouse.namespace}")
    address = re.findall(r'action="([^"]*)"', page.partition("Find ignored words")[0])[-1]
    response = submit(browser, html.unescape(address), text=words)
    assert response.status == 200, response.text
    return response.text.partition('class="followed"')[2].partition("</section>")[0]


def test_the_console_follows_words_and_each_line_opens_its_step(statehouse, saver, server, browser):
    say(supervised_team(saver, server.openai()), "Book me a <b>flight</b>.")
    followed = find_ignored(browser, statehouse, "passport expires")
    shown = text_of(followed)
    assert "first seen flights > tools tool result: book: Booked. Warning: the passport" in shown
    assert "given flights > model call 3; the model's reply did not have them" in shown
    tools = next(step for step in steps_of(statehouse) if step.name == "tools")
    assert f'class="event" data-at="{tools.commit_ts}" data-step="{tools.id}"' in get(
        browser, link_in(followed, "first seen")
    )
    assert "<b>flight" not in find_ignored(browser, statehouse, "<b>flight").replace(
        "<b>flights", ""
    )


def test_the_console_offers_it_for_a_graph_without_messages(statehouse, saver, browser):
    corrective_retrieval(saver, scripted()).invoke({"question": "Refund?"}, config_of())
    assert "removed grade" in text_of(find_ignored(browser, statehouse, '"90 days"'))
