"""Deleting a thread stops the writes to it. Erasing it also stops those made on its behalf."""

import asyncio
import time
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._runtime import memory_managers
from statehouse.models import Grant
from statehouse_server.node import clock_jumps, retention

from statehouse import Statehouse, ThreadDeletedError
from tests.fixtures import clients
from tests.frameworks.support.conversation_data import CHANNELS
from tests.helpers import markdown
from tests.helpers.background import wait_for_background_work
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.selection import extended
from tests.helpers.served_node import serving

DURABILITIES = ["sync", "async", "exit"]
# For the tests with many cases, which the core tests run with LangGraph's default only.
SAMPLED_DURABILITIES = ["async", *extended(["sync", "exit"])]
SECRET = "ada@example.com"
REMOVALS = {
    "forget": lambda client, name: client.erase(name, everything=True, remove=True, timeout=0),
    "erase": lambda client, name: client.erase(name, everything=True, timeout=0),
    "delete": lambda client, name: StatehouseSaver(client).delete_thread(name),
}


client = clients.in_new_namespace


class Bot:
    """Calls `meanwhile` in its first node. Then it copies the conversation wherever it can."""

    def __init__(self, client, channel="list", thread_id="t", store_client=None):
        self.client, self.thread, self.meanwhile = client, str(thread_id), None
        self.config = {"configurable": {"thread_id": thread_id}}
        self.saver, self.store = StatehouseSaver(client), StatehouseStore(store_client or client)

        class State(TypedDict):
            messages: Annotated[list, CHANNELS[channel]]

        def think(state):
            action, self.meanwhile = self.meanwhile, None
            if action:
                action()
            return {"messages": [("ai", f"You said {state['messages'][0].text}")]}

        def remember(state, store):
            store.put(("memories",), "first", {"text": state["messages"][0].text})

        inner = StateGraph(State).add_node(remember).add_edge(START, "remember").compile()

        def delegate(state):
            inner.invoke(state)

        def both(state):
            update = think(state)
            delegate(state)
            return update

        self.graphs = {}
        for name, nodes in {"steps": [think, delegate], "one step": [both]}.items():
            builder = StateGraph(State).add_sequence(nodes).add_edge(START, nodes[0].__name__)
            self.graphs[name] = builder.compile(self.saver, store=self.store)

    def say(self, text, durability="sync", shape="steps", is_async=False):
        graph, arguments = self.graphs[shape], ({"messages": [text]}, self.config)
        if is_async:
            return asyncio.run(graph.ainvoke(*arguments, durability=durability))
        return graph.invoke(*arguments, durability=durability)

    def texts(self):
        state = self.graphs["steps"].get_state(self.config)
        return [message.text for message in state.values.get("messages", [])]

    def remove(self, how="forget"):
        # A deletion stops only the writes to the thread, and an erasure those to any agent.
        self.fenced_agent = self.thread if how == "delete" else ""
        REMOVALS[how](self.client, self.thread)
        self.removed_at = self.client.head().commit_ts

    def later_commits(self):
        events = self.client.replay(self.fenced_agent, self.removed_at + 1)
        return [event.to_dict() for event in events]


@pytest.mark.parametrize("durability", SAMPLED_DURABILITIES)
@pytest.mark.parametrize(
    ("channel", "how", "shape", "is_async"),
    [
        ("list", "forget", "steps", False),
        ("list", "forget", "one step", True),
        ("list", "erase", "one step", False),
        ("list", "delete", "steps", True),
        ("delta", "forget", "steps", True),
        ("delta", "delete", "steps", False),
        ("transcript", "forget", "steps", False),
    ],
)
def test_a_run_writes_nothing_after_its_thread(client, durability, channel, how, shape, is_async):
    bot = Bot(client, channel)
    bot.say(SECRET)
    bot.meanwhile = partial(bot.remove, how)
    with pytest.raises(ThreadDeletedError, match="Nothing was written"):
        bot.say("Delete my data", durability, shape, is_async)
    assert bot.later_commits() == []
    bot.say("Hello", durability, shape, is_async)
    assert bot.texts() == ["Hello", "You said Hello"]


@pytest.mark.parametrize("how", REMOVALS)
def test_the_first_run_of_a_thread_is_fenced(client, how):
    bot = Bot(client)
    bot.meanwhile = partial(bot.remove, how)
    with pytest.raises(ThreadDeletedError):
        bot.say(SECRET, shape="one step")
    assert bot.later_commits() == []


