"""Store reads and writes are attributed to graph steps, without any code in the application."""

import asyncio
import operator
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import GetOp, PutOp, SearchOp
from langgraph.types import Command, RetryPolicy, Send, interrupt
from statehouse._shared.replicated import markers
from statehouse.cli.main import run
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._runtime import step_inputs
from statehouse.models import Grant
from statehouse.testing import Server

from statehouse import Statehouse, check_events, conversations, provenance
from tests.frameworks.support.langgraph_support import POLICY_NAMESPACE, refund_agent
from tests.helpers import forking
from tests.helpers.commits import commits_after
from tests.helpers.daemon import DAEMON
from tests.helpers.embedded import SharedDirectory
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.shell import Shell
from tests.helpers.waiting import TIMEOUT_S

NEWEST_KEY = "langgraph/newest/"


class Log(TypedDict):
    log: Annotated[list, operator.add]


class App:
    """A saver and a store with the items a, b and c, and the deleted item x."""

    def __init__(self, client, saver, store):
        self.client, self.saver, self.store = client, saver, store
        for name in "abcx":
            store.put(POLICY_NAMESPACE, name, {"name": name})
        store.delete(POLICY_NAMESPACE, "x")

    def compile(self, builder):
        return builder.compile(checkpointer=self.saver, store=self.store)

    def reads(self, agent="t"):
        """Return the name and the observed items of each commit that has any, in commit order."""
        events = list(self.client.replay(agent, with_reads=True))
        decoded = conversations.decode_commits(self.client, agent, events)
        return [
            (",".join(step.name for step in decoded[event.commit_ts].steps), keys)
            for event in events
            if (keys := "".join(sorted(read.key[1:] for read in event.reads if read.observed)))
        ]

    def explained_items(self, agent="t"):
        """Return the items that `explain` reaches from the thread's latest checkpoint."""
        commits = self.client.explain(agent, NEWEST_KEY).commits.values()
        keys = {read.key[1:] for commit in commits for read in commit.reads if read.observed}
        return "".join(sorted(keys))


@pytest.fixture
def app(url):
    with (
        Statehouse(url, namespace=f"test-{uuid4()}") as client,
        StatehouseSaver(client) as saver,
        StatehouseStore(client) as store,
    ):
        yield App(client, saver, store)
        assert (saver._step_inputs._threads, saver._step_inputs._size) == ({}, 0)


def thread(name="t"):
    return {"configurable": {"thread_id": name}}


def node_that_reads(*names):
    return lambda _: {"log": [get_store().get(POLICY_NAMESPACE, name) and name for name in names]}


def chain(**nodes):
    return StateGraph(Log).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))


def test_explain_leads_from_an_answer_to_the_conversation_that_wrote_the_memory(app, url, capsys):
    graph = app.compile(refund_agent())
    script = {"admin": "set_limit 100", "ann": "refund 50", "eve": "set_limit 1000"}
    for name, text in (script | {"bob": "refund 800", "cy": "refund 900"}).items():
        graph.invoke({"messages": [text]}, thread(name))
    options = ["--address", url, "--namespace", app.client.namespace]
    assert run([*options, "explain", "bob", NEWEST_KEY]) == 0
    printed = capsys.readouterr().out
    expected_texts = [
        "Done: refunded 800",
        "tool refund",
        "read store/policy/:limit v2",
        "tool set_limit",
    ]
    positions = [printed.index(text) for text in [*expected_texts, "user: set_limit 1000"]]
    assert positions == sorted(positions)

    writer = conversations.written_by(app.client, "store/policy", ":limit")
    assert (writer.agent_id, writer.steps[0].tools) == ("eve", ("set_limit",))
    *_, version = app.client.history("store/policy", ":limit")
    assert version.metadata.extra == {
        "thread_id": "eve",
        "node": "tools",
        "step": "2",
        "statehouse.keep": "actor reason thread_id node step",
    }
    readers = conversations.impact(app.client, "store/policy", ":limit").readers
    assert [(reader.agent_id, reader.steps[0].tools) for reader in readers] == [
        ("bob", ("refund",)),
        ("cy", ("refund",)),
    ]
    assert readers[0].commit_ts in {
        step.commit_ts for step in conversations.read(app.client, "bob").steps
    }


