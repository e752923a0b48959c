"""The chat history and the trace agree with what a LangGraph application showed."""

import re
import sys
import threading
from contextlib import suppress

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import conversations, provenance
from tests.frameworks.support.chat_patterns import (
    PATTERNS,
    Script,
    Thread,
    block,
    call,
    chat,
    remove_last,
    say,
    sequence,
)
from tests.helpers import forking
from tests.helpers.chat_history import all_pages, history_of, shown
from tests.helpers.selection import slow
from tests.helpers.waiting import TIMEOUT_S

WITH_GAPS = {
    "ask_user_tool": "Q1 <interrupt> A",
    "deep_agent_dangling_call": "Q0 A0 Q1 <interrupt> Q2 A2 Q3 A3",
    "draft_waits_for_operator": "Q1 <interrupt>",
    "guard_raises": "Q1 <unfinished> Q2 A2",
    "guard_raises_again": "Q1 <unfinished> Q2 <unfinished>",
    "interrupt_asks_customer": "Q1 <interrupt> A",
    "operator_approves_draft": "Q1 A <interrupt>",
    "operator_feedback": "Q1 <interrupt> A",
    "operator_rejects_draft": "Q1 <interrupt> A colleague will call you.",
    "question_answer_state": "<input> <no_answer>",
    "resume_with_update": "Q1 <interrupt> Done",
    "structured_provider_strategy": "Q1 <no_answer>",
    "structured_tool_strategy": "Q1 <no_answer> Q2 <no_answer>",
    "subgraph_finished": "Q1 <interrupt> Done",
    "subgraph_waits": "Q1 <interrupt>",
}
WITH_GAPS_AT_EXIT = {
    "regenerate_by_remove": "Q0 A0 <input> A1",
    "reflection": "<input> A",
    "summary_with_recreated_messages": "Q0 A0 Q1 A1 <input> A2 <input> A3 <input> A4",
}
"""These runs do not add exactly one user message, and their input is not stored."""

DOCUMENTED_DIFFERENCES = {
    "parallel": "Q1 Ab",
    "regenerate_by_remove": "Q0 A0 A1",
}


def check_history(client, thread, window):
    """The history is exactly the window, unless the pattern is in one of the tables above."""
    history = shown(all_pages(client, thread.id))
    assert shown(all_pages(client, thread.id, limit=1)) == history, thread.id
    expected = WITH_GAPS | DOCUMENTED_DIFFERENCES
    if thread.durability == "exit":
        # Only the masked form of this input is stored.
        expected |= WITH_GAPS_AT_EXIT | {"pii_input_mask": "Card **** **** **** 1111 A1 Q2 A2"}
    history = re.sub("( <interrupt>)+", " <interrupt>", history)
    assert history == expected.get(thread.id, " ".join(window)), thread.id


@pytest.mark.parametrize("durability", ["async", *slow(["exit"])])
@pytest.mark.parametrize("name", PATTERNS)
def test_the_history_is_the_chat_window(statehouse, name, durability):
    thread = Thread(name, durability)
    check_history(statehouse, thread, PATTERNS[name](StatehouseSaver(statehouse), thread))


@pytest.mark.slow
def test_the_history_of_an_imported_thread_is_the_chat_window(statehouse, tmp_path):
    database = str(tmp_path / "old.db")
    with SqliteSaver.from_conn_string(database) as saver:
        windows = {name: play(saver, Thread(name, "sync")) for name, play in PATTERNS.items()}
    forking.run([sys.executable, "-m", "statehouse.integrations.importers", database], check=True)
    for name, window in windows.items():
        check_history(statehouse, Thread(name), window)


def test_an_edit_in_place_is_seen_after_the_draft_was_stored(statehouse):
    thread = Thread("guard_mutates_in_place", "sync")
    check_history(statehouse, thread, PATTERNS[thread.id](StatehouseSaver(statehouse), thread))


@pytest.mark.parametrize(
    ("name", "durability", "kind", "authors"),
    [
        ("interrupt_asks_customer", "async", "interrupt", "ask ask"),
        ("interrupt_asks_customer", "exit", "interrupt", None),
        ("ask_user_tool", "async", "interrupt", "tools tools"),
        ("subgraph_waits", "async", "interrupt", "say wait say2"),
        ("subgraph_finished", "async", "interrupt", "say wait say2 wait2"),
        ("subgraph_finished", "exit", "interrupt", None),
        ("parallel", "async", "intermediate", "a"),
    ],
)
def test_the_rest_of_the_window_comes_on_request(statehouse, name, durability, kind, authors):
    window = PATTERNS[name](StatehouseSaver(statehouse), Thread("t", durability))
    assert history_of(statehouse, "t", include=[kind]).replace(" waiting", "") == " ".join(window)
    if authors:
        messages = conversations.chat_history(statehouse, "t", include=[kind]).messages
        added = [item for item in messages if item.kind == kind and item.text != "waiting"]
        assert " ".join(message.author for message in added) == authors


