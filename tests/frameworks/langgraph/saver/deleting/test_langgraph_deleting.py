"""Deleting and erasing affect only their target, and never change another value."""

from typing import TypedDict

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from statehouse.errors import ManagedKeyError
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import LostValueError, StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._saver.deleting import deletion

from statehouse import (
    StaleOwnerError,
    conversations,
)
from tests.fixtures import clients
from tests.frameworks.support.langgraph_support import (
    THREAD,
    Log,
    chat,
    is_in_history,
    refund_agent,
    two_steps,
    with_deltas,
)

COPY_THREAD = {"configurable": {"thread_id": "copy"}}


client = clients.in_new_namespace


@pytest.fixture
def saver(url, client):
    with StatehouseSaver(url, namespace=client.namespace) as saver:
        yield saver


@pytest.fixture
def erasing_saver(url, client):
    with StatehouseSaver(url, namespace=client.namespace, erase_on_delete=True) as saver:
        yield saver


def run(run_id):
    return THREAD | {"metadata": {"run_id": run_id}}


def test_generic_operations_are_rejected_for_real_threads(client, saver):
    app = two_steps(saver)
    app.invoke({"log": ["a"]}, THREAD)
    first_ts = client.head().commit_ts
    saver.copy_thread("t", "copy")
    for config in (COPY_THREAD, THREAD):
        app.invoke({"log": ["b"]}, config)
    before, last_ts = list(saver.list(THREAD)), client.head().commit_ts
    for operation in (
        lambda: client.merge("copy", "t", strategy="target"),
        lambda: client.rollback("t", first_ts),
        lambda: client.revert("t", last_ts),
    ):
        with pytest.raises(ManagedKeyError):
            operation()
    assert list(saver.list(THREAD)) == before


@pytest.mark.parametrize("kind", ["saver", "erasing_saver"])
def test_deleting_a_thread_leaves_other_keys_and_their_history(request, client, kind):
    saver = request.getfixturevalue(kind)
    for key in ("invoice", "total"):
        commit_ts = client.put("t", key, 7)
        saver.delete_thread("t")
        saver.copy_thread("t", "copy")
        two_steps(saver).invoke({"log": []}, THREAD)
        saver.prune(["t"], strategy="delete")
        assert saver.get_tuple(THREAD) is None
        assert client.list_keys("t") == [key]
        assert client.get_state("t", key, at=commit_ts).value == 7
        client.delete("t", key)
    assert client.list_agents() == ["t"]


def test_an_emptied_thread_is_removed_but_no_other_empty_agent(client, saver):
    two_steps(saver).invoke({"log": []}, run("a"))
    saver.delete_for_runs(["a"])
    client.put("other", "key", 1)
    client.delete("other", "key")
    for name in ("t", "t", "other", "unknown"):
        saver.delete_thread(name)
    assert client.list_agents() == ["other"]


def test_a_thread_never_uses_the_agent_of_another_integration(client):
    Chat("ada", client).append({"role": "user", "content": "hi"})
    chat_events = list(client.replay("chat/ada"))
    saver, store = StatehouseSaver(client, erase_on_delete=True), StatehouseStore(client)
    graph = refund_agent().compile(checkpointer=saver, store=store)
    config, copy = ({"configurable": {"thread_id": name}} for name in ("chat/ada", "store/policy"))
    with saver.claim("chat/ada"):
        pass
    state = graph.invoke({"messages": ["set_limit 5"]}, config, durability="exit")
    saver.prune(["chat/ada"])
    saver.copy_thread("chat/ada", "store/policy")
    assert graph.get_state(config).values == graph.get_state(copy).values == state
    (listed,) = StatehouseSaver(client).list(config)
    assert listed.config["configurable"]["thread_id"] == "chat/ada"
    writer = conversations.written_by(client, "store/policy", ":limit")
    threads = {item.agent_id: item.thread_id for item in conversations.find_threads(client)}
    assert (threads[writer.agent_id], threads["chat/ada"]) == ("chat/ada", "ada")
    saver.delete_thread("chat/ada")
    saver.delete_thread("store/policy")
    assert client.list_agents() == ["chat/ada", "store/policy"]
    assert (list(client.replay("chat/ada")), len(store.search(()))) == (chat_events, 1)


def test_a_cycle_of_parents_ends_the_delta_history(saver):
    config, first = THREAD, empty_checkpoint()
    for checkpoint in (first, empty_checkpoint(), first):
        config = saver.put(config, checkpoint, {}, {})
    history = saver.get_delta_channel_history(config=config, channels=["log"])
    assert history == {"log": {"writes": []}}


@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("make", [two_steps, with_deltas, chat])
def test_erasing_any_one_key_gives_the_same_state_or_a_typed_error(client, saver, make, durability):
    app = make(saver)
    for number in range(2):
        state = {"log": [f"turn {number}"], "messages": [HumanMessage("hi", id=str(number))]}
        app.invoke(state, THREAD, durability=durability)
    expected = app.get_state(THREAD).values
    error_count = 0
    for number, key in enumerate(client.list_keys("t")):
        saver.copy_thread("t", str(number))
        try:
            client.erase(str(number), key=key, timeout=0)
            assert app.get_state({"configurable": {"thread_id": number}}).values == expected, key
        except (LostValueError, ManagedKeyError):
            error_count += 1
    assert error_count


