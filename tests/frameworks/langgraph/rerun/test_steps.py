"""What `rerun_steps` finds, and how its results read."""

import asyncio
import json
import threading
from dataclasses import dataclass, field
from typing import Annotated
from uuid import uuid4

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelCallLimitMiddleware,
    ToolCallLimitMiddleware,
    after_model,
    before_agent,
)
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.channels import UntrackedValue
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from pydantic import BaseModel
from statehouse._shared.replicated import markers
from statehouse.errors import RerunError
from statehouse.integrations.langgraph import (
    StatehouseSaver,
    StatehouseStore,
    arerun_steps,
    rerun_steps,
)
from statehouse.integrations.langgraph._runtime import step_inputs
from statehouse.models import ABSENT

from statehouse import InvalidRequestError, conversations, forgetting, provenance
from tests.frameworks.langgraph.rerun.support import (
    MEMORIES,
    agent_of,
    ask,
    call,
    chain,
    config_of,
    say,
)
from tests.frameworks.support import importing_support
from tests.frameworks.support.langgraph_support import Model
from tests.helpers.waiting import TIMEOUT_S

MODEL = {"nodes": ["model"]}


def test_a_new_prompt_shows_its_gravest_change_first(statehouse):
    agent = agent_of(statehouse)
    agent.store.put(MEMORIES, "home", {"text": "Oslo"})
    ask(agent, "t", "hello", "refund me")
    agent.store.put(MEMORIES, "home", {"text": "Rome"})
    threads = conversations.find_threads(statehouse)
    assert rerun_steps(agent, threads, **MODEL).counts == {"unchanged": 3}

    reports = []
    new = agent_of(statehouse, "Greet. Refund at most 50.")
    steps = rerun_steps(new, threads, **MODEL, progress=lambda *counts: reports.append(counts))
    assert reports == [(1, 3), (2, 3), (3, 3)]
    assert str(steps).splitlines()[:5] == [
        "3 steps: 1 tool_calls, 2 text",
        f"thread t, model, commit {steps[0].commit_ts}: tool_calls",
        '  question: "refund me"',
        '  - tool_calls: {"name": "refund", "args": {"amount": 800}}',
        '  + tool_calls: {"name": "refund", "args": {"amount": 50}}',
    ]
    lines = [json.loads(json.dumps(step.to_dict())) for step in steps]
    assert lines[1]["after"] == {"text": [{"ai": "Hi! I know ['Oslo'] (2)"}]}
    with_asyncio = asyncio.run(arerun_steps(new, threads, **MODEL, concurrency=2))
    assert [step.to_dict() for step in with_asyncio] == lines


def test_a_long_answer_prints_where_it_differs(statehouse):
    ask(chain(statehouse, model=lambda _: say("a" * 900 + "old\x1b")), "t", "hi")
    (step,) = rerun_steps(chain(statehouse, model=lambda _: say("a" * 900 + "new")), ["t"], **MODEL)
    assert [line[-14:] for line in str(step).splitlines()[2:]] == [
        'aaaold\\u001b"}',
        'aaaaaaaaanew"}',
    ]
    assert len(str(step)) < 300


def test_steps_overlap_up_to_the_limit(statehouse):
    ask(chain(statehouse, model=lambda _: say(1)), "t", *"abcdef")
    barrier = threading.Barrier(3, timeout=TIMEOUT_S)
    new = chain(statehouse, model=lambda _: say(min(barrier.wait() + 1, 1)))
    assert rerun_steps(new, ["t"], **MODEL, concurrency=3).counts == {"unchanged": 6}


def test_middleware_changes_no_edge_but_a_new_node_before_makes_a_step_unsure(statehouse):
    ask(agent_of(statehouse), "t", "refund me")
    later = agent_of(statehouse, middleware=[after_model(lambda *_: None, name="Check")])
    assert rerun_steps(later, ["t"], **MODEL).counts == {"unchanged": 2}
    earlier = agent_of(statehouse, middleware=[before_agent(lambda *_: None, name="Guard")])
    steps = rerun_steps(earlier, ["t"], **MODEL)
    assert steps.counts == {"unsure": 2}
    assert "a new node comes before model" in str(steps)


