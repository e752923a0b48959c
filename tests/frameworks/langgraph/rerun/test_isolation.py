"""No node runs unless it is named, and nothing is written."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from langchain_core.messages import ToolMessage
from langchain_core.tools import tool
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.errors import RerunError
from statehouse.integrations.langgraph import StatehouseStore, rerun_steps
from statehouse.integrations.langgraph._runtime import contract, gates
from statehouse.models import Grant

from statehouse import InvalidRequestError, StatehouseError, conversations
from tests.frameworks.langgraph.rerun.support import MEMORIES, agent_of, ask, chain, say

MODEL = {"nodes": ["model"]}


def test_tools_run_only_if_their_node_is_live(statehouse):
    refunds = []
    agent = agent_of(statehouse, refunds=refunds)
    ask(agent, "t", "refund me")
    rerun_steps(agent, ["t"], **MODEL)
    with pytest.raises(InvalidRequestError, match="tools runs tools"):
        rerun_steps(agent, ["t"], nodes=["tools"])
    assert refunds == [800]
    (step,) = rerun_steps(agent, ["t"], nodes=["tools"], live=["tools"])
    assert (step.verdict, step.live, refunds) == ("unchanged", ("tools",), [800, 800])


@pytest.mark.parametrize("way", ["tool", "function", "task", "graph", "graph without saver"])
def test_a_node_that_runs_tools_by_itself_is_refused(statehouse, way):
    payments = []

    def pay(amount: int) -> None:
        """Pay a refund."""
        payments.append(amount)

    inner = StateGraph(MessagesState).add_node("pay", pay).add_edge(START, "pay")
    ways = {
        "tool": lambda: tool(pay).invoke({"amount": 1}),
        "function": lambda: pay(1) or {"messages": [ToolMessage("paid", tool_call_id="1")]},
        "task": lambda: task(pay)(1).result(),
        "graph": lambda: inner.compile().invoke({"messages": []}),
        "graph without saver": lambda: inner.compile(checkpointer=False).invoke({"messages": []}),
    }

    def model(state):
        with suppress(Exception):
            return ways[way]()

    graph = chain(statehouse, model=model)
    ask(graph, "t", "hi")
    assert rerun_steps(graph, ["t"], **MODEL).counts == {"refused": 1}
    assert len(payments) == 1


def in_pool(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function, *arguments).result()


def test_no_write_is_committed(statehouse):
    ask(chain(statehouse, model=lambda _: None), "t", "hi")
    own, head, item = StatehouseStore(statehouse), statehouse.head(), (MEMORIES, "a", {"n": 1})

    def through_a_client(_):
        with suppress(Exception):
            statehouse.put("log", "seen", True)

    for node, verdict in [
        (lambda _, store: store.put(*item), "memories"),
        (lambda _, store: in_pool(store.put, *item), "memories"),
        (lambda _: own.put(*item), "memories"),
        (through_a_client, "refused"),
    ]:
        assert rerun_steps(chain(statehouse, model=node), ["t"], **MODEL).counts == {verdict: 1}
    assert statehouse.head() == head


def test_an_effect_is_replayed_unless_it_is_new_and_live(statehouse):
    calls = []

    def graph_with(prompt):
        def action(*_):
            calls.append(prompt)
            return prompt

        def model(_):
            return say(statehouse.effect("bot", "run", "ask", action, arguments=prompt))

        return chain(statehouse, model=model)

    ask(graph_with("old"), "t", "hi")
    assert rerun_steps(graph_with("old"), ["t"], **MODEL).counts == {"unchanged": 1}
    assert rerun_steps(graph_with("new"), ["t"], **MODEL).counts == {"refused": 1}
    assert calls == ["old"]
    (step,) = rerun_steps(graph_with("new"), ["t"], **MODEL, live=["ask"])
    assert (step.verdict, len(step.live), calls) == ("text", 1, ["old", "new"])


def test_the_live_application_keeps_its_writes_to_a_shared_store(statehouse):
    store, contexts = StatehouseStore(statehouse), []
    live = chain(statehouse, store=store, model=lambda _: store.put(MEMORIES, "live", {}))

    def model(_):
        contexts.append(contextvars.copy_context())
        thread = threading.Thread(target=ask, args=(live, "other", "hi"))
        thread.start()
        thread.join()

    ask(chain(statehouse, model=lambda _: None), "t", "hi")
    steps = rerun_steps(chain(statehouse, store=store, model=model), ["t"], **MODEL)
    assert steps.counts == {"unchanged": 1}
    assert store.get(MEMORIES, "live") is not None
    # A worker that the step has started is told, and does not lose a write silently.
    with pytest.raises(RerunError, match="has ended"):
        contexts[0].run(store.put, MEMORIES, "late", {})


def test_a_backtest_within_a_node_does_not_inherit_its_saver_and_store(statehouse):
    ask(chain(statehouse, model=lambda _: None), "t", "hi")
    new = chain(statehouse, model=lambda _, store: in_pool(store.put, MEMORIES, "a", {}))
    outer = chain(statehouse, job=lambda _: say(rerun_steps(new, ["t"], **MODEL).counts))
    result = outer.invoke({"messages": []}, {"configurable": {"thread_id": "job"}})
    assert result["messages"][-1].text == "{'memories': 1}"
    assert new.store.get(MEMORIES, "a") is None


@pytest.mark.slow
def test_a_user_who_may_only_read_suffices_and_stops_a_write_that_escapes(secure_cluster):
    secure_cluster.create_user("bot", Grant.on("backtest/*", "read", "write"))
    secure_cluster.create_user("tester", Grant.on("backtest/*", "read"))
    with secure_cluster.client("bot", namespace="backtest") as client:
        agent = agent_of(client)
        agent.store.put(MEMORIES, "home", {"text": "Oslo"}, ttl=60)
        ask(agent, "t", "refund me")
    with secure_cluster.client("tester", namespace="backtest") as client:
        head, own = client.head(), StatehouseStore(client)
        threads = conversations.find_threads(client)
        assert rerun_steps(agent_of(client), threads, **MODEL).counts == {"unchanged": 2}
        escaping = chain(client, model=lambda _: in_pool(own.put, MEMORIES, "a", {}))
        steps = rerun_steps(escaping, threads, **MODEL)
        assert steps.counts == {"error": 2}
        assert "tester may not write" in steps[0].after["error"][0]
        assert client.head() == head


def test_a_langgraph_that_ignores_the_gates_is_refused_before_any_node(statehouse, monkeypatch):
    ran = []
    graph = chain(statehouse, model=ran.append)
    ask(graph, "t", "hi")
    monkeypatch.setattr(contract, "_have_gates_passed", threading.Event())
    monkeypatch.setattr(gates, "gated", lambda graph: graph)
    with pytest.raises(StatehouseError, match="does not work with langgraph"):
        rerun_steps(graph, ["t"], **MODEL)
    assert len(ran) == 1
