"""What the console shows of threads that LangGraph has just written."""

import json
import re
from contextvars import copy_context

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_model, before_model
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import conversations
from tests.fixtures import clients, consoles
from tests.helpers.console import get, link_in, submit, text_of
from tests.helpers.embeddings import DIMS, bag_of_words

client = clients.in_default_namespace
browser = consoles.browser


@pytest.fixture
def storage(client):
    return {"checkpointer": StatehouseSaver(client), "store": StatehouseStore(client)}


def ask(app, thread, **options):
    app.invoke({"messages": ["hello"]}, {"configurable": {"thread_id": thread}}, **options)


def one_node(function):
    return StateGraph(MessagesState).add_node("work", function).add_edge(START, "work")


def test_a_run_has_the_cost_of_its_model_calls(browser, storage):
    usage = {"input_tokens": 100_000, "output_tokens": 10_000, "total_tokens": 110_000}
    answer = AIMessage("hi", usage_metadata=usage, response_metadata={"model_name": "gpt-4o"})
    ask(one_node(lambda _: {"messages": [answer]}).compile(**storage), "priced")
    # $2.50 per million input tokens, and $10 per million output tokens.
    assert "110,000 $0.3500" in text_of(get(browser, "/runs?id=priced"))
    assert "110,000 tokens $0.3500" in text_of(get(browser, "/agent?id=priced"))


def test_only_idle_hooks_are_hidden_and_a_fork_continues_after_them(browser, storage):
    @before_model
    def recall(state, runtime):
        runtime.store.get(("users",), "ada")

    @after_model
    def idle(state, runtime):
        pass

    storage["store"].put(("users",), "ada", {"tier": "gold"})
    model = GenericFakeChatModel(messages=iter(["hi"]))
    ask(create_agent(model, middleware=[recall, idle], **storage), "hooks")
    page = get(browser, "/agent?id=hooks")
    assert "before_model read 1 memory" in text_of(page)
    assert "after_model" not in page
    forked = submit(browser, link_in(page, "Fork from here"), name="hooks-2")
    assert ".invoke(new_input," in text_of(forked.text)


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_store_write_appears_once_in_its_thread(browser, storage, durability, is_nested):
    thread = f"{durability}-{is_nested}"
    graph = one_node(lambda _, store: store.put(("notes",), thread, {"seen": True}))
    ask(
        (one_node(graph.compile()) if is_nested else graph).compile(**storage),
        thread,
        durability=durability,
    )
    page = get(browser, f"/agent?id={thread}")
    assert re.findall(r"wrote <b>(.*?)</b> v1", page) == [f"notes/{thread}"]


def test_a_step_does_not_show_what_a_parallel_branch_read(browser, client, storage):
    graph = StateGraph(MessagesState).add_node("join", lambda _: None)
    for name in ("left", "right"):
        storage["store"].put(("sides",), name, {})
        graph.add_node(name, lambda _, store, key=name: store.get(("sides",), key) and None)
        graph.add_edge(START, name).add_edge(name, "join")
    ask(graph.compile(**storage), "parallel", durability="sync")
    keys_read_by_step = {}
    for step in conversations.read(client, "parallel").steps:
        page = get(browser, f"/agent?id=parallel&at={step.commit_ts}")
        keys_read_by_step[step.name] = sorted(re.findall(r"<b>sides/(\w+)</b> </a>", page))
    assert keys_read_by_step == {
        "input": [],
        "left": ["left"],
        "right": ["right"],
        "join": ["left", "right"],
    }


def test_a_memory_leads_to_the_question_of_a_run_with_one_commit(browser, storage):
    def remember(_, store):
        store.put(("drinks",), "ada", {"drink": "tea"})
        return {"messages": [("ai", "Noted.")]}

    ask(one_node(remember).compile(**storage), "exiting", durability="exit")
    page = text_of(get(browser, "/impact?id=store/drinks&key=:ada&version=1"))
    assert re.search(r"Written in exiting by .* hello", page)