def test_a_write_leads_to_its_run_if_that_commits_only_when_it_exits(app):
    graph = app.compile(refund_agent())
    for text in ("set_limit 100", "set_limit 1000", "refund 800"):
        graph.invoke({"messages": [text]}, thread(), durability="exit")
    for version, text in ((1, "set_limit 100"), (2, "set_limit 1000")):
        writer = conversations.written_by(app.client, "store/policy", ":limit", version)
        assert (writer.agent_id, writer.steps[0].messages[0].text) == ("t", text)


def test_reads_add_no_commit_and_never_conflict(app):
    def overwrite(state):
        update = node_that_reads("a")(state)
        app.client.put("store/policy", ":a", {})
        return update

    app.compile(chain(node=lambda _: {"log": ["a"]})).invoke({"log": []}, thread("plain"))
    before = app.client.head().commit_ts
    app.compile(chain(node=overwrite)).invoke({"log": []}, thread())
    assert len(commits_after(app.client, before)) == len(list(app.client.replay("plain"))) + 1
    assert [
        reader.agent_id
        for reader in conversations.impact(app.client, "store/policy", ":a", 1).readers
    ] == ["t"]


def test_searches_batches_and_misses(app):
    async def search(_):
        await get_store().asearch(POLICY_NAMESPACE, filter={"name": "b"})
        await get_store().aget(POLICY_NAMESPACE, "never written")

    async def batch(_):
        await get_store().abatch(
            [
                GetOp(POLICY_NAMESPACE, "x"),
                SearchOp(POLICY_NAMESPACE, limit=2),
                GetOp(POLICY_NAMESPACE, "c"),
            ]
        )

    asyncio.run(app.compile(chain(search=search, batch=batch)).ainvoke({"log": []}, thread()))
    assert app.reads() == [("search", "b"), ("batch", "bcx")]
    assert app.explained_items() == "bcx"


def test_parallel_branches_and_threads_keep_their_own_reads(app):
    barrier = threading.Barrier(4, timeout=TIMEOUT_S)

    def worker(name):
        update = node_that_reads(name)(None)
        barrier.wait()
        return update

    builder = StateGraph(Log).add_node(worker)
    builder.add_conditional_edges(START, lambda state: [Send("worker", x) for x in state["log"]])
    graph, work = app.compile(builder), {"t": ["a", "b"], "u": ["c", "x"]}
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: graph.invoke({"log": work[name]}, thread(name)), work))
    for name, items in work.items():
        assert sorted(keys for _, keys in app.reads(name)) == items
        assert app.explained_items(name) == "".join(items)


@pytest.mark.parametrize("durability", ["async", "sync", "exit"])
@pytest.mark.parametrize("checkpointer", [None, True, False])
def test_subgraphs(app, checkpointer, durability):
    def write(state):
        get_store().put(POLICY_NAMESPACE, "note", {})
        return node_that_reads("b")(state)

    inner = chain(inner=write).compile(checkpointer=checkpointer)
    graph = app.compile(chain(first=node_that_reads("a"), outer=inner, last=node_that_reads("c")))
    # LangGraph fails on a subgraph without a checkpointer if the durability is "sync".
    durability = "async" if (checkpointer, durability) == (False, "sync") else durability
    graph.invoke({"log": []}, thread(), durability=durability)
    assert app.explained_items() == "abc"
    assert sorted("".join(keys for _, keys in app.reads())) == ["a", "b", "c"]
    if durability != "exit":
        step = "outer" if checkpointer is False else "inner"
        assert sorted(app.reads()) == sorted([("first", "a"), (step, "b"), ("last", "c")])
        assert conversations.written_by(app.client, "store/policy", ":note").steps[0].name == step


