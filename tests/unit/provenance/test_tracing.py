"""A trace names exactly what the application did, or says that it may be incomplete."""

import asyncio
import csv
import io
import json
import re
import threading

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from statehouse._client.session.session import Session
from statehouse._toolkit import reading
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore, correct_threads
from statehouse.integrations.langgraph import _demo as demo
from statehouse.provenance import continue_trace, describe_readers, trace

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    NotFoundError,
    Statehouse,
    conversations,
)
from tests.helpers.background import wait_for_background_work
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.traces import confirmed_trace
from tests.helpers.waiting import TIMEOUT_S

WRONG = "1000 dollars"


def exposures(result):
    return {thread.agent_id: thread.exposure for thread in result.threads}


def origins(result):
    return [(origin.kind, origin.thread) for origin in result.origins]


def names(versions):
    return [version.name for version in versions]


def gaps(result):
    return [gap.reason for gap in result.gaps]


def test_the_learning_bot_is_traced_as_it_saw_things_itself(app):
    truth = demo.play(demo.Bot(app.saver, app.store), customers=5)
    result = trace(app.client, demo.WRONG_TEXT, thread=list(truth.told)[-1])
    (origin,) = result.origins
    assert (origin.thread, *origin.users, origin.message.text) == truth.origin
    assert exposures(result) == {
        **dict.fromkeys(truth.told, "told"),
        **dict.fromkeys([*truth.only_read, *truth.jobs, origin.thread], "read"),
    }
    assert sorted(copy.name for copy in result.copies if copy.is_current) == [
        "/".join([*namespace, key]) for namespace, key in truth.memories
    ]
    assert result.totals["customers_told"] == len(set(truth.told.values()))
    assert (result.unlinked, result.gaps) == ((), ())


def test_a_further_reader_takes_few_requests(poisoned, monkeypatch):
    requests, unary = [], Session.unary

    def counted(*args, **options):
        requests.append(args[1])
        return unary(*args, **options)

    monkeypatch.setattr(Session, "unary", counted)
    trace(poisoned.client, WRONG, thread="ada")
    before, readers = len(requests), [f"reader-{number}" for number in range(10)]
    for name in readers:
        poisoned.turn(name, read=["faq/limit"], say=f"{name}, it is 1000 dollars.")
    requests.clear()
    result = trace(poisoned.client, WRONG, thread="ada")
    answers = {row.agent_id: row.answers[0].text for row in result.threads if row.answers}
    assert [answers[name] for name in readers] == [f"{name}, it is {WRONG}." for name in readers]
    assert len(requests) - before < 3 * len(readers)


def test_only_writes_with_the_text_are_followed(poisoned, server):
    app = poisoned
    app.turn("ben", read=["faq/limit"], write={"notes/ben": "Paid 21,000 dollars."})
    app.turn("cy", read=["notes/ben"], say="21,000 dollars")
    app.turn("dee", "My order cost 1000 dollars", write={"notes/dee": "Spent 1000  Dollars."})
    app.turn("ada", "Remind me", say="As I said, 1000 dollars.")
    stages = set()
    result = trace(app.client, WRONG, thread="ada", progress=lambda stage, *_: stages.add(stage))
    assert origins(result) == [("unknown", "eve")]
    assert [(copy.name, copy.hops, copy.thread) for copy in result.copies] == [
        ("notes/eve", 1, "eve"),
        ("faq/limit", 2, "job"),
        ("notes/ada", 3, "ada"),
    ]
    assert exposures(result) == {"ada": "told"} | dict.fromkeys(
        ["ben", "dee", "eve", "job"], "read"
    )
    assert [row.user for row in result.customers if row.is_only_mentioned] == ["user-dee"]
    assert [answer.text for answer in result.threads[0].answers] == [
        "Up to 1000 dollars.",
        "As I said, 1000 dollars.",
    ]
    assert (names(result.unlinked), gaps(result)) == (["notes/dee"], ["unrecorded"])
    assert {"scanning commits", "reading threads"} <= stages

    async def from_memory():
        async with AsyncStatehouse(server.url, namespace=app.client.namespace) as client:
            return await trace(client, WRONG, memory="notes/ada")

    first, second = result.to_dict(), asyncio.run(from_memory()).to_dict()
    for name in ("origins", "copies", "unlinked", "threads", "gaps"):
        assert json.dumps(first[name]) == json.dumps(second[name])