@pytest.mark.parametrize("durability", SAMPLED_DURABILITIES)
@pytest.mark.parametrize("thread_id", ["t", 7])
def test_a_new_conversation_does_not_let_the_old_run_back_in(client, durability, thread_id):
    bot = Bot(client, thread_id=thread_id)
    bot.say(SECRET)

    def start_again():
        bot.remove()
        Context().run(bot.say, "Hello")

    bot.meanwhile = start_again
    with pytest.raises(ThreadDeletedError):
        bot.say("Delete my data", durability, "one step")
    assert bot.texts() == ["Hello", "You said Hello"]
    assert bot.store.get(("memories",), "first").value == {"text": "Hello"}
    pages = client.find_text(SECRET, history=True, agent_ids=[bot.thread])
    assert [match for page in pages for match in page.matches] == []


@pytest.mark.parametrize("durability", SAMPLED_DURABILITIES)
@pytest.mark.parametrize("action", ["prune", "copy", "other thread"])
def test_other_operations_do_not_stop_a_run(client, durability, action):
    bot = Bot(client)
    bot.say("Hello")
    if action == "other thread":
        bot.saver.copy_thread("t", "other")
    bot.meanwhile = {
        "prune": lambda: StatehouseSaver(client).prune(["t"]),
        "copy": lambda: bot.saver.copy_thread("t", "other"),
        "other thread": lambda: REMOVALS["forget"](client, "other"),
    }[action]
    bot.say("More", durability)
    assert bot.texts() == ["Hello", "You said Hello", "More", "You said Hello"]


@pytest.mark.extended
@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("thread_id", ["t", 7])
def test_the_fence_costs_a_turn_no_read_and_no_retry(client, monkeypatch, durability, thread_id):
    bot = Bot(client, thread_id=thread_id)
    bot.say("Before")
    bot.remove()
    # Every read for a fence goes through `fence_at`, and every rejection through `check`.
    monkeypatch.setattr("statehouse.integrations.langgraph._saver.writing.attempt.fence_at", None)
    monkeypatch.setattr("statehouse.integrations.langgraph._runtime.fences.fence_at", None)
    monkeypatch.setattr("statehouse.integrations._base.fence.Fence.check", None)
    for is_async in (False, True):
        bot.say("Hello", durability, is_async=is_async)
    assert len(bot.texts()) == 4


@pytest.mark.parametrize("how", REMOVALS)
def test_calls_outside_a_run_need_their_parent(client, how):
    saver = StatehouseSaver(client)
    config = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
    parent = saver.put(config, empty_checkpoint(), {}, {})
    REMOVALS[how](client, "t")
    for writer in (saver, StatehouseSaver(client)):
        with pytest.raises(ThreadDeletedError):
            writer.put(parent, empty_checkpoint(), {}, {})
        with pytest.raises(ThreadDeletedError):
            writer.put_writes(parent, [("messages", SECRET)], "task")
    # A task's result may arrive before its checkpoint.
    first = empty_checkpoint()
    early = {"configurable": config["configurable"] | {"checkpoint_id": first["id"]}}
    saver.put_writes(early, [("messages", "Hello")], "task")
    saver.put(config, first, {}, {})
    assert saver.get_tuple(config).pending_writes == [("task", "messages", "Hello")]


@pytest.mark.extended
@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("how", REMOVALS)
def test_a_run_that_starts_from_an_erased_checkpoint_writes_nothing(client, how, durability):
    bot = Bot(client)
    bot.say(SECRET)
    graph = bot.graphs["one step"]
    snapshot = graph.get_state(bot.config)
    bot.remove(how)
    assert graph.get_state(snapshot.config).values == {}
    with pytest.raises(ThreadDeletedError):
        graph.invoke(snapshot.values, snapshot.config, durability=durability)
    assert bot.later_commits() == []