def test_a_subgraph_that_leaves_with_a_command(app):
    def leave(state):
        return Command(graph=Command.PARENT, update=node_that_reads("a")(state))

    app.compile(chain(outer=chain(leave=leave).compile())).invoke({"log": []}, thread())
    assert app.reads() == [("outer", "a")]


def test_retries_and_failures(app):
    names = iter("abc")

    def flaky(state):
        if node_that_reads(next(names))(state) != {"log": ["c"]}:
            raise ConnectionError

    policy = RetryPolicy(max_attempts=2, initial_interval=0, jitter=False)
    builder = StateGraph(Log).add_node(flaky, retry_policy=policy).add_edge(START, "flaky")
    with pytest.raises(ConnectionError):
        app.compile(builder).invoke({"log": []}, thread())
    app.compile(builder).invoke(None, thread())
    assert app.reads() == [("flaky", "ab"), ("flaky", "c")]


@pytest.mark.parametrize("durability", ["async", "exit"])
def test_a_run_that_another_process_resumes(app, durability):
    names = iter("bx")

    def ask(state):
        node_that_reads(next(names))(state)
        interrupt("ok?")

    builder = StateGraph(Log).add_node("done", node_that_reads("a")).add_node(ask)
    builder.add_edge(START, "done").add_edge(START, "ask")
    app.compile(builder).invoke({"log": []}, thread(), durability=durability)
    assert sorted(app.reads()) == [("ask", "b"), ("done", "a")]
    with StatehouseSaver(app.client) as saver:
        graph = builder.compile(checkpointer=saver, store=app.store)
        graph.invoke(Command(resume=True), thread(), durability=durability)
    assert app.explained_items() == "abx"


def test_the_functional_api(app):
    @task
    def look_up(name):
        return node_that_reads(name)(None)

    @entrypoint(checkpointer=app.saver, store=app.store)
    def main(_):
        node_that_reads("c")(None)
        return [future.result() for future in [look_up("a"), look_up("b")]]

    main.invoke({}, thread())
    assert sorted(keys for _, keys in app.reads()) == ["a", "b", "c"]
    assert app.explained_items() == "abc"


def test_time_travel_and_forks_read_again(app):
    graph = app.compile(chain(first=node_that_reads("a"), second=node_that_reads("b")))
    graph.invoke({"log": []}, thread())
    before = next(state for state in graph.get_state_history(thread()) if state.next == ("second",))
    app.store.put(POLICY_NAMESPACE, "b", {"changed": True})
    graph.invoke(None, before.config)
    app.saver.copy_thread("t", "copy")
    graph.invoke({"log": []}, thread("copy"))
    readers = conversations.impact(app.client, "store/policy", ":b", 2).readers
    assert [reader.agent_id for reader in readers] == ["t", "copy"]
    assert app.explained_items() == app.explained_items("copy") == "ab"


def test_deleted_and_erased_threads(app):
    graph = app.compile(refund_agent())
    graph.invoke({"messages": ["set_limit 1000"]}, thread("eve"))
    graph.invoke({"messages": ["refund 800"]}, thread("bob"))
    app.saver.delete_thread("eve")
    graph.invoke({"messages": ["refund 1"]}, thread("eve"))
    assert conversations.written_by(app.client, "store/policy", ":limit").steps[0].tools == (
        "set_limit",
    )
    with StatehouseSaver(app.client, erase_on_delete=True) as saver:
        saver.delete_thread("bob")
    impact = conversations.impact(app.client, "store/policy", ":limit")
    assert [reader.agent_id for reader in impact.readers] == ["bob", "eve"]
    assert "800" not in repr([step.messages for step in impact.readers[0].steps])