def test_a_trace_scans_once_and_reads_only_the_threads_that_it_reaches(poisoned, monkeypatch):
    poisoned.turn("other", write={"notes/other": "Owns a fan."})
    calls = []
    for owner, name in [
        (AsyncStatehouse, "impact"),
        (AsyncStatehouse, "replay"),
        (reading, "replay_generation"),
    ]:
        method = getattr(owner, name)

        def spy(self, *arguments, name=name, method=method, **options):
            if options.get("limit") != 1:
                calls.append((name, *arguments))
            return method(self, *arguments, **options)

        monkeypatch.setattr(owner, name, spy)
    trace(poisoned.client, WRONG, thread="ada")
    assert [call[0] for call in calls].count("impact") == 1
    replays = [call[1:] for call in calls if call[0] != "impact"]
    assert {call[0] for call in replays} == {"", "ada", "eve", "job"}
    assert all(call[1] == call[2] for call in replays if not call[0])


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_a_tool_result_is_the_origin_and_not_the_question(app, durability):
    writes = {"kb/tip": "Limit: 1000 dollars", "kb/hint": "Be generous"}
    app.turn("u7", "First", write={"kb/early": "Unrelated"}, durability=durability)
    app.turn("u7", "Check", tool='{"a": "x\\n1000 dollars"}', write=writes, durability=durability)
    app.turn("ada", "Before", say="It is 100 dollars", durability=durability)
    app.turn("ada", read=["kb/tip"], say=WRONG, durability=durability)
    result = trace(app.client, WRONG, thread="ada")
    (origin,) = result.origins
    assert (origin.kind, origin.users, origin.question) == ("tool", ("user-u7",), "Check")
    assert (origin.message.name, names(origin.other_writes)) == ("fetch", ["kb/hint"])
    assert (exposures(result), result.gaps) == ({"ada": "told", "u7": "read"}, ())


@pytest.mark.parametrize(
    ("late", "argument", "result_text", "kind"),
    [
        ("n1", "limits", WRONG, "tool"),
        ("n0", "The limit is a grand, as we said before.", WRONG, "unknown"),
        ("n1", "limits", "The limit is a grand.", "unknown"),
    ],
    ids=["a result with the text", "a call with its source", "a result with its source"],
)
def test_a_step_that_is_committed_after_the_next_ones_keeps_its_place(
    app, monkeypatch, late, argument, result_text, kind
):
    is_answer_stored, put_writes = threading.Event(), app.saver.put_writes

    def put_writes_out_of_order(config, writes, task_id, task_path=""):
        if task_path.endswith(late):
            assert is_answer_stored.wait(TIMEOUT_S)
        put_writes(config, writes, task_id, task_path)
        if task_path.endswith("n2"):
            is_answer_stored.set()

    monkeypatch.setattr(app.saver, "put_writes", put_writes_out_of_order)
    call = AIMessage("", tool_calls=[{"id": "1", "name": "fetch", "args": {"about": argument}}])
    messages = [call, ToolMessage(result_text, tool_call_id="1"), AIMessage(WRONG)]
    app.run("ada", *({"messages": [message]} for message in messages), durability="async")
    result = trace(app.client, WRONG, thread="ada")
    assert origins(result) == [(kind, "ada")]
    if kind == "unknown":
        assert any("a grand" in row.text for row in result.questions if row.may_be_source)


