"""Which user a run gives its thread and its memories, and in which commit."""

import asyncio
import threading
from dataclasses import dataclass
from uuid import UUID

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.limits import ATTRIBUTES_MAX
from statehouse.memories.store_layout import details_in

from statehouse import AsyncStatehouse, ThreadNotOwnedError, conversations, forgetting
from tests.helpers.waiting import TIMEOUT_S

HELLO = {"messages": ["I am ada@example.com"]}
ADA_UUID = UUID(int=7)


@dataclass
class Context:
    user_id: object
    api_key: str = "made-up-key-4711"


class Settings(BaseModel):
    user_id: str


class NotLoggedIn:
    @property
    def user_id(self):
        raise LookupError


class State(MessagesState):
    customer_id: str


def remember(_):
    get_store().put(("notes",), "latest", {"text": "a note"})
    return {}


def bot(client, saver, node=remember):
    builder = StateGraph(State).add_node("bot", node).add_edge(START, "bot")
    return builder.compile(saver, store=StatehouseStore(client))


def config(thread_id="t", **metadata):
    return {"configurable": {"thread_id": thread_id}, "metadata": metadata}


def users_of(client, thread_id="t"):
    return sorted(client.get_attributes(thread_id).get("user_id", ()))


def writers_of_note(client):
    """Return the users that the note's latest version names as those of its run."""
    return details_in(client.get_state("store/notes", ":latest").attachment).get("users", [])


def shared_threads_of(client, user_id):
    plan = forgetting.forget(client, metadata={"user_id": user_id}, dry_run=True)
    return sorted(item.name for item in plan.shared)


def is_readable(client, text):
    return any(page.matches for page in client.find_text(text, history=True))


@pytest.mark.parametrize(
    ("context", "user_id"),
    [
        (Context("ada"), "ada"),
        ({"user_id": "ada", "pool": threading.Lock()}, "ada"),
        (Settings(user_id="ada"), "ada"),
        (Context(7), "7"),
        (Context(ADA_UUID), str(ADA_UUID)),
        (Context("a" * 2000), "a" * 2000),
        (Context("a\0b"), "a\0b"),
    ],
    ids=["dataclass", "dict", "model", "integer", "uuid", "long", "NUL"],
)
def test_a_user_in_the_context_has_the_thread_and_its_memories(statehouse, context, user_id):
    app = bot(statehouse, StatehouseSaver(statehouse))
    app.invoke(HELLO, config(), context=context)
    (thread,) = conversations.find_threads(statehouse, metadata={"user_id": user_id})
    assert thread.thread_id == "t"
    assert len(writers_of_note(statehouse)) == 1
    # The note's namespace names nobody, so `forget` only proposes it.
    with pytest.raises(forgetting.ForgetIncompleteError) as raised:
        forgetting.forget(statehouse, metadata={"user_id": user_id}, reason="request")
    assert [item.kind for item in raised.value.report.proposed] == ["memory"]
    assert not is_readable(statehouse, "ada@example.com")


@pytest.mark.parametrize("context", [Context(None), Context(""), Context(["ada"]), NotLoggedIn()])
def test_a_context_without_an_id_names_nobody(statehouse, context):
    bot(statehouse, StatehouseSaver(statehouse)).invoke(HELLO, config(), context=context)
    assert users_of(statehouse) == writers_of_note(statehouse) == []


async def test_nothing_else_of_the_context_is_stored_and_langgraph_sees_no_change(statehouse):
    found = []
    async with StatehouseSaver() as saver:
        for each in (InMemorySaver(), saver):
            builder = StateGraph(State).add_node("bot", lambda _: {}).add_edge(START, "bot")
            await builder.compile(each).ainvoke(HELLO, config(), context=Context("ada"))
            saved = await each.aget_tuple(config())
            found.append((saved.metadata, saved.checkpoint.keys()))
    assert found[0] == found[1]
    assert await asyncio.to_thread(users_of, statehouse) == ["ada"]
    assert not await asyncio.to_thread(is_readable, statehouse, "made-up-key-4711")