def test_an_approval_is_rerun_with_each_of_its_answers(statehouse):
    agent = agent_of(statehouse, middleware=[HumanInTheLoopMiddleware({"refund": True})])
    for decision in ("approve", "reject"):
        ask(agent, "t", "refund me")
        agent.invoke(Command(resume={"decisions": [{"type": decision}]}), config_of("t"))
    steps = rerun_steps(agent, ["t"], nodes=["model", "HumanInTheLoopMiddleware.after_model"])
    assert steps.counts == {"unchanged": 10}


def test_each_attempt_has_the_answers_the_update_and_the_config_of_its_run(statehouse):
    def model(state, config):
        first = interrupt(f"first of {len(state['messages'])}?")
        second = interrupt(f"after {first}?")
        return say((first, second, len(state["messages"]), config["configurable"]["clerk"]))

    graph = chain(statehouse, model=model)
    graph.invoke({"messages": ["hi"]}, config_of("t", clerk="ann"))
    graph.invoke(Command(resume="A"), config_of("t", clerk="ann"))
    graph.invoke(Command(resume="B", update={"messages": ["note"]}), config_of("t", clerk="bob"))
    steps = rerun_steps(graph, ["t"], **MODEL)
    assert steps.counts == {"unchanged": 3}
    assert steps[2].after == {"text": [{"ai": "('A', 'B', 2, 'bob')"}]}


def test_errors_are_compared(statehouse):
    broken, fixed = chain(statehouse, model=lambda _: {}["k"]), chain(statehouse, model=say)
    with pytest.raises(KeyError):
        ask(broken, "failed", "hi")
    ask(fixed, "fine", "hi")
    assert rerun_steps(broken, ["failed"], **MODEL).counts == {"unchanged": 1}
    assert rerun_steps(fixed, ["failed"], **MODEL).counts == {"error": 1}
    (step,) = rerun_steps(broken, ["fine"], **MODEL)
    assert (step.verdict, step.after) == ("error", {"error": ["KeyError('k')"]})


class WithFacts(MessagesState):
    facts: list


def test_a_hidden_memory_changes_the_answer_of_a_node_that_follows(statehouse):
    sent = []

    def recall(state, store):
        return {"facts": sorted(item.value["text"] for item in store.search(MEMORIES, query="x"))}

    def model(state, store):
        return say([*state["facts"], store.get(("tone",), "tone").value["text"]])

    builder = StateGraph(WithFacts).add_node(recall).add_node(model)
    builder.add_node("beside", lambda _: sent.append(0)).add_node("email", lambda _: sent.append(1))
    builder.add_edge(START, "recall").add_edge(START, "beside")
    builder.add_edge(["recall", "beside"], "model").add_edge("model", "email")
    store = StatehouseStore(statehouse)
    graph = builder.compile(StatehouseSaver(statehouse), store=store)
    store.put(("tone",), "tone", {"text": "warm"})
    store.put(MEMORIES, "diet", {"text": "vegan"})
    ask(graph, "before", "hi")
    store.put(MEMORIES, "home", {"text": "lives in Oslo"})
    ask(graph, "t", "hi")
    store.put(("tone",), "tone", {"text": "cold"})
    sent.clear()

    options = {"nodes": ["recall"], "follow": ["model"]}
    assert rerun_steps(graph, ["t"], **options).counts == {"unchanged": 1}
    readers = conversations.impact(statehouse, "store/memories", "u1/:home").readers
    trace = provenance.trace(statehouse, "lives in Oslo", thread="t")
    for threads, memory in [
        (readers, (MEMORIES, "home")),
        (provenance.describe_readers(statehouse, readers), ("store/memories", "u1/:home")),
        (trace.threads, (trace.copies[0].agent_id, trace.copies[0].key)),
    ]:
        (step,) = rerun_steps(graph, threads, **options, replace={memory: ABSENT})
        assert (step.thread_id, step.changes, step.is_exact) == ("t", ("state", "text"), True)
        assert step.after["text"] == [{"ai": "['vegan', 'warm']"}]
    assert sent == []

    # The model has the memory from the state, so it alone cannot show the difference.
    with pytest.warns(UserWarning, match="replaced key memories/u1/home"):
        (step,) = rerun_steps(graph, ["t"], **MODEL, replace={(MEMORIES, "home"): ABSENT})
    assert step.verdict == "unsure"