@pytest.mark.extended
@pytest.mark.parametrize("has_own_saver", [False, True])
@pytest.mark.parametrize(
    ("durability", "is_async"), [("sync", False), ("async", True), ("exit", False)]
)
def test_a_subagent_with_its_own_thread_is_fenced_by_its_callers(
    client, durability, is_async, has_own_saver
):
    bot, contexts = Bot(client), []
    helper = StateGraph(MessagesState).add_node("read", lambda state: None).add_edge(START, "read")
    graph = helper.compile(StatehouseSaver(client) if has_own_saver else bot.saver)

    def delegate(thread_id):
        graph.invoke({"messages": [SECRET]}, {"configurable": {"thread_id": thread_id}})

    def erase_and_delegate():
        delegate("before")
        bot.remove()
        delegate("after")

    bot.meanwhile = lambda: contexts.append(copy_context())
    bot.say(SECRET)
    bot.meanwhile = erase_and_delegate
    with pytest.raises(ThreadDeletedError):
        bot.say("Delete my data", durability, is_async=is_async)
    assert bot.later_commits() == []
    contexts[0].run(delegate, "of a worker that an earlier task started")
    assert len(client.list_agents(prefix="of a worker")) == 1


def graph_of(client, use_store, store_client=None, **store_options):
    """Return a graph whose one node calls `use_store`, and says what that returns."""

    def node(state, store):
        return {"messages": [("ai", str(use_store(store)))]}

    builder = StateGraph(MessagesState).add_node(node).add_edge(START, "node")
    store = StatehouseStore(store_client or client, **store_options)
    return builder.compile(StatehouseSaver(client), store=store)


def thread(thread_id):
    return {"configurable": {"thread_id": thread_id}}


@pytest.mark.parametrize(
    "event", ["erasure", "other customer", "overwrite", "own delete", "other delete"]
)
def test_changes_of_memories_do_not_stop_a_run(client, event):
    other_store, own = StatehouseStore(client, erase_on_delete=True), ("memories", "u1")
    for user in ("u1", "u2"):
        other_store.put(("memories", user), "note", {"text": user})

    def merge(store):
        item = store.get(own, "note")
        events = {
            "other customer": lambda: client.erase("store/memories", prefix="u2/", timeout=0),
            "erasure": lambda: client.erase("store/memories", prefix="u1/", timeout=0),
            "overwrite": lambda: Context().run(other_store.put, own, "note", {}),
            "own delete": lambda: store.delete(own, "note"),
            "other delete": lambda: Context().run(other_store.delete, own, "note"),
        }
        events[event]()
        store.put(own, "merged", item.value)
        return "done"

    graph = graph_of(client, merge, erase_on_delete=True)
    graph.invoke({"messages": []}, thread("t"), durability="exit")
    assert graph.get_state(thread("t")).values["messages"][-1].text == "done"
    assert other_store.get(own, "merged").value == {"text": "u1"}


def test_background_work_survives_a_prune_and_a_deletion_but_not_an_erasure(client):
    bot, contexts, own = Bot(client), [], ("memories", "t")
    bot.meanwhile = lambda: contexts.append(copy_context())
    bot.say(SECRET)
    bot.say("More")
    bot.saver.prune(["t"])
    contexts[0].run(bot.store.put, own, "pruned", {"text": SECRET})
    bot.remove("delete")
    contexts[0].run(bot.store.put, own, "deleted", {"text": SECRET})
    bot.remove("erase")
    with pytest.raises(ThreadDeletedError):
        contexts[0].run(bot.store.put, own, "erased", {"text": SECRET})
    contexts[0].run(bot.store.delete, own, "pruned")
    assert [item.key for item in bot.store.search(own)] == ["deleted"]


@pytest.mark.parametrize("names_user", [True, False])
def test_a_worker_that_a_forgotten_customers_node_started_serves_the_others(client, names_user):
    bot, contexts = Bot(client), []
    if names_user:
        bot.config["configurable"]["user_id"] = "u1"
    bot.meanwhile = lambda: contexts.append(copy_context())
    bot.say(SECRET)
    bot.remove()
    contexts[0].run(bot.store.put, ("notes", "u12"), "note", {"text": "Likes tea"})
    assert [item.namespace for item in bot.store.search(("notes",))] == [("notes", "u12")]


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_run_goes_on_after_an_overlapping_turn_has_pruned_its_parent(client, durability):
    bot = Bot(client)
    bot.say("Hello")

    def overtake_and_prune():
        Context().run(bot.say, "Second")
        StatehouseSaver(client).prune(["t"])

    bot.meanwhile = overtake_and_prune
    bot.say("First", durability, "one step")
    assert bot.texts() == ["Hello", "You said Hello", "First", "You said Hello"]


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["delta", "transcript"])
def test_a_run_that_needs_its_pruned_parent_leaves_the_thread_readable(client, channel):
    bot = Bot(client, channel)
    bot.say("Hello")
    expected = []

    def overtake_and_prune():
        for text in ("Second", "Third"):
            Context().run(bot.say, text)
        StatehouseSaver(client).prune(["t"])
        expected.extend(Context().run(bot.texts))

    bot.meanwhile = overtake_and_prune
    with pytest.raises(LostValueError):
        bot.say("First")
    assert bot.texts() == expected