@pytest.mark.parametrize(
    "source", ["this config", "earlier config", "config, then context", "field"]
)
def test_a_clerk_in_the_context_does_not_share_a_customers_thread(statehouse, source):
    saver = StatehouseSaver(statehouse, user_field="customer_id" if source == "field" else None)
    app, named = bot(statehouse, saver), config(user_id="ada")
    if source in ("earlier config", "config, then context"):
        app.invoke(HELLO, named)
    if source == "config, then context":
        app.invoke(HELLO, config(), context=Context("ada"))
    turn = HELLO | ({"customer_id": "ada"} if source == "field" else {})
    for _ in range(2):
        app.invoke(turn, named if source == "this config" else config(), context=Context("clerk"))
        assert users_of(statehouse) == ["ada"]
        assert "clerk" not in writers_of_note(statehouse)
    assert shared_threads_of(statehouse, "ada") == []


@pytest.mark.parametrize("change", ["none", "copy", "prune", "own attributes", "many clerks"])
def test_a_second_user_in_the_context_shares_the_thread_but_does_not_own_it(statehouse, change):
    saver = StatehouseSaver(statehouse)
    app, thread_id = bot(statehouse, saver), "copy" if change == "copy" else "t"
    app.invoke(HELLO, config(), context=Context("ada"))
    if change == "copy":
        saver.copy_thread("t", "copy")
    if change == "own attributes":
        statehouse.set_attributes("t", {"plan": "free"})
    app.invoke({"messages": ["I am Bob"]}, config(thread_id), context=Context("bob"))
    assert writers_of_note(statehouse) == ["bob"]
    for number in range(ATTRIBUTES_MAX + 1 if change == "many clerks" else 0):
        app.invoke({"messages": []}, config(), context=Context(f"clerk-{number}"))
    if change == "prune":
        app.invoke(HELLO, config(), context=Context("ada"))
        saver.prune(["t"])

    with saver.claim(thread_id, user_id="ada"):
        pass
    with pytest.raises(ThreadNotOwnedError), saver.claim(thread_id, user_id="bob"):
        pass
    assert thread_id in shared_threads_of(statehouse, "ada")
    assert thread_id in shared_threads_of(statehouse, "bob")
    assert is_readable(statehouse, "I am Bob")


def test_a_second_user_shares_a_subagents_thread_but_begins_none_of_their_own(statehouse):
    saver = StatehouseSaver(statehouse)
    subagent = bot(statehouse, saver)

    def delegate(state, runtime):
        for thread_id in ("old", f"new-{len(state['messages'])}"):
            subagent.invoke(state, config(thread_id), context=runtime.context)

    for user_id in ("ada", "bob"):
        bot(statehouse, saver, delegate).invoke(HELLO, config(), context=Context(user_id))
    assert users_of(statehouse, "new-2") == []
    assert shared_threads_of(statehouse, "bob") == ["old", "t"]


@pytest.mark.parametrize(
    ("metadata", "context", "tenant"),
    [
        ({}, {"user_id": "7", "tenant_id": "acme"}, "acme"),
        ({"user_id": "7"}, {"tenant_id": 12}, "12"),
        ({"user_id": "7"}, {"user_id": "clerk", "tenant_id": "acme"}, "acme"),
        ({"user_id": "7", "tenant_id": "acme"}, {"tenant_id": "other"}, "acme"),
        ({}, {"user_id": "7", "tenant_id": ADA_UUID}, str(ADA_UUID)),
        ({"user_id": "7", "tenant_id": ADA_UUID}, None, str(ADA_UUID)),
    ],
    ids=["beside the user", "alone", "beside a clerk", "config first", "uuid", "uuid in config"],
)
def test_a_thread_has_the_tenant_that_its_runs_name(statehouse, metadata, context, tenant):
    app = bot(statehouse, StatehouseSaver(statehouse))
    for _ in range(2):
        app.invoke(HELLO, config(**metadata), context=context)
    app.invoke(HELLO, config(run_id="last"))
    app.checkpointer.delete_for_runs(["last"])  # This rebuilds the attributes.
    assert list(statehouse.get_attributes("t")["tenant_id"]) == [tenant]
    (thread,) = conversations.find_threads(statehouse, metadata={"tenant_id": tenant})
    assert thread.thread_id == "t"