def test_a_replaced_memory_keeps_its_time_and_place(statehouse):
    def model(state, store):
        return say([(item.value, item.updated_at) for item in store.search(MEMORIES, limit=2)])

    graph = chain(statehouse, model=model)
    for key in "abc":
        graph.store.put(MEMORIES, key, {"text": key})
    ask(graph, "t", "hi")

    def rerun_with(value):
        return rerun_steps(graph, ["t"], **MODEL, replace={(MEMORIES, "b"): value})[0]

    assert rerun_with({"text": "b"}).verdict == "unchanged"
    step = rerun_with({"text": "x"})
    assert str(step.after) == str(step.before).replace("'b", "'x")
    assert "'a" in str(rerun_with(ABSENT).after)


def write_elsewhere(store, key, value):
    """A plain thread, so that the write is not the step's own."""
    thread = threading.Thread(target=store.put, args=(MEMORIES, key, value))
    thread.start()
    thread.join()


@pytest.mark.parametrize("has_points", [True, False], ids=["now", "as 0.17.0 recorded"])
def test_a_miss_beside_a_writer_is_exact_or_unsure(statehouse, monkeypatch, has_points):
    store, is_live = StatehouseStore(statehouse), True

    def model(state):
        key = state["messages"][-1].text
        first = store.get(MEMORIES, key)
        if is_live and key != "quiet":
            write_elsewhere(store, key, {"text": "late"})
        second = store.get(MEMORIES, key) if key == "twice" else None
        return say([item and item.value for item in (first, second)])

    if not has_points:
        monkeypatch.setattr(step_inputs, "CALLS_MAX", 0)
    graph = chain(statehouse, store=store, model=model)
    store.put(MEMORIES, "hit", {"text": "early"})
    ask(graph, "t", "quiet", "hit", "once", "twice")
    is_live = False
    extras = [event.metadata.extra for event in statehouse.replay("t")]
    assert any(markers.STORE_READS in extra for extra in extras) == has_points
    steps = rerun_steps(graph, ["t"], **MODEL)
    exact = {step.question: step.verdict for step in steps if step.is_exact}
    # Without points, only a version that the step got shows when it read.
    expected = ["quiet", "hit", "once", "twice"] if has_points else ["quiet", "hit", "once"]
    assert exact == dict.fromkeys(expected, "unchanged")


def test_a_step_reads_its_own_writes(statehouse):
    def count(step):
        def model(state, store):
            old = store.get(MEMORIES, "n").value["n"]
            store.put(MEMORIES, "n", {"n": old + step})
            store.delete(MEMORIES, "never")
            return say([store.get(MEMORIES, "n").value, [i.value for i in store.search(MEMORIES)]])

        return chain(statehouse, model=model)

    count(1).store.put(MEMORIES, "n", {"n": 0})
    ask(count(1), "t", "a", "b")
    assert rerun_steps(count(1), ["t"], **MODEL).counts == {"unchanged": 2}
    assert rerun_steps(count(5), ["t"], **MODEL)[1].after == {
        "memories": [{"memories/u1/n": {"n": 6}}],
        "text": [{"ai": "[{'n': 6}, [{'n': 6}]]"}],
    }


