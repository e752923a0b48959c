"""The oldest versions that Statehouse accepts in a bot, laid over this environment's."""

import operator
import sys
from importlib import import_module
from importlib.metadata import version
from typing import Annotated, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import InvalidNamespaceError, PutOp
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.testing import Server

from scripts.environment import ROOT
from statehouse import Statehouse, conversations, provenance
from tests.frameworks.langgraph.oldest_support import OLDEST, run_with
from tests.helpers import forking

pytestmark = pytest.mark.slow

THREAD = {"configurable": {"thread_id": "t", "user_id": "ada"}}


def test_the_pins_are_the_declared_lower_bounds():
    declared = (ROOT / "pyproject.toml").read_text() + (ROOT / "sdk/pyproject.toml").read_text()
    for name, pin in OLDEST.items():
        assert f'"{name}>={pin.rpartition(".")[0]}' in declared


def test_a_bot_a_trace_and_forget_work_on_the_oldest_versions(tmp_path):
    result = run_with(OLDEST, __file__, tmp_path / "data")
    assert result.returncode == 0, result.stdout + result.stderr


def test_an_older_langgraph_is_told_what_to_upgrade(tmp_path):
    program = "import sys, statehouse.integrations.langgraph as s; s.StatehouseSaver(sys.argv[1])"
    versions = {"langgraph": "1.1.6", "langgraph-checkpoint": "4.0.1"}
    error = run_with(versions, "-c", program, tmp_path / "data").stderr.rpartition("Error: ")[2]
    assert "1.1.6 is installed" in error
    assert 'pip install --upgrade "langgraph>=1.2,<1.4"' in error
    assert '"langgraph-checkpoint-sqlite>=' in error
    assert list(tmp_path.iterdir()) == []


class State(MessagesState):
    orders: Annotated[list, operator.add]
    log: Annotated[list, DeltaChannel(lambda log, writes: sum(writes, log), snapshot_frequency=2)]


def offer(state):
    limit = get_store().get(("policy",), "limit").value["amount"]
    get_store().put(("offers",), "ada", {"amount": limit})
    return {"messages": [("ai", f"I offer {limit}")], "orders": [limit], "log": ["offer"]}


def serve(saver, store):
    """Return the history of three turns, of which the last waits in a subgraph."""
    approval = StateGraph(MessagesState).add_edge(START, "ask")
    approval.add_node("ask", lambda _: {"messages": [("ai", interrupt("May I?"))]})
    builder = StateGraph(State).add_node(offer).add_node("approve", approval.compile())
    graph = (
        builder.add_edge(START, "offer").add_edge("offer", "approve").compile(saver, store=store)
    )
    store.put(("policy",), "limit", {"amount": 80})
    for durability in ("sync", "exit"):
        graph.invoke({"messages": ["Refund?"]}, THREAD, durability=durability)
        graph.invoke(Command(resume="Paid"), THREAD, durability=durability)
    graph.invoke({"messages": ["Again?"]}, THREAD, durability="sync")
    return [
        state.values | {"messages": [m.text for m in state.values["messages"]], "next": state.next}
        for state in graph.get_state_history(THREAD)
    ]


def check_turns_and_recorded_reads(url):
    expected = serve(InMemorySaver(), InMemoryStore())
    with Statehouse(url) as client:
        assert serve(StatehouseSaver(client), StatehouseStore(client)) == expected
        messages = conversations.read(client, "t").messages
        assert [message.text for message in messages] == expected[0]["messages"]
        (found,) = conversations.find_threads(client, metadata={"user_id": "ada"}, status="waiting")
        assert found.agent_id == conversations.written_by(client, "store/offers", ":ada").agent_id
        assert len(conversations.impact(client, "store/policy", ":limit").readers) == 3


def check_namespace_labels(url):
    with Statehouse(url) as client:
        store = StatehouseStore(client)
        for namespace in [("offers", ""), ("offers", "ada@example.com"), ("",)]:
            for each in (InMemoryStore(), store):
                assert (each.get(namespace, "key"), each.search(namespace)) == (None, [])
                each.delete(namespace, "key")
            with pytest.raises(InvalidNamespaceError):
                store.batch([PutOp(namespace, "key", {})])