def test_a_clerks_tenant_is_not_added_to_a_customers_thread(statehouse):
    app = bot(statehouse, StatehouseSaver(statehouse))
    app.invoke(HELLO, config(user_id="7"), context={"org": "acme"})
    app.invoke(HELLO, config(), context={"user_id": "clerk", "org": "helpdesk"})
    assert list(statehouse.get_attributes("t")["org"]) == ["acme"]


@pytest.mark.parametrize(("user_id", "expected"), [("ada", ["ada"]), ("clerk", [])])
def test_a_subagents_thread_has_the_context_user_only_if_its_caller_has(
    statehouse, user_id, expected
):
    saver = StatehouseSaver(statehouse)
    subagent = bot(statehouse, saver)
    subagent.invoke(HELLO, config(user_id="ada"))

    def delegate(state, runtime):
        return subagent.invoke(state, config("sub"), context=runtime.context)

    bot(statehouse, saver, delegate).invoke(HELLO, config(), context=Context(user_id))
    assert users_of(statehouse, "sub") == writers_of_note(statehouse) == expected


@pytest.mark.parametrize("saver", [None, InMemorySaver()], ids=["no saver", "another saver"])
def test_a_memory_has_the_context_user_without_a_stored_thread(statehouse, saver):
    bot(statehouse, saver).invoke(HELLO, config(), context=Context("ada"))
    assert writers_of_note(statehouse) == ["ada"]


def test_the_context_user_outlasts_the_rollback_of_another_users_run(statehouse):
    app = bot(statehouse, StatehouseSaver(statehouse))
    app.invoke(HELLO, config(), context=Context("ada"))
    app.invoke(HELLO, config(user_id="ben"))
    app.invoke(HELLO, config(user_id="eve", run_id="third"))
    app.checkpointer.delete_for_runs(["third"])
    assert {"ada", "ben"} <= set(users_of(statehouse))


def test_a_later_turn_of_the_context_user_reads_no_attributes(statehouse, monkeypatch):
    bot(statehouse, StatehouseSaver(statehouse)).invoke(HELLO, config(), context=Context("ada"))
    monkeypatch.delattr(AsyncStatehouse, "get_attributes")
    bot(statehouse, StatehouseSaver(statehouse)).invoke(HELLO, config(), context=Context("ada"))
    assert writers_of_note(statehouse) == ["ada"]


@pytest.mark.parametrize("source", ["config", "context", "field"])
@pytest.mark.parametrize("is_new", [True, False], ids=["a new thread", "one without a user"])
def test_a_runs_user_is_stored_with_its_input_if_its_checkpoint_fails(
    statehouse, monkeypatch, source, is_new
):
    saver = StatehouseSaver(statehouse, user_field="customer_id" if source == "field" else None)
    app = bot(statehouse, saver, lambda _: {})
    if not is_new:
        app.invoke({"messages": ["Hello"]}, config())
    has_stored_input, put_writes = threading.Event(), StatehouseSaver.put_writes

    def noting_put_writes(*arguments, **options):
        put_writes(*arguments, **options)
        has_stored_input.set()

    def failing_put(*_):
        assert has_stored_input.wait(TIMEOUT_S)
        raise OSError("the checkpoint did not arrive")

    monkeypatch.setattr(StatehouseSaver, "put_writes", noting_put_writes)
    monkeypatch.setattr(StatehouseSaver, "put", failing_put)
    with pytest.raises(OSError, match="did not arrive"):
        app.invoke(
            HELLO | ({"customer_id": "ada"} if source == "field" else {}),
            config(tenant="acme", **({"user_id": "ada"} if source == "config" else {})),
            context=Context("ada") if source == "context" else None,
        )
    assert is_readable(statehouse, "ada@example.com")
    assert users_of(statehouse) == ["ada"]
    if is_new:
        assert list(statehouse.get_attributes("t")["tenant"]) == ["acme"]
    forgetting.forget(statehouse, metadata={"user_id": "ada"}, reason="request")
    assert not is_readable(statehouse, "ada@example.com")