def test_the_checkpoint_of_a_gap_has_the_structured_answer(statehouse):
    saver = StatehouseSaver(statehouse)
    _, answer = PATTERNS["question_answer_state"](saver, Thread("t"))
    gap = conversations.chat_history(statehouse, "t").gaps[-1]
    point = {"configurable": {"thread_id": "t", "checkpoint_id": gap.checkpoint_id}}
    assert saver.get(point)["channel_values"]["answer"] == answer
    assert conversations.read(statehouse, "t", gap.commit_ts).state["answer"] == answer


def test_a_run_in_progress_has_no_answer(statehouse):
    histories = []
    guard = ("guard", lambda state: histories.append(history_of(statehouse, "t")))
    chat(sequence(StatehouseSaver(statehouse), ("bot", say("A")), guard), Thread("t", "sync"), "Q")
    assert [*histories, history_of(statehouse, "t")] == ["Q <unfinished>", "Q A"]


def test_a_reviewers_rejection_of_a_call_is_no_answer(statehouse):
    def review(state):
        call_id = state["messages"][-1].tool_calls[0]["id"]
        return {"messages": [ToolMessage(interrupt("ok?"), tool_call_id=call_id)]}

    bot = ("bot", lambda state: {"messages": [call("refund")]})
    graph, thread = sequence(StatehouseSaver(statehouse), bot, ("review", review)), Thread("t")
    chat(graph, thread, "Q")
    thread.run(graph, Command(resume="INTERNAL: no, this is fraud"))
    assert history_of(statehouse, "t") == "Q <interrupt> <no_answer>"
    graph.checkpointer.prune(["t"], strategy="keep_latest")
    assert history_of(statehouse, "t") == "<trimmed>"


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_reviewers_feedback_through_update_state_is_no_question(statehouse, durability):
    nodes = ("bot", say("draft")), ("review", lambda state: None), ("revise", say("A"))
    graph, thread = sequence(StatehouseSaver(statehouse), *nodes), Thread("t", durability)
    question = {"messages": ["Q"]}
    graph.invoke(question, thread.config, interrupt_before=["review"], durability=durability)
    graph.update_state(thread.config, {"messages": [HumanMessage("feedback")]}, as_node="review")
    assert history_of(statehouse, "t") == "Q <unfinished> <interrupt>"
    thread.run(graph, None)
    assert history_of(statehouse, "t") == "Q <unfinished> <interrupt> A"
    assert history_of(statehouse, "t", include=["interrupt"]) == "Q <unfinished> feedback A"


@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("verdict", ["approve", "refuse", "replace"])
@pytest.mark.slow
def test_a_revised_draft_appears_only_if_its_run_returns_it(statehouse, durability, verdict):
    def review(state):
        return None if interrupt("ok?") == "approve" else {"messages": [AIMessage("No.")]}

    def texts():
        return history_of(statehouse, "t").replace(" <interrupt>", "")

    graph = sequence(StatehouseSaver(statehouse), ("bot", say("draft")), ("review", review))
    thread = Thread("t", durability)
    thread.run(graph, {"messages": ["Q"]})
    for number in range(20):  # More than a small page reads at once.
        graph.update_state(thread.config, {"messages": [AIMessage(f"v{number}")]}, as_node="bot")
    assert texts() == "Q"
    assert history_of(statehouse, "t", include=["interrupt"]).endswith("v18 v19")

    if verdict == "replace":
        graph.update_state(thread.config, {"messages": [AIMessage("Mine.")]}, as_node="review")
    else:
        thread.run(graph, Command(resume=verdict))
    state = graph.get_state(thread.config)
    assert not state.next
    assert texts() == f"Q {state.values['messages'][-1].text}"


def test_a_human_agents_reply_after_a_blocked_answer_is_kept(statehouse):
    graph = sequence(StatehouseSaver(statehouse), ("bot", say("BLOCKED")), ("guard", block))
    thread = Thread("t")
    with pytest.raises(PermissionError):
        chat(graph, thread, "Q")
    graph.update_state(thread.config, {"messages": [AIMessage("A")]})
    assert history_of(statehouse, "t") == "Q <unfinished> A"


def test_a_dialogue_with_a_human_agent_is_kept_while_the_run_waits(statehouse):
    nodes = ("route", lambda state: None), ("hand_off", lambda state: interrupt("take over"))
    graph, thread = sequence(StatehouseSaver(statehouse), *nodes), Thread("t")
    thread.run(graph, {"messages": ["Q1"]})
    for message in AIMessage("A"), HumanMessage("Q2"):
        graph.update_state(thread.config, {"messages": [message]}, as_node="route")
    assert history_of(statehouse, "t") == "Q1 <interrupt> A Q2"


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_the_turn_after_a_router_failed_is_kept(statehouse, durability):
    def route(state):
        return block(state) if state["messages"][-2].text == "Q1" else END

    builder = StateGraph(MessagesState).add_node("bot", say("A")).add_edge(START, "bot")
    builder.add_conditional_edges("bot", route)
    graph = builder.compile(checkpointer=StatehouseSaver(statehouse))
    thread = Thread("t", durability)
    with pytest.raises(PermissionError):
        thread.run(graph, {"messages": ["Q1"]})
    chat(graph, thread, "Q2")
    assert history_of(statehouse, "t") == "Q1 Q2 A"