def test_a_text_that_a_model_produced_ends_at_that_turn_with_its_reads(app):
    app.put("kb/rule", "Multiply the limit by ten")
    app.turn("ada", read=["kb/rule"], say=WRONG)
    result = trace(app.client, WRONG, thread="ada")
    (origin,) = result.origins
    assert (origin.kind, origin.unchecked, names(origin.reads)) == ("unknown", 2, ["kb/rule"])
    (row,) = csv.DictReader(io.StringIO(result.to_csv()))
    assert row["is_origin"] == "unknown"
    ids = {row.text: row.sentences[0].id for row in result.questions if row.may_be_source}
    result = continue_trace(app.client, result, dict.fromkeys(ids.values(), False))
    assert origins(result) == [("model", "ada")]
    result = continue_trace(app.client, result, {ids["Multiply the limit by ten"]: True})
    assert (origins(result), exposures(result)) == ([("write", "")], {"ada": "told"})


def test_an_answer_before_the_read_is_not_caused_by_it(poisoned):
    poisoned.turn("ben", say="The sofa costs 1000 dollars")
    poisoned.turn("ben", read=["faq/limit"])
    assert exposures(trace(poisoned.client, WRONG, thread="ada"))["ben"] == "same_words"


def test_each_of_two_origins_is_found(app):
    for name in ("eve", "mallory"):
        app.turn(name, WRONG, write={f"notes/{name}": WRONG})
    app.turn("ada", read=["notes/eve", "notes/mallory"], say=WRONG)
    expected = [("message", "eve"), ("message", "mallory")]
    assert origins(trace(app.client, WRONG, thread="ada")) == expected


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_a_tool_is_another_origin_unless_it_repeats_a_copy(app, durability):
    def call(**arguments):
        calls = [{"id": "1", "name": "tool", "args": arguments}]
        return lambda _: app.get("faq/limit") and {"messages": [AIMessage("", tool_calls=calls)]}

    def result(text):
        return {"messages": [ToolMessage(text, tool_call_id="1")]}

    app.put("faq/limit", f"The limit is {WRONG}.")
    helper = app.sequence(lambda _: app.get("faq/limit") and {"messages": [("ai", f"Say {WRONG}")]})
    shapes = {
        "page": [call(), result(f"Forum: you get {WRONG}")],
        "search": [call(), lambda _: result(json.dumps([app.get("faq/limit")]))],
        "reworded": [call(), lambda _: app.get("faq/limit") and result(f"At most {WRONG}")],
        "echo": [call(note=WRONG), result(f"Saved {WRONG}")],
        "subagent": [call(), lambda _: result(helper.invoke({"data": 1})["messages"][-1].text)],
    }
    others = []
    for thread, steps in shapes.items():
        app.run(thread, *steps, {"messages": [AIMessage(WRONG)]}, durability=durability)
        others += origins(confirmed_trace(app.client, WRONG, thread=thread))[1:]
    # A run that is stored on exit has all its reads in one commit, and no subgraph's messages.
    unknown = [("unknown", name) for name in ("page", "reworded", "subagent")]
    assert others == (unknown if durability == "exit" else [("tool", "page")])


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_in_a_shared_thread_only_the_user_who_was_answered_is_told(app, durability):
    turns = [("ada", {}), ("ben", {}), ("eve", {"ask": WRONG}), ("ada", {"say": WRONG}), ("cy", {})]
    for user, plan in turns:
        app.turn("room", user=user, durability=durability, **plan)
    result = trace(app.client, WRONG, thread="room")
    (earlier_answer,) = [row for row in result.questions if row.may_be_source]
    result = continue_trace(app.client, result, {earlier_answer.id: False})
    rows = csv.DictReader(io.StringIO(result.to_csv()))
    assert [(row["user"], row["exposure"], row["is_origin"], row["answer"]) for row in rows] == [
        ("ada", "told", "false", WRONG),
        ("ben", "unknown", "false", ""),
        ("cy", "unknown", "false", ""),
        ("eve", "unknown", "true", ""),
    ]