def test_a_new_read_and_an_untracked_value_make_a_step_unsure(statehouse):
    class WithCache(MessagesState):
        cache: Annotated[dict, UntrackedValue]

    old = chain(statehouse, model=lambda _: say(1))
    old.store.put(MEMORIES, "home", {"text": "Oslo"})
    ask(old, "t", "hi")
    reading = chain(statehouse, model=lambda _, store: store.get(MEMORIES, "home") and say(1))
    (step,) = rerun_steps(reading, ["t"], **MODEL)
    assert (step.verdict, step.unrecorded) == ("unsure", ("store/memories/u1/:home",))
    cached = chain(statehouse, WithCache, model=lambda _: say(1))
    assert rerun_steps(cached, ["t"], **MODEL).counts == {"unsure": 1}
    foreign = chain(
        statehouse, store=InMemoryStore(), model=lambda _, store: store.get(("a",), "b")
    )
    assert rerun_steps(foreign, ["t"], **MODEL).counts == {"refused": 1}


def test_values_that_were_not_stored_must_be_given(statehouse):
    @dataclass
    class Context:
        user_id: str
        tier: str = "gold"

    def model(state, config, runtime):
        return say([config["configurable"].get("flags"), runtime.context])

    graph = chain(statehouse, model=model)
    config = {"configurable": {"thread_id": "t", "flags": {"a": 1}}}
    graph.invoke({"messages": ["hi"]}, config, context=Context("u9"))
    (step,) = rerun_steps(graph, ["t"], **MODEL)
    with pytest.raises(RerunError, match=r"\(config.flags, context.user_id\)"):
        assert step.changes
    given = {"config": {"flags": {"a": 1}}, "context": lambda step: Context(step.config["user_id"])}
    assert rerun_steps(graph, ["t"], **MODEL, **given).counts == {"unchanged": 1}


@dataclass
class Options:
    language: str = "en"
    flags: list = field(default_factory=list)


class OptionsModel(BaseModel):
    language: str = "en"
    flags: list | None = None


@pytest.mark.parametrize("kind", [Options, OptionsModel])
def test_a_default_does_not_stand_in_for_a_value_of_the_context(statehouse, kind):
    graph = chain(statehouse, model=lambda _: say(1))
    ask(graph, "plain", "hi", context=kind(language="en"))
    ask(graph, "flagged", "hi", context=kind(flags=["beta"]))
    unsure, exact = rerun_steps(graph, ["plain", "flagged"], **MODEL, context=kind())
    assert (exact.thread_id, exact.verdict, unsure.verdict) == ("plain", "unchanged", "unsure")
    assert unsure.approximate == ("context.flags has its default, but its run had another value",)
    steps = rerun_steps(graph, ["flagged"], **MODEL, context=kind(flags=["beta"]))
    assert steps.counts == {"unchanged": 1}
    assert rerun_steps(graph, ["plain"], **MODEL).counts == {"refused": 1}


def test_another_customers_context_makes_a_step_unsure(statehouse):
    graph = chain(statehouse, model=lambda _: say(1))
    for user in (7, 8):
        config = {"configurable": {"thread_id": f"t{user}"}}
        graph.invoke({"messages": ["hi"]}, config, context={"user_id": user})
    steps = rerun_steps(graph, ["t7", "t8"], **MODEL, context={"user_id": 7})
    assert {step.thread_id: step.verdict for step in steps} == {"t7": "unchanged", "t8": "unsure"}


def test_a_config_may_have_the_shape_that_invoke_takes(statehouse):
    graph = chain(statehouse, model=lambda _, config: say(config["configurable"].get("model")))
    ask(graph, "t", "hi")
    config = {"configurable": {"model": "large"}}
    for given in (config, lambda _: config):
        (step,) = rerun_steps(graph, ["t"], **MODEL, config=given)
        assert step.after == {"text": [{"ai": "large"}]}