@pytest.mark.extended
@pytest.mark.parametrize("how", ["delete", "forget"])
async def test_retention_does_not_blur_a_deletion_and_an_erasure(tmp_path, monkeypatch, how):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    ahead_us, contexts = 0, []

    def scenario(address):
        nonlocal ahead_us
        with Statehouse(address) as client:
            bot = Bot(client)
            bot.meanwhile = lambda: contexts.append(copy_context())
            bot.say(SECRET)
            bot.say("More")
            client.retention.set(versions=1)
            ahead_us += 2 * 24 * 60 * 60 * 10**6
            client.put("clock", "tick", 1)
            wait_for_background_work(client, addresses=[address], trimmed=True)
            bot.remove(how)
            put = partial(bot.store.put, ("notes", "t"), value={"text": SECRET})
            with suppress(ThreadDeletedError):
                contexts[0].run(put, "of a worker")
            with suppress(ThreadDeletedError):
                RunnableLambda(put).invoke("of a job", bot.config)
            return bot.store.search(("notes",))

    async with serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + ahead_us) as node:
        notes = await asyncio.to_thread(scenario, node.address)
    assert len(notes) == (2 if how == "delete" else 0)


def test_a_first_run_stores_no_memory_after_its_erased_thread_was_started_again(client):
    bot = Bot(client)

    def start_again_and_remember():
        bot.remove()
        Context().run(Bot(client).say, "Hello")
        bot.store.put(("memories",), "late", {"text": SECRET})

    bot.meanwhile = start_again_and_remember
    with pytest.raises(ThreadDeletedError):
        bot.say(SECRET)
    assert bot.store.get(("memories",), "late") is None


def test_a_run_does_not_continue_a_deleted_thread_whose_agent_has_other_keys(client):
    bot = Bot(client)
    bot.say(SECRET)
    client.put("t", "of the application", 1)
    bot.meanwhile = partial(bot.remove, "delete")
    with pytest.raises(ThreadDeletedError):
        bot.say("Clear the chat")
    assert bot.texts() == []


def test_a_subagent_outlives_the_deletion_of_its_caller_but_not_a_later_erasure(client):
    bot = Bot(client)

    def work(store):
        bot.remove("delete")
        store.put(("refunds",), "1043", {"state": "paid"})
        bot.remove("erase")

    helper = graph_of(client, work)
    bot.meanwhile = lambda: helper.invoke({"messages": []}, thread("refund"), durability="sync")
    with pytest.raises(ThreadDeletedError):
        bot.say(SECRET)
    assert bot.store.get(("refunds",), "1043").value == {"state": "paid"}
    assert bot.later_commits() == []


class Extractor(BaseChatModel):
    """Calls `meanwhile`, and then has LangMem remember the secret."""

    meanwhile: Any = None
    _llm_type = property(lambda self: "scripted")

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, messages, *_, **__):
        if self.meanwhile:
            Context().run(self.meanwhile)
        call = {"name": "Memory", "args": {"content": SECRET}, "id": "1"}
        return ChatResult(generations=[ChatGeneration(message=AIMessage("", tool_calls=[call]))])


@pytest.mark.parametrize("when", ["while it is queued", "during the model call", "and begun anew"])
@pytest.mark.parametrize("how", REMOVALS)
@pytest.mark.all_frameworks
def test_a_langmem_job_is_stopped_if_its_thread_is_erased_but_not_if_deleted(client, how, when):
    from langmem import create_memory_store_manager

    bot, model = Bot(client), Extractor()
    state = bot.say(SECRET)
    if when == "while it is queued":
        bot.remove(how)
    elif when == "during the model call":
        model.meanwhile = partial(bot.remove, how)
    else:
        model.meanwhile = lambda: (bot.remove(how), bot.say("Hello"))
    manager = create_memory_store_manager(model, namespace=("facts",), store=bot.store)
    manager.invoke(state, bot.config)  # It ignores the errors of its puts.
    assert len(bot.store.search(("facts",))) == (1 if how == "delete" else 0)