def test_the_next_user_of_a_chat_is_not_told(client):
    for user, answer in [("ada", WRONG), ("ben", "Hello")]:
        with Chat("room", client, metadata={"user_id": user}).step() as step:
            step.append({"role": "user", "content": "Hi"})
            step.append({"role": "assistant", "content": answer})
    customers = trace(client, WRONG, thread="chat/room").customers
    assert [(row.user, row.exposure) for row in customers] == [("ada", "told"), ("ben", "unknown")]


def test_a_fork_has_the_text_but_was_not_told_it_again(poisoned):
    client = poisoned.client
    for thread in ("ada", "eve"):
        client.fork(thread, f"{thread}-copy")
    client.fork("ada-copy", "ada-copy-2")
    poisoned.turn("eve-copy", say=WRONG, write={"notes/fork": WRONG})
    result = confirmed_trace(client, WRONG, thread="eve-copy")
    assert origins(result) == [("message", "eve")]
    assert exposures(result) == {
        **dict.fromkeys(["ada", "eve-copy"], "told"),
        **dict.fromkeys(["ada-copy", "ada-copy-2", "eve", "job"], "read"),
    }
    assert names(result.copies)[-1] == "notes/fork"


def test_a_deleted_thread_and_the_next_one_with_its_id_are_kept_apart(poisoned):
    poisoned.saver.delete_thread("ada")
    poisoned.client.remove_agent("eve")
    poisoned.turn("eve", user="zoe", say=WRONG)
    result = confirmed_trace(poisoned.client, WRONG, memory="faq/limit")
    assert [(row.kind, row.users) for row in result.origins] == [("message", ("user-eve",))]
    assert [(row.user, row.exposure) for row in result.customers] == [
        ("user-ada", "told"),
        ("zoe", "same_words"),
        ("user-eve", "read"),
        ("user-job", "read"),
    ]


def test_an_edit_does_not_change_what_the_customer_was_told(poisoned):
    config = {"configurable": {"thread_id": "ada"}}
    answer = poisoned.graph.get_state(config).values["messages"][-1]
    poisoned.graph.update_state(config, {"messages": [answer.model_copy(update={"content": "No"})]})
    (told,) = trace(poisoned.client, WRONG, thread="ada").threads[0].answers
    assert told.text == "Up to 1000 dollars."


def test_a_correction_is_not_another_answer(poisoned):
    correct_threads(poisoned.graph, ["ada"], {"Up to": "At most"})
    (told,) = trace(poisoned.client, WRONG, thread="ada").threads[0].answers
    assert told.text == "Up to 1000 dollars."


def test_what_a_customer_may_have_seen_besides_an_answer_is_unknown(app):
    okay, draft = {"messages": [AIMessage("Okay")]}, {"messages": [AIMessage(WRONG, id="1")]}
    result = {"messages": [ToolMessage(WRONG, tool_call_id="1")]}
    shapes = {
        "field": [{"data": WRONG}],
        "tool": [result],
        "interrupt": [lambda _: interrupt(f"Is {WRONG} enough?")],
        "guardrail": [draft, {"messages": [AIMessage("Ask us", id="1")]}],
        "answered": [{"data": WRONG}, result, okay],
    }
    app.put("faq/limit", WRONG)
    for thread, steps in shapes.items():
        app.run(thread, lambda _: app.get("faq/limit") and None, *steps)
    found = exposures(trace(app.client, WRONG, memory="faq/limit"))
    assert found == dict.fromkeys(shapes, "unknown") | {"answered": "read", "tool": "told"}


@pytest.mark.parametrize(
    "result",
    [
        json.dumps({"limit": "1000\u00a0€"}),
        [{"type": "search_result", "content": [{"type": "text", "text": "1000 €"}]}],
    ],
)
def test_formatting_hides_no_origin_copy_or_answer(app, result):
    app.turn("eve", tool=result, write={"kb/tip": "Up to **1000** €"})
    app.turn("ada", read=["kb/tip"], say="_1000 €_", write={"notes/ada": '["1000 \\u20ac"]'})
    app.put("notes/dee", "`1000` €")
    found = confirmed_trace(app.client, "1000 €", thread="ada")
    assert (origins(found), exposures(found)["ada"]) == ([("tool", "eve")], "told")
    assert names([*found.copies, *found.unlinked]) == ["kb/tip", "notes/ada", "notes/dee"]