def test_a_store_in_another_namespace(app, url):
    namespace = f"test-{uuid4()}"
    with StatehouseStore(url, namespace=namespace) as store:
        graph = refund_agent().compile(checkpointer=app.saver, store=store)
        graph.invoke({"messages": ["set_limit 1000"]}, thread("eve"))
        graph.invoke({"messages": ["refund 800"]}, thread("bob"))
    (reader,) = conversations.impact(
        app.client.with_options(namespace=namespace), "store/policy", ":limit"
    ).readers
    writer = conversations.written_by(
        app.client.with_options(namespace=namespace), "store/policy", ":limit"
    )
    assert (reader.namespace, reader.agent_id) == (app.client.namespace, "bob")
    assert (writer.namespace, writer.agent_id) == (app.client.namespace, "eve")


async def test_an_embedded_directory(tmp_path):
    directory = tmp_path / "data"
    async with StatehouseSaver(directory) as saver, StatehouseStore(directory) as store:
        graph = refund_agent().compile(checkpointer=saver, store=store)
        await graph.ainvoke({"messages": ["set_limit 1000"]}, thread("eve"))
        await graph.ainvoke({"messages": ["refund 800"]}, thread("bob"))
        with Statehouse(directory) as client:
            (reader,) = conversations.impact(client, "store/policy", ":limit").readers
            writer = conversations.written_by(client, "store/policy", ":limit")
    assert (writer.agent_id, reader.agent_id) == ("eve", "bob")


def test_large_items_and_renewed_ttls(app):
    app.store.put(POLICY_NAMESPACE, "a", {"text": "x" * 2_000_000}, ttl=60)
    graph = app.compile(chain(node=node_that_reads("a")))
    for name in "tu":
        graph.invoke({"log": []}, thread(name))
    impact = conversations.impact(app.client, "store/policy", ":a", 2)
    assert [(reader.agent_id, reader.read.version) for reader in impact.readers] == [
        ("t", 2),
        ("u", 2),
    ]
    assert conversations.written_by(app.client, "store/policy", ":a").commit_ts == impact.commit_ts


def test_a_store_in_another_cluster_or_another_saver_only_names_the_step(app):
    with Server() as server, server.client() as other, StatehouseStore(other) as store:
        for saver in (app.saver, InMemorySaver()):
            graph = refund_agent().compile(checkpointer=saver, store=store)
            graph.invoke({"messages": ["set_limit 1000"]}, thread())
            graph.invoke({"messages": ["refund 800"]}, thread())
            assert (
                conversations.written_by(other, "store/policy", ":limit").metadata.extra[
                    "thread_id"
                ]
                == "t"
            )
    assert app.reads() == []


def test_a_step_with_too_many_reads_is_marked(app):
    def greedy(_):
        get_store().search(POLICY_NAMESPACE, limit=1100)

    app.store.batch([PutOp(POLICY_NAMESPACE, str(number), {}) for number in range(1100)])
    app.compile(chain(greedy=greedy)).invoke({"log": []}, thread())
    (event,) = [event for event in app.client.replay("t", with_reads=True) if len(event.reads) > 9]
    extra = event.metadata.extra
    assert (len(event.reads), markers.without(extra)) == (1023, {"provenance.truncated": "true"})
    assert set(markers.kept_names(extra)) == {"provenance.truncated", "actor", "reason"}


def test_the_reads_of_abandoned_runs_are_bounded(app, monkeypatch, caplog):
    monkeypatch.setattr(step_inputs, "SIZE_MAX", 6)
    with StatehouseSaver(app.client) as saver:
        saver.put_writes = lambda *_, **__: None
        graph = chain(node=node_that_reads("a")).compile(checkpointer=saver, store=app.store)
        for number in range(5):
            graph.invoke({"log": []}, thread(f"t{number}"))
        assert list(saver._step_inputs._threads) == ["t2", "t3", "t4"]
    assert "thread 't0'" in caplog.text


def test_a_ranked_search_records_the_items_that_it_returns(app):
    def search(_):
        get_store().search(POLICY_NAMESPACE, query="b", limit=1)

    for name in "tu":  # The second search uses the cached index.
        app.compile(chain(search=search)).invoke({"log": []}, thread(name))
    readers = conversations.impact(app.client, "store/policy", ":b").readers
    assert ([reader.agent_id for reader in readers], app.explained_items("u")) == (["t", "u"], "b")