def test_the_counters_of_call_limits_leave_the_model_exact(statehouse):
    limits = [ModelCallLimitMiddleware(run_limit=5), ToolCallLimitMiddleware(run_limit=5)]
    agent = agent_of(statehouse, middleware=limits)
    ask(agent, "t", "refund me")
    assert rerun_steps(agent, ["t"], **MODEL).counts == {"unchanged": 2}
    steps = rerun_steps(agent, ["t"], nodes=["ModelCallLimitMiddleware.before_model"])
    assert steps.counts == {"unsure": 2}


def test_the_random_key_of_a_new_memory_is_no_change(statehouse):
    def noting(*texts, key=uuid4):
        def model(state, store):
            for text in texts:
                store.put(MEMORIES, str(key()), {"text": text})

        return chain(statehouse, model=model)

    graph, existing = noting("a", "b"), uuid4()
    graph.store.put(MEMORIES, str(existing), {"text": "old"})
    ask(graph, "two", "hi")
    ask(noting("a"), "one", "hi")
    assert rerun_steps(graph, ["two"], **MODEL).counts == {"unchanged": 1}
    (step,) = rerun_steps(noting("c"), ["one"], **MODEL)
    assert step.after == {"memories": [{"memories/u1/<new id 1>": {"text": "c"}}]}
    for changed in (noting("c"), noting("a", "a"), noting("a", key=lambda: existing)):
        assert rerun_steps(changed, ["one"], **MODEL).counts == {"memories": 1}


def test_follow_stays_in_its_graph(statehouse):
    inner = StateGraph(MessagesState).add_node("model", say).add_edge(START, "model").compile()
    graph = chain(statehouse, recall=say, research=inner)
    for first, second in [("recall", "research|model"), ("research|model", "recall")]:
        with pytest.raises(InvalidRequestError, match="cannot enter or leave a subgraph"):
            rerun_steps(graph, ["t"], nodes=[first], follow=[second])


def test_no_threads_do_not_pass_in_silence(statehouse):
    with pytest.warns(UserWarning, match="nothing was tested"):
        assert rerun_steps(agent_of(statehouse), [], **MODEL) == []


def test_steps_that_are_gone_are_refused(statehouse):
    agent = agent_of(statehouse)
    ask(agent, "exit", "hello", durability="exit")
    ask(agent, "pruned", "hello")
    agent.checkpointer.prune(["pruned"])
    agent.store.put(MEMORIES, "home", {"text": "Oslo"})
    ask(agent, "erased memory", "refund me")
    StatehouseStore(statehouse, erase_on_delete=True).delete(MEMORIES, "home")
    ask(agent, "later", "hello")
    for thread in ("exit", "pruned", "erased memory", "unknown"):
        steps = rerun_steps(agent, [thread], **MODEL)
        assert {(step.verdict, step.is_lost) for step in steps} == {("refused", True)}
    assert rerun_steps(agent, ["later"], **MODEL).counts == {"unchanged": 1}


@pytest.mark.slow
def test_a_forgotten_customer_is_in_no_result(statehouse):
    agent = agent_of(statehouse)
    agent.store.put(MEMORIES, "home", {"text": "Oslo"})
    ask(agent, "t", "I am Ada")
    readers = conversations.impact(statehouse, "store/memories", "u1/:home").readers
    forgetting.forget(statehouse, metadata={"user_id": "u1"}, memories=[MEMORIES], reason="request")
    (step,) = rerun_steps(agent, readers, **MODEL)
    assert (step.is_lost, step.question, step.before) == (True, "", {})