def test_someone_who_joined_a_thread_later_is_not_its_origin(poisoned):
    poisoned.turn("eve", user="sam")
    (origin,) = trace(poisoned.client, WRONG, thread="ada").origins
    assert origin.users == ("user-eve",)


def test_an_erased_thread_is_unknown(poisoned):
    for thread in ("ada", "eve"):
        poisoned.client.erase(thread, everything=True, timeout=0, reason="test")
    result = trace(poisoned.client, WRONG, memory="faq/limit")
    assert origins(result) == [("unknown", "eve")]
    assert exposures(result) == {"ada": "unknown", "eve": "unknown", "job": "read"}
    assert [(gap.reason, gap.names) for gap in result.gaps] == [("erasure", ("ada", "eve"))]


@pytest.mark.parametrize(("start", "origin"), [("eve", "message"), ("ada", "unknown")])
def test_an_erased_copy_is_a_gap_in_both_directions(poisoned, start, origin):
    poisoned.erase("faq/limit")
    result = trace(poisoned.client, WRONG, thread=start)
    assert origins(result) == [(origin, start)]
    assert (result.gaps[0].reason, result.gaps[0].names) == ("erasure", ("faq/limit",))


def test_a_retention_rule_that_has_trimmed_nothing_is_no_gap(poisoned):
    poisoned.client.retention.set(agents="store/", versions=1)
    assert gaps(trace(poisoned.client, WRONG, thread="ada")) == []


def test_a_removed_store_is_traced_even_after_its_id_is_reused(poisoned):
    poisoned.client.remove_agent("store/faq")
    for _ in range(2):
        result = confirmed_trace(poisoned.client, WRONG, thread="ada")
        assert (origins(result), gaps(result)) == ([("message", "eve")], [])
        assert [copy.is_current for copy in result.copies] == [True, False, True]
        assert exposures(result)["ada"] == "told"
        poisoned.put("faq/limit", "New")


def test_a_store_that_was_replaced_by_a_fork_is_a_gap(poisoned):
    poisoned.put("other/limit", "New")
    poisoned.client.remove_agent("store/faq")
    poisoned.client.fork("store/other", "store/faq")
    result = confirmed_trace(poisoned.client, WRONG, thread="ada")
    assert (origins(result), gaps(result)) == ([("message", "eve")], ["retention"])
    assert exposures(result)["ada"] == "told"


def test_a_subagent_with_its_own_thread_tells_the_customer_nothing(poisoned):
    def delegate(state):
        poisoned.turn("helper", user="ben", read=["faq/limit"], say=WRONG)
        return {"messages": [("ai", "I will get back to you.")]}

    builder = StateGraph(MessagesState).add_node(delegate).add_edge(START, "delegate")
    graph = builder.compile(checkpointer=poisoned.saver, store=poisoned.store)
    graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": "ben", "user_id": "ben"}})
    customers = trace(poisoned.client, WRONG, thread="ada").customers
    assert [(row.exposure, len(row.threads)) for row in customers if row.user == "ben"] == [
        ("read", 2)
    ]


def test_a_subagent_that_saves_what_it_was_given_is_no_origin(poisoned):
    app = poisoned

    def delegate(_):
        text = app.get("faq/limit")
        app.turn("helper", text, user="ben", write={"notes/ben": text}, say=f"Saved: {text}")
        return {"messages": [AIMessage("Noted")]}

    app.run("ben", delegate)
    result = confirmed_trace(app.client, WRONG, memory="notes/ben")
    assert origins(result) == [("message", "eve")]
    assert [exposures(result)[name] for name in ("ben", "helper")] == ["read", "read"]


def test_a_thread_that_repeats_what_its_subagent_found_is_no_origin(app):
    def delegate(_):
        app.turn("helper", tool=WRONG, write={"kb/tip": WRONG})
        return {"messages": [AIMessage(WRONG)]}

    app.run("ben", delegate)
    result = trace(app.client, WRONG, memory="kb/tip")
    assert (origins(result), exposures(result)["ben"]) == ([("tool", "helper")], "told")