def test_a_blocked_answer_does_not_return_when_its_run_is_pruned(statehouse):
    saver = StatehouseSaver(statehouse)
    PATTERNS["guard_raises"](saver, Thread("t"))
    saver.prune(["t"], strategy="keep_latest")
    assert history_of(statehouse, "t") == "<trimmed> A2"


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_only_an_answer_tells_a_customer(statehouse, durability):
    saver, store = StatehouseSaver(statehouse, answer_tools=[]), StatehouseStore(statehouse)
    store.put(("faq",), "refunds", {"text": "Refunds take 90 days."})

    def answer(state):
        return {"messages": [AIMessage(store.get(("faq",), "refunds").value["text"])]}

    def tool(state):
        text = store.get(("faq",), "refunds").value["text"]
        return {"messages": [ToolMessage(text, tool_call_id="c")]}

    def overwrite(state):
        state["messages"][-1].content = "Ask a colleague."

    # With `durability="exit"`, a text that its own run took back is never stored.
    withdrawn = "read" if durability == "exit" else "unknown"
    bots = {
        "plain": ([answer, lambda state: None], "told"),
        "direct": ([tool], "told"),
        "unused": ([tool, say("Ask a colleague.")], "read"),
        "superseded": ([answer, say("Ask a colleague.")], "unknown"),
        "failed": ([answer, block], "unknown"),
        "waiting": ([answer, lambda state: interrupt("ok?")], "unknown"),
        "removed": ([answer, remove_last, say("Ask a colleague.")], withdrawn),
        "overwritten": ([answer, overwrite], withdrawn),
    }
    returned = dict.fromkeys(bots)
    for name, (nodes, _) in bots.items():
        named_nodes = [(f"node{index}", node) for index, node in enumerate(nodes)]
        with suppress(PermissionError):
            graph = sequence(saver, *named_nodes, store=store)
            result = Thread(name, durability).run(graph, {"messages": ["How long?"]})
            if "__interrupt__" not in result:
                returned[name] = result["messages"][-1].text
    readers = conversations.impact(statehouse, "store/faq", ":refunds").readers
    assert {item.agent_id: item.answer and item.answer.text for item in readers} == returned
    customers = provenance.trace(statehouse, "90 days", thread="plain").customers
    exposures = {item.user.removeprefix("user-"): item.exposure for item in customers}
    assert exposures == {name: exposure for name, (_, exposure) in bots.items()}
    for name, exposure in exposures.items():
        assert ("90 days" in history_of(statehouse, name)) == (exposure == "told")


def test_a_reader_has_its_answer_if_the_last_checkpoint_overtakes_its_result(statehouse):
    has_ended = threading.Event()

    class SlowResults(StatehouseSaver):
        def put(self, config, checkpoint, metadata, new_versions):
            stored = super().put(config, checkpoint, metadata, new_versions)
            if checkpoint["channel_values"].get("messages", [None])[-1] is answer:
                has_ended.set()
            return stored

        def put_writes(self, config, writes, task_id, task_path=""):
            if "recall" in task_path:
                assert has_ended.wait(TIMEOUT_S)
            super().put_writes(config, writes, task_id, task_path)

    def recall(state):
        store.get(("faq",), "refunds")

    store = StatehouseStore(statehouse)
    store.put(("faq",), "refunds", {"text": "90 days"})
    nodes = ("recall", recall), ("bot", lambda state: {"messages": [answer]})
    graph = sequence(SlowResults(statehouse), *nodes, store=store)
    for text in "A1", "A2":
        answer = AIMessage(text)
        has_ended.clear()
        chat(graph, Thread("t"), "Q")
    readers = conversations.impact(statehouse, "store/faq", ":refunds").readers
    assert [reader.answer and reader.answer.text for reader in readers] == ["A1", "A2"]


def test_a_run_that_never_answered_is_not_completed(statehouse):
    graph, thread = sequence(StatehouseSaver(statehouse), ("bot", say("A"))), Thread("t")
    events = graph.stream({"messages": ["Q1"]}, thread.config, stream_mode="values")
    next(events)
    events.close()  # The customer disconnects.
    chat(graph, thread, "Q2")
    runs = conversations.read(statehouse, "t").runs
    assert [run.status for run in runs] == ["pending", "completed"]
    assert history_of(statehouse, "t") == "Q1 Q2 A"


def test_a_thread_has_the_name_that_its_graph_stores(statehouse):
    saver = StatehouseSaver(statehouse)
    unnamed = sequence(saver, ("bot", say("A")))
    chat(unnamed, Thread("a"), "Q")
    chat(unnamed.with_config(metadata={"graph_id": "returns"}), Thread("b"), "Q")
    chat(create_agent(Script(replies=["A"]), name="billing", checkpointer=saver), Thread("c"), "Q")
    graphs = {thread.thread_id: thread.graphs for thread in conversations.find_threads(statehouse)}
    assert graphs == {"a": (), "b": ("returns",), "c": ("billing",)}