@pytest.mark.all_frameworks
def test_an_unknown_langmem_gets_one_warning_whose_advice_works(client, monkeypatch, caplog):
    from langmem import create_memory_store_manager

    bot = Bot(client)
    manager = create_memory_store_manager(Extractor(), namespace=("facts",), store=bot.store)
    monkeypatch.setattr(type(manager), "invoke", type(manager).invoke.__wrapped__)
    monkeypatch.delattr("langmem.knowledge.extraction.MemoryStoreManager")
    monkeypatch.setattr(memory_managers, "_seen_modules", set())
    state = bot.say(SECRET)
    bot.remove()
    RunnableLambda(manager.invoke).invoke(state, bot.config)
    assert bot.later_commits() == []
    assert caplog.text.count("cannot find the store manager") == 1


def test_an_extraction_after_the_turn_is_fenced_from_its_first_read(client):
    bot = Bot(client)
    bot.say(SECRET)

    def extract(text):
        bot.store.search(("memories",))
        bot.remove()
        bot.store.put(("memories",), "late", {"text": text})

    with pytest.raises(ThreadDeletedError):
        RunnableLambda(extract).invoke(SECRET, bot.config)
    assert bot.later_commits() == []


@pytest.mark.extended
def test_a_store_or_saver_that_may_not_read_the_other_writes_and_warns(tmp_path, caplog):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        cluster.create_user("ada", Grant.on("default/store/*", "read", "write"))
        cluster.create_user("bo", Grant.on("default/own", "read", "write"))
        with cluster.client() as admin, cluster.client("ada") as ada:
            bot = Bot(admin, store_client=ada)
            bot.say("Hello")
            assert bot.store.get(("memories",), "first").value == {"text": "Hello"}
            with cluster.client("bo") as bo:
                graph = graph_of(bo, lambda store: store.get(("memories",), "first").value, ada)
                bot.meanwhile = lambda: graph.invoke({"messages": []}, thread("own"))
                bot.say("Ask the subagent")
                assert "Hello" in graph.get_state(thread("own")).values["messages"][-1].text
    assert "may not read the thread" in caplog.text


@pytest.mark.parametrize("has_gap", [False, True])
@pytest.mark.slow
def test_the_documented_tool_deletes_its_own_users_data(client, url, monkeypatch, has_gap):
    monkeypatch.setenv("STATEHOUSE_URL", url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", client.namespace)
    page = Path(__file__).parents[4] / "docs/integrations/langgraph.md"
    snippets = markdown.snippets(page.name, page.read_text("utf-8"))
    recipe = {"__name__": __name__}
    exec(next(item.code for item in snippets if "def delete_my_data" in item.code), recipe)

    def model(state, store, runtime):
        last = state["messages"][-1].text
        store.put(("memories", runtime.context.user_id), "note", {"text": last})
        calls = [{"name": "delete_my_data", "args": {}, "id": "1"}] if "Delete" in last else []
        return {"messages": [AIMessage(f"You said {state['messages'][0].text}", tool_calls=calls)]}

    builder = StateGraph(MessagesState).add_node(model).add_edge(START, "model")
    builder.add_node("tools", ToolNode([recipe["delete_my_data"]])).add_edge("tools", "model")
    builder.add_conditional_edges("model", tools_condition)
    graph = builder.compile(StatehouseSaver(client), store=StatehouseStore(client))
    answer = partial(recipe["answer"], graph)
    answer("u1", "old", SECRET)
    answer("u2", "other", "bo@example.com")
    if has_gap:
        Bot(client, thread_id="no-user").say("Hello")

    reply = answer("u1", "new", f"Delete the data of {SECRET}")
    assert (reply == "Your data is deleted.") != has_gap
    pages = client.find_text([SECRET, "bo@example.com"], history=True)
    assert {text for page in pages for match in page.matches for text in match.texts} == {1}
    assert answer("u1", "new", "Hello") == "You said Hello"