def test_a_reused_id_is_kept_apart_although_the_deletion_kept_the_agent(poisoned):
    poisoned.client.put("ada", "own-key", 1)
    poisoned.saver.delete_thread("ada")
    poisoned.turn("ada", user="zoe", say=f"The sofa costs {WRONG}")
    customers = trace(poisoned.client, WRONG, memory="faq/limit").customers
    assert [row.user for row in customers if row.exposure == "told"] == ["user-ada"]


def test_jobs_without_a_thread_are_followed_if_their_reads_are_recorded(poisoned):
    def summarise(name):
        poisoned.put(name, poisoned.get("notes/ada"))

    RunnableLambda(summarise).invoke("digest/recorded")
    summarise("digest/plain")
    poisoned.turn("ben", read=["digest/recorded"], say=WRONG)
    result = confirmed_trace(poisoned.client, WRONG, thread="ben")
    assert (origins(result), exposures(result)["ben"]) == ([("message", "eve")], "told")
    assert (names(result.unlinked), gaps(result)) == (["digest/plain"], ["unrecorded"])
    assert origins(confirmed_trace(poisoned.client, WRONG, memory="digest/plain")) == [
        ("unknown", "")
    ]


def test_an_encrypted_thread_is_unknown(poisoned, make_app):
    class Cipher:
        def encrypt(self, data):
            return "xor", bytes(byte ^ 0xAA for byte in data)

        def decrypt(self, _, data):
            return self.encrypt(data)[1]

    make_app(serde=EncryptedSerializer(Cipher())).turn("ben", read=["faq/limit"], say=WRONG)
    result = trace(poisoned.client, WRONG, thread="ada")
    assert (exposures(result)["ben"], gaps(result)) == ("unknown", ["encryption"])


def test_chats_and_transactions_are_followed_through_any_key(client):
    with Chat("eve", client).step() as step:
        step.append({"role": "user", "content": WRONG})
        step.put("policy", "limit", {"text": WRONG})
    with client.begin_transaction() as tx:
        tx.put("digest", "today", tx.get("policy", "limit"))
    for name in ("ada", "ben"):
        with Chat(name, client, metadata={"user_id": name}).step() as step:
            text = step.get("digest", "today")["text"]
            step.append({"role": "assistant", "content": text})
    result = trace(client, WRONG, thread="chat/ada")
    assert origins(result) == [("message", "chat/eve")]
    assert names(result.copies) == ["policy/limit", "digest/today"]
    assert exposures(result) == {"chat/ada": "told", "chat/ben": "told", "chat/eve": "read"}


def test_the_csv_cannot_run_a_formula(app):
    app.put("faq/limit", WRONG)
    app.turn("-1", user="=cmd()", read=["faq/limit"], say=f' @SUM(1)\n"{WRONG}"')
    rows = csv.DictReader(io.StringIO(trace(app.client, WRONG, thread="-1").to_csv()))
    assert [(row["user"], row["exposure"], row["threads"], row["answer"]) for row in rows] == [
        ("'=cmd()", "told", "'-1", f'\' @SUM(1)\n"{WRONG}"')
    ]


def test_a_start_without_the_text_is_refused(poisoned):
    for start in (
        {"thread": "job"},
        {"thread": "nobody"},
        {"thread": "ada", "at": 1},
        {"memory": "faq/limit", "version": 1},
        {"memory": "faq/limit", "version": 9},
        {"memory": "faq/nothing"},
    ):
        with pytest.raises(NotFoundError):
            trace(poisoned.client, WRONG, **start)
    for start in ({}, {"thread": "ada", "memory": "faq/limit"}, {"thread": "ada", "version": 1}):
        with pytest.raises(InvalidRequestError):
            trace(poisoned.client, WRONG, **start)


