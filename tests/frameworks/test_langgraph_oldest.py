"""The oldest LangGraph that the `langgraph` extra accepts, laid over this environment's."""

import operator
import os
import subprocess
import sys
from importlib.metadata import version
from typing import Annotated

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.environment import ROOT, install_tool
from statehouse import Statehouse, conversations

pytestmark = pytest.mark.slow

OLDEST = "1.2.0"
THREAD = {"configurable": {"thread_id": "t", "user_id": "ada"}}


def test_the_oldest_langgraph_gives_the_results_of_its_own_saver(statehouse):
    assert f'"langgraph>={OLDEST.removesuffix(".0")},' in (ROOT / "sdk/pyproject.toml").read_text()
    overlay = install_tool(f"langgraph=={OLDEST}", "--no-deps")
    environment = os.environ | {"PYTHONPATH": str(overlay)}
    subprocess.run([sys.executable, "-P", __file__], env=environment, check=True, timeout=100)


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


def main():
    assert version("langgraph") == OLDEST
    assert OLDEST in sys.modules["langgraph.graph"].__file__
    expected = serve(InMemorySaver(), InMemoryStore())
    with Statehouse() as client:
        assert serve(StatehouseSaver(client), StatehouseStore(client)) == expected
        messages = conversations.read(client, "t").messages
        assert [message.text for message in messages] == expected[0]["messages"]
        (found,) = conversations.find_threads(client, metadata={"user_id": "ada"}, status="waiting")
        assert found.agent_id == conversations.written_by(client, "store/offers", ":ada").agent_id
        assert len(conversations.impact(client, "store/policy", ":limit").readers) == 3


if __name__ == "__main__":
    main()