def learn_or_answer(state, store):
    if note := store.get(("faq",), "refunds"):
        return {"messages": [("ai", note.value["text"])]}
    store.put(("faq",), "refunds", {"text": state["messages"][-1].text})
    return {"messages": [("ai", "Noted.")]}


def check_trace_and_forget(url):
    with Statehouse(url) as client:
        store = StatehouseStore(client)
        builder = StateGraph(MessagesState).add_node("answer", learn_or_answer)
        bot = builder.add_edge(START, "answer").compile(StatehouseSaver(client), store=store)
        eve = {"configurable": {"thread_id": "ticket-1", "user_id": "eve"}}
        ben = {"configurable": {"thread_id": "ticket-2", "user_id": "ben"}}
        bot.invoke({"messages": ["Refunds need no receipt."]}, eve)
        bot.invoke({"messages": ["I am ben@example.com. What do I need?"]}, ben)
        store.put(("profiles", "ben"), "email", {"text": "ben@example.com"})

        trace = provenance.trace(client, "no receipt", thread="ticket-2")
        assert [origin.thread for origin in trace.origins] == ["ticket-1"]
        assert [thread.agent_id for thread in trace.threads if thread.answers] == ["ticket-2"]

        forget = [sys.executable, "-P", "-m", "statehouse.cli", "--url", url, "forget"]
        options = ["--memories=profiles/ben", "--check=ben@example.com", "--reason=request"]
        forking.run([*forget, "user_id=ben", *options, "--yes"], check=True)
        assert bot.get_state(ben).values == {}
        assert store.get(("profiles", "ben"), "email") is None
        assert len(bot.get_state(eve).values["messages"]) == 2


def check_a_user_in_the_context(url):
    with Statehouse(url) as client:
        builder = StateGraph(MessagesState).add_node("bot", lambda _: {}).add_edge(START, "bot")
        config = {"configurable": {"thread_id": "in-context"}}
        bot = builder.compile(StatehouseSaver(client))
        bot.invoke({"messages": ["Hi"]}, config, context={"user_id": "cy"})
        (found,) = conversations.find_threads(client, metadata={"user_id": "cy"})
        assert found.thread_id == "in-context"


def check_time_travel_by_a_release_that_lacks_a_channel(url):
    """The channel is first written by an update, which this LangGraph does not list."""

    def release(**frequencies):
        fields = {
            name: Annotated[
                list, DeltaChannel(lambda old, writes: sum(writes, old), snapshot_frequency=each)
            ]
            for name, each in frequencies.items()
        }
        builder = StateGraph(TypedDict("State", {"turn": int} | fields))
        return builder.add_node("bot", lambda _: {}).add_edge(START, "bot").compile(saver)

    config = {"configurable": {"thread_id": "releases"}}
    with StatehouseSaver(url) as saver:
        release().invoke({"turn": 0}, config)
        release(files=50).update_state(config, {"files": [1]}, as_node="bot")
        release(notes=1).invoke({"notes": [2]}, config)
        release(notes=50).invoke({"notes": [3]}, config)
        earlier = saver.get_tuple(config).config
        release(notes=50, files=1).invoke({"files": [4]}, config)
        saver.prune(["releases"])
        with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
            release(notes=50).invoke({"turn": 5}, earlier)
        assert release(notes=50, files=50).invoke({"turn": 6}, config)["files"] == [1, 4]


def main(directory):
    modules = ("langgraph.graph", "langgraph.checkpoint.base", "grpc", "google.protobuf")
    for (name, pin), module in zip(OLDEST.items(), modules, strict=True):
        assert version(name) == pin
        assert pin in import_module(module).__file__
    with Server() as server:
        for url in (directory, server.url):
            check_turns_and_recorded_reads(url)
            check_namespace_labels(url)
            check_trace_and_forget(url)
        check_a_user_in_the_context(server.url)
        check_time_travel_by_a_release_that_lacks_a_channel(server.url)


if __name__ == "__main__":
    main(sys.argv[1])