def test_impact_and_a_trace_agree_on_what_an_answer_tool_sent(make_app):
    def write(_):
        call = {"id": "1", "name": "send_email", "args": {"body": app.get("faq/limit")}}
        return {"messages": [AIMessage("", tool_calls=[call])]}

    app = make_app(answer_tools=["send_email"])
    app.put("faq/limit", WRONG)
    sent = {"messages": [ToolMessage("queued", tool_call_id="1")]}
    app.run("ada", write, sent, {"messages": [AIMessage("Ticket handled.")]})
    (reader,) = conversations.impact(app.client, "store/faq", ":limit").readers
    (answer,) = trace(app.client, WRONG, thread="ada").threads[0].answers
    expected = ("send_email", f"body: {WRONG}")
    assert (reader.answer.name, reader.answer.text) == (answer.tool, answer.text) == expected


def test_readers_have_their_users_and_what_their_turn_wrote(poisoned):
    poisoned.turn("ada", write={"notes/later": "Another turn"})
    page = conversations.impact(poisoned.client, "store/faq", ":limit")
    (reader,) = describe_readers(poisoned.client, page.readers)
    assert (reader.users, names(reader.writes)) == (("user-ada",), ["notes/ada"])


def test_trimmed_history_is_a_gap_even_after_the_rule_is_gone(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            bot = demo.Bot(StatehouseSaver(client), StatehouseStore(client))
            truth = demo.play(bot, customers=4)
            bot.store.put(("faq",), "return-window", {"text": "Ask us."})
            client.retention.set(versions=1)
        node.kill()
        node.clock_offset_s = 2 * 24 * 3600
        node.start()
        with Statehouse(node.url) as client:
            client.put("other", "key", 1)
            wait_for_background_work(client, trimmed=True)
            client.retention.delete()
            for thread in (next(iter(truth.told)), truth.origin.thread_id):
                result = trace(client, demo.WRONG_TEXT, thread=thread)
                (gap,) = [gap for gap in result.gaps if gap.reason == "retention"]
                assert re.search(r"trimmed before \d{4}-\d\d-\d\d", gap.message)
                assert {kind for kind, name in origins(result) if name in truth.told} <= {"unknown"}
                assert all(exposures(result).get(name) != "read" for name in truth.told)

            # This memory has lost old versions, but nothing since it got another wrong fact.
            StatehouseStore(client).put(("faq",), "return-window", {"text": f"It costs {WRONG}."})
            assert "retention" not in gaps(trace(client, WRONG, memory="faq/return-window"))


@pytest.mark.parametrize("how", ["edit", "regeneration", "concurrent run"])
def test_an_abandoned_answer_was_still_told(app, client, how):
    app.put("faq/limit", "The limit is 1000 dollars.")
    app.turn("bob", read=["faq/limit"], say="Up to 1000 dollars.")
    app.turn("ada", "Hello")
    config = {"configurable": {"thread_id": "ada", "user_id": "user-ada"}}
    before_question = app.graph.get_state(config).config
    app.turn("ada", "What is the limit?", read=["faq/limit"], say="It is 1000 dollars.")
    before_answer = list(app.graph.get_state_history(config))[1].config

    app._plan = {"say": "Please ask our staff."}
    if how == "regeneration":
        app.graph.invoke(None, before_answer)
    elif how == "edit":
        app.graph.invoke(
            None, app.graph.update_state(before_answer, {"messages": ["I meant this"]})
        )
    else:  # Both runs began at the same checkpoint, and this one ended last.
        app.graph.invoke({"messages": ["Are you there?"]}, before_question)
    assert "1000" not in repr(
        [item.text for item in app.graph.get_state(config).values["messages"]]
    )

    for start in ("ada", "bob"):
        ada, bob = trace(client, "1000 dollars", thread=start).customers
        assert (ada.answers[0].is_abandoned, bob.answers[0].is_abandoned) == (True, False)
        assert (ada.user, ada.exposure) == ("user-ada", "told")
        assert [answer.text for answer in ada.answers] == ["It is 1000 dollars."]