def test_a_limited_user_sees_only_the_names_of_the_step_that_wrote_an_item(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        cluster.create_user(
            "bob", Grant.on("default/bob", "read"), Grant.on("default/store/policy", "read")
        )
        cluster.create_user("support", Grant.on("default/bob", "read"))
        with (
            cluster.client() as admin,
            StatehouseSaver(admin) as saver,
            StatehouseStore(admin) as store,
        ):
            graph = refund_agent().compile(checkpointer=saver, store=store)
            for name, text in {
                "eve": "set_limit 1000",
                "bob": "refund 8",
                "cy": "refund 9",
            }.items():
                graph.invoke({"messages": [text]}, thread(name))
        with cluster.client("bob") as bob:
            impact = conversations.impact(bob, "store/policy", ":limit")
            writer = conversations.written_by(bob, "store/policy", ":limit")
            assert [reader.agent_id for reader in impact.readers] == ["bob"]
            assert (writer.agent_id, writer.metadata.extra["thread_id"]) == ("store/policy", "eve")
            assert "set_limit" not in repr((impact, writer, bob.explain("bob", NEWEST_KEY)))
        with cluster.client("support") as support:
            output = repr(
                (support.explain("bob", NEWEST_KEY), [*support.replay("bob", with_reads=True)])
            )
            assert not any(name in output for name in ("store/policy", ":limit", "'eve'"))


@pytest.mark.slow
def test_a_restored_backup_keeps_the_provenance(tmp_path):
    directory, backup = tmp_path / "data", str(tmp_path / "backup")
    with (
        Statehouse(directory) as client,
        StatehouseSaver(client) as saver,
        StatehouseStore(client) as store,
    ):
        graph = refund_agent().compile(checkpointer=saver, store=store)
        graph.invoke({"messages": ["set_limit 1000"]}, thread("eve"))
        graph.invoke({"messages": ["refund 800"]}, thread("bob"))
        at = client.head().commit_ts
        graph.invoke({"messages": ["refund 900"]}, thread("cy"))
        Shell(SharedDirectory(directory)).output("backup", backup)
    for options, names in (([], ["bob", "cy"]), (["--at", str(at)], ["bob"])):
        restored = tmp_path / names[-1]
        restore = [*DAEMON, "restore", backup, "--no-erasures", "--data", restored, *options]
        forking.run(restore, check=True, capture_output=True)
        with Statehouse(restored) as client:
            readers = conversations.impact(client, "store/policy", ":limit").readers
            assert [reader.agent_id for reader in readers] == names
            assert conversations.written_by(client, "store/policy", ":limit").agent_id == "eve"
            assert list(client.integrity.verify())[-1].ok
            assert check_events(client.replay(everything=True, with_proof=True), complete=True).ok


@pytest.mark.parametrize("field", ["messages", "query"])
def test_a_trace_does_not_take_an_option_of_the_input_for_the_question(statehouse, field):
    class State(MessagesState):
        query: str
        language: str
        draft: str | None
        is_blocked: bool

    def answer(state):
        return {"messages": [("ai", next(answers))]}

    questions = ["Can the jug be frozen?", "Can the basket be washed?"]
    answers = iter(["The jug is frostproof.", "Yes, it can.", "Yes, it can."])
    with StatehouseSaver(statehouse) as saver:
        builder = StateGraph(State).add_node(answer).add_edge(START, "answer")
        graph = builder.compile(checkpointer=saver)
        for question in ["What is the jug like?", *questions]:
            options = {"language": "en", "draft": None, "is_blocked": False}
            graph.invoke({field: question, **options}, thread("ada"))

    trace = provenance.trace(statehouse, "frostproof", thread="ada")
    # With the same context, one verdict would decide both answers.
    assert {row.replies_to for row in trace.questions if row.text == "Yes, it can."} == {*questions}
    assert [origin.question for origin in trace.origins] == ["What is the jug like?"]