def test_a_memory_written_after_the_reply_names_its_thread(browser, storage):
    contexts = []
    ask(one_node(lambda _: contexts.append(copy_context())).compile(**storage), "reflecting")
    contexts[0].run(storage["store"].put, ("tastes",), "ada", {"drink": "tea"})
    page = text_of(get(browser, "/impact?id=store/tastes&key=:ada&version=1"))
    assert "Written in reflecting by work" in page
    assert "hello" in page


@pytest.mark.parametrize("scope", [{"everything": True}, {"prefix": "langgraph/"}])
def test_an_erased_run_has_no_status(browser, client, storage, scope):
    thread = f"erased-{next(iter(scope))}"

    def statuses():
        pages = (get(browser, f"/runs?{name}={thread}") for name in ("id", "prefix"))
        return [re.findall(r'class="status (\w+)', page) for page in pages]

    with pytest.raises(ZeroDivisionError):
        ask(one_node(lambda _: 1 / 0).compile(**storage), thread)
    assert statuses() == [["failed"], ["failed"]]
    client.erase(thread, reason="request", **scope)
    assert statuses() == [[], []]
    assert "&lt;erased" in get(browser, f"/runs?id={thread}")
    ask(one_node(lambda _: None).compile(**storage), thread)
    assert statuses() == [["completed"], ["completed"]]


def test_an_erased_memory_is_labelled(browser, client, storage):
    storage["store"].put(("secrets",), "ada", {"allergy": "nuts"})
    app = one_node(lambda _, store: store.get(("secrets",), "ada") and None).compile(**storage)
    ask(app, "reader")
    assert "nuts" in get(browser, "/agent?id=reader")
    client.erase("store/secrets", everything=True, reason="request")
    for path in ("/agent?id=reader", "/impact?id=store/secrets&key=:ada&version=1"):
        page = get(browser, path)
        assert ("nuts" in page, "<em>erased</em>" in page) == (False, True)


def test_a_restored_memory_keeps_its_vector_and_an_edited_one_is_found(browser, client):
    store = StatehouseStore(client, index={"embed": bag_of_words, "dims": DIMS, "fields": ["text"]})
    for key, text in (("drink", "green tea"), ("pet", "dog"), ("pet", "none")):
        store.put(("restored",), key, {"text": text})
    form = "/change?do=write&id=store/restored&key=:pet&from=1"

    for text, has_vector in (("dog", True), ("a hound", False)):
        shown = client.get_state("store/restored", ":pet")
        value = json.dumps({"text": text})
        submit(browser, form, value=value, version=shown.version, served_at=shown.served_at)
        assert bool(client.get_state("store/restored", ":pet").embedding) == has_vector
        assert store.search(("restored",), query="puppy")[0].value == {"text": text}


def test_a_memory_too_large_for_a_form_is_restored(browser, client):
    store = StatehouseStore(client, index={"embed": bag_of_words, "dims": DIMS, "fields": ["text"]})
    large = {"text": "dog", "photo": "x" * 5_000_000}
    for value in (large, {"text": "none"}):
        store.put(("large",), "pet", value)
    form = "/change?do=write&id=store/large&key=:pet&from=1"

    assert "written again as it is" in text_of(get(browser, form))
    submit(browser, form, version=2, served_at=client.head().commit_ts)
    assert client.get_state("store/large", ":pet").embedding
    assert [item.value == large for item in store.search(("large",))] == [True]


@pytest.mark.parametrize("source", ["", "&from=1"])
def test_a_value_that_is_edited_or_written_again_still_expires(browser, client, source):
    for code in (1, 2):
        client.put("expiring", "code", code, ttl=3600)
    shown = client.get_state("expiring", "code")
    form = f"/change?do=write&id=expiring&key=code{source}"
    submit(browser, form, value="3", version=shown.version, served_at=shown.served_at)
    assert (client.get("expiring", "code"), client.touch("expiring", "code")) == (3, ["code"])