def test_erasing_a_thread_leaves_its_copies_and_its_original(client, saver, erasing_saver):
    app = two_steps(saver)
    app.invoke({"log": ["secret"]}, THREAD)
    for name in ("copy", "spare"):
        erasing_saver.copy_thread("t", name)
    expected = app.invoke({"log": []}, COPY_THREAD)
    erasing_saver.delete_thread("spare")
    assert app.get_state(THREAD).values["log"][0] == "secret"
    saver.delete_thread("t")
    for name in ("t", "t", "unknown"):
        erasing_saver.delete_thread(name)
    assert app.get_state(COPY_THREAD).values == expected
    erasing_saver.delete_thread("copy")
    assert not is_in_history(client, "secret")
    assert client.list_agents() == []
    assert app.invoke({"log": []}, COPY_THREAD)["log"] == ["first", "second"]


@pytest.mark.parametrize("middle", ["t", "middle"])
def test_pruning_preserves_a_copy_whose_source_was_deleted(saver, erasing_saver, middle):
    app = two_steps(saver)
    app.invoke({"log": []}, THREAD)
    if middle != "t":
        saver.copy_thread("t", middle)
    saver.copy_thread(middle, "copy")
    saver.delete_thread(middle)
    app.invoke({"log": []}, THREAD)
    expected = list(saver.list(COPY_THREAD))
    erasing_saver.prune(["t"])
    assert list(saver.list(COPY_THREAD)) == expected != []


@pytest.mark.parametrize("kind", ["saver", "erasing_saver"])
def test_the_holder_of_a_claim_may_prune_and_delete(request, kind):
    saver = request.getfixturevalue(kind)
    with saver.claim("t") as owner:
        two_steps(owner).invoke({"log": []}, THREAD)
        with pytest.raises(StaleOwnerError):
            saver.delete_thread("t")
        owner.prune(["t"])
        assert len(list(owner.list(THREAD))) == 1
        owner.delete_thread("t")
    assert saver.get_tuple(THREAD) is None


@pytest.mark.parametrize("make", [two_steps, with_deltas, chat])
@pytest.mark.parametrize("call", ["prune", "delete_for_runs"])
def test_dropping_part_of_a_thread_erases_nothing_until_it_is_deleted(
    client, erasing_saver, make, call
):
    app = make(erasing_saver)
    for text in ("public", "secret"):
        app.invoke({"log": [text], "messages": [HumanMessage(text, id=text)]}, run(text))
    getattr(erasing_saver, call)(["t"] if call == "prune" else ["secret"])
    assert not any(item.erased for event in client.replay() for item in event.operations)
    assert is_in_history(client, "secret")
    erasing_saver.delete_thread("t")
    assert not is_in_history(client, "secret")


async def test_the_store_erases_all_values_of_a_deleted_item(url, client):
    async with StatehouseStore(url, namespace=client.namespace, erase_on_delete=True) as store:
        for key, text in (("a", "secret"), ("a", "new"), ("ab", "public")):
            await store.aput(("ada",), key, {"text": text})
        for namespace, key in ((("ada",), "a"), (("ada",), "never"), (("nobody",), "a")):
            await store.adelete(namespace, key)
        assert [item.key for item in await store.asearch(())] == ["ab"]
    assert not is_in_history(client, "secret")


def test_prune_rejects_a_single_thread_id(saver):
    two_steps(saver).invoke({"log": ["a"]}, THREAD)
    with pytest.raises(TypeError, match="not a str"):
        saver.prune("thread", strategy="delete")
    assert saver.get_tuple(THREAD) is not None


def test_a_thread_that_waits_in_a_subgraph_resumes_after_pruning(saver):
    payments = []

    def pay(state):
        payments.append("paid")
        return {"log": ["paid"]}

    inner = StateGraph(Log).add_sequence([pay, ("ask", lambda _: {"log": [interrupt("Mail?")]})])
    app = two_steps(saver, inner.add_edge(START, "pay").compile())
    app.invoke({"log": []}, THREAD)
    saver.prune([THREAD["configurable"]["thread_id"]])
    assert app.invoke(Command(resume="yes"), THREAD)["log"][-2:] == ["paid", "yes"]
    assert payments == ["paid"]


def test_prune_keeps_the_same_subgraphs_as_postgres(saver, postgres_database):
    from langgraph.checkpoint.postgres import PostgresSaver

    def put(saver, ns, metadata):
        config = {"configurable": {"thread_id": "t", "checkpoint_ns": ns}}
        return saver.put(config, empty_checkpoint(), metadata, {})["configurable"]["checkpoint_id"]

    def namespaces_after_pruning(saver):
        older, latest = put(saver, "", {}), put(saver, "", {})
        callers = {"done:1": older, "waiting:2": latest, "running:3": "unsaved", "memory": older}
        for ns, caller in [*callers.items()] * 2:
            put(saver, ns, {"parents": {"": caller}})
        saver.prune(["t"])
        return sorted(item.config["configurable"]["checkpoint_ns"] for item in saver.list(THREAD))

    with PostgresSaver.from_conn_string(postgres_database) as official:
        official.setup()
        assert (
            namespaces_after_pruning(saver)
            == namespaces_after_pruning(official)
            == ["", "memory", "running:3", "waiting:2"]
        )


def test_deleting_a_run_in_several_commits_leaves_none_of_its_channels(client, saver, monkeypatch):
    class Documents(TypedDict):
        draft: str
        notes: str

    builder = StateGraph(Documents).add_node("idle", lambda _: None).add_edge(START, "idle")
    graph = builder.compile(saver)
    graph.invoke({"draft": "a" * 5000, "notes": "b" * 5000}, run("kept"))
    kept_ts = client.head().commit_ts
    graph.invoke({"draft": "c" * 5000, "notes": "d" * 5000}, run("deleted"))

    def later_channels():
        rows = client.scan_prefix("t", "langgraph/channel/")
        return [row.key for row in rows if row.commit_ts > kept_ts]

    assert len(later_channels()) > 1
    monkeypatch.setattr(deletion, "OPERATIONS_MAX", 1)
    saver.delete_for_runs(["deleted"])
    assert later_channels() == []