def test_a_fork_has_each_step_once_and_a_copy_lacks_its_memories(statehouse):
    agent = agent_of(statehouse)
    ask(agent, "t", "refund me")
    agent.checkpointer.copy_thread("t", "fork")
    ask(agent, "fork", "thanks")
    StatehouseSaver(statehouse, erase_on_delete=True).copy_thread("t", "copy")
    for threads in (["fork"], ["t", "fork"]):
        assert rerun_steps(agent, threads, **MODEL).counts == {"unchanged": 3}
    assert rerun_steps(agent, ["copy"], **MODEL).counts == {"refused": 2}


def test_an_imported_thread_is_exact_until_it_reads_the_store(statehouse, tmp_path):
    def agent_with(saver):
        approval = HumanInTheLoopMiddleware({"refund": True})
        refund = tool("refund", description="Pay.")(lambda amount: "paid")
        model = Model(
            reply=lambda had: call("refund", amount=1) if len(had) < 2 else AIMessage("ok")
        )
        return create_agent(model, [refund], middleware=[approval], checkpointer=saver)

    with SqliteSaver.from_conn_string(str(tmp_path / "old.db")) as old:
        ask(agent_with(old), "t", "refund me")
        agent_with(old).invoke(Command(resume={"decisions": [{"type": "approve"}]}), config_of("t"))
    assert importing_support.run(tmp_path / "old.db")[0] == 0
    nodes = ["model", "HumanInTheLoopMiddleware.after_model", "tools"]
    steps = rerun_steps(agent_with(StatehouseSaver(statehouse)), ["t"], nodes=nodes, live=["tools"])
    assert steps.counts == {"unchanged": 6}
    assert rerun_steps(agent_of(statehouse), ["t"], **MODEL).counts == {"refused": 2}


def test_a_deep_agent_is_exact(statehouse):
    from deepagents import create_deep_agent

    def reply(messages):
        if messages[-1].type == "human":
            return call("write_file", file_path=f"/{len(messages)}.md", content="notes")
        return AIMessage(f"done after {len(messages)}")

    agent = create_deep_agent(Model(reply=reply), checkpointer=StatehouseSaver(statehouse))
    ask(agent, "t", "one", "two")
    steps = rerun_steps(agent, ["t"], **MODEL)
    assert steps.counts == {"unchanged": 4}
    assert [step.question for step in steps] == ["one", "one", "two", "two"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"nodes": ["modle"]}, "no node 'modle', but only model, tools"),
        ({"nodes": "model"}, "pass a list"),
        ({"nodes": []}, "nodes is empty"),
        ({"follow": ["tools"]}, r"live=\['tools'\]"),
        ({"threads": "t"}, "pass a list"),
        ({"replace": {"home": ABSENT}}, "namespace and key"),
        ({"replace": {(MEMORIES, "home"): None}}, "ABSENT"),
        ({"config": ["flags"]}, "pass a dict"),
        ({"config": {"configurable": {}, "tags": []}}, "only the values of `configurable`"),
        ({"concurrency": 0}, "concurrency"),
    ],
)
def test_bad_arguments_are_named(statehouse, options, problem):
    with pytest.raises(InvalidRequestError, match=problem):
        rerun_steps(agent_of(statehouse), **{"threads": ["t"], **MODEL, **options})


def test_a_renamed_node_does_not_look_unchanged(statehouse):
    ask(chain(statehouse, model=say), "t", "hi")
    with pytest.raises(InvalidRequestError, match="no step of llm, but only of model"):
        rerun_steps(chain(statehouse, llm=say), ["t"], nodes=["llm"])


def test_a_step_with_more_settings_than_are_recorded_is_not_exact(statehouse):
    graph = chain(statehouse, model=lambda _: say("Hello"))
    settings = {f"option_{number:02}": [number] for number in range(40)}
    graph.invoke({"messages": ["Hi"]}, config_of("t", **settings))

    del settings["option_39"]
    (step,) = rerun_steps(graph, ["t"], nodes=["model"], config=settings)
    assert step.verdict == "unsure"
    assert "too many" in step.approximate[0]
