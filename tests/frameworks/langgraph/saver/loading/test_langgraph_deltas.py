"""What a load of a `DeltaChannel` returns and costs, if a channel is rarely written.

test_langgraph_equality.py compares such loads with PostgreSQL's in random histories.
"""

import itertools
import os
from contextlib import suppress
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.ephemeral_value import EphemeralValue
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from statehouse._client.session.session import Session
from statehouse._toolkit.view_sessions import InlineSession
from statehouse._values import codec
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.loading import deltas

from tests.fixtures import clients
from tests.frameworks.support.langgraph_support import THREAD
from tests.frameworks.support.listing_support import count_reads, record_reads

CHANNELS = ["log", "files", "notes"]


client = clients.in_new_namespace


class MirroredSaver(StatehouseSaver):
    def __init__(self, client, mirror):
        super().__init__(client)
        self.mirror = mirror

    def put(self, *arguments):
        self.mirror.put(*arguments)
        return super().put(*arguments)

    def put_writes(self, config, writes, task_id, task_path=""):
        self.mirror.put_writes(config, writes, task_id, task_path)
        super().put_writes(config, writes, task_id, task_path)


class NodeError(Exception):
    pass


def extend(items, writes):
    return [*items, *itertools.chain.from_iterable(writes)]


def agent(saver, files_frequency=50):
    """Each turn writes the log. Its `plan` says what else two parallel nodes write or do."""

    class State(TypedDict):
        log: Annotated[list, DeltaChannel(extend, snapshot_frequency=6)]
        files: Annotated[list, DeltaChannel(extend, snapshot_frequency=files_frequency)]
        notes: Annotated[list, DeltaChannel(extend, snapshot_frequency=50)]
        plan: list

    def work(state):
        return {name: [uuid4().hex] for name in ("files", "notes") if name in state["plan"]}

    def answer(state):
        if "fail" in state["plan"]:
            raise NodeError
        if "ask" in state["plan"] and interrupt("ok?") == "write":
            return {"files": [uuid4().hex]}
        return {"log": [uuid4().hex], "plan": []}

    builder = StateGraph(State).add_node(work).add_node(answer)
    return builder.add_edge(START, "work").add_edge(START, "answer").compile(saver)


def turn(graph, *plan, config=THREAD, **options):
    with suppress(NodeError):
        graph.invoke({"log": ["question"], "plan": list(plan)}, config, **options)


def turns(graph, count, **options):
    for _ in range(count):
        turn(graph, **options)


def configs_of(saver):
    return [saved.config for saved in saver.list(THREAD)]


def record_calls(monkeypatch):
    """Return a list that gets each call of the client, whether it reads or commits."""
    calls, run = [], InlineSession.run

    def recording(self, call, *arguments):
        calls.append(call)
        return run(self, call, *arguments)

    monkeypatch.setattr(InlineSession, "run", recording)
    return calls


def assert_same_history(saver, mirror, config):
    query = {"config": config, "channels": CHANNELS}
    assert saver.get_delta_channel_history(**query) == mirror.get_delta_channel_history(**query)


@pytest.mark.parametrize("step", ["stopped", "finished long ago"])
def test_a_write_that_no_step_applied_is_replayed_too(client, step):
    """LangGraph 1.2 leaves one if new input follows an interrupt, and a late task always does."""
    mirror = InMemorySaver()
    saver = MirroredSaver(client, mirror)
    graph = agent(saver)
    turn(graph, "files", "notes")
    turns(graph, 2)
    config = configs_of(mirror)[0]
    if step == "stopped":
        loaded = saver.get_tuple(config)
        saver.put_writes(config, [("files", ["unapplied"])], "one task")
        saver.put_writes(config, [("__error__", "failed")], "another")
        graph.checkpointer.get_tuple = lambda _: loaded  # So that it takes no snapshot.
        turn(graph)
        del graph.checkpointer.get_tuple
    turns(graph, 6)
    if step != "stopped":
        saver.put_writes(config, [("files", ["unapplied"])], "one task")
    assert "unapplied" in agent(mirror).get_state(THREAD).values["files"]
    for reader in (saver, StatehouseSaver(client)):
        assert_same_history(reader, mirror, configs_of(mirror)[0])


def test_a_write_of_an_abandoned_branch_is_replayed_too(client, monkeypatch):
    """Early releases of LangGraph 1.2 take no snapshot where a branch begins."""
    monkeypatch.setattr(
        "langgraph.pregel._loop.delta_channels_with_pending_writes", lambda *_: set()
    )
    mirror = InMemorySaver()
    graph = agent(MirroredSaver(client, mirror))
    turn(graph, "files", "notes", durability="sync")
    turns(graph, 2, durability="sync")
    before = configs_of(mirror)[0]
    graph.invoke({"files": ["abandoned"], "plan": []}, THREAD, durability="sync")
    graph.invoke({"plan": []}, configs_of(mirror)[2], durability="sync")
    turns(graph, 6, durability="sync")
    assert "abandoned" in agent(mirror).get_state(THREAD).values["files"]
    # This branch has the same version without that write, and a page of history reads it first.
    turn(graph, config=before, durability="sync")
    turns(graph, 6, durability="sync")
    reader = StatehouseSaver(client)
    for config in configs_of(mirror):
        assert_same_history(reader, mirror, config)


def test_a_write_of_another_branch_is_not_added_to_a_snapshot(client, postgres_database):
    def files_of_each_state(saver):
        graph = agent(saver, files_frequency=1)
        turn(graph, durability="sync")
        graph.invoke({"files": ["first"], "plan": []}, THREAD, durability="sync")
        turns(graph, 4, durability="sync")
        turn(graph, "ask", durability="sync")
        asked = graph.get_state(THREAD).config
        graph.invoke(Command(resume="yes"), THREAD, durability="sync")
        turns(graph, 4, durability="sync")
        graph.invoke(Command(resume="yes", update={"files": ["other"]}), asked, durability="sync")
        return [state.values["files"] for state in graph.get_state_history(THREAD)]

    with PostgresSaver.from_conn_string(postgres_database) as official:
        official.setup()
        expected = files_of_each_state(official)
    assert expected[0] == ["first", "other"]
    assert files_of_each_state(StatehouseSaver(client)) == expected


@pytest.mark.parametrize("change", ["late write", "erasure"])
def test_an_older_state_notices_a_change_among_its_cached_ancestors(client, change):
    mirror = InMemorySaver()
    graph = agent(MirroredSaver(client, mirror))
    turn(graph, "files", "notes")
    turns(graph, 8)
    configs, reader = configs_of(mirror), StatehouseSaver(client)
    for config in configs[:2]:
        assert_same_history(reader, mirror, config)
    if change == "late write":
        graph.checkpointer.put_writes(configs[-6], [("files", ["late"])], "task")
        assert_same_history(reader, mirror, configs[2])
    else:
        client.erase("t", key=client.list_keys("t", prefix="langgraph/checkpoint/")[1], timeout=0)
        with pytest.raises(LostValueError):
            agent(reader).get_state(configs[2])


def test_forked_workers_generate_different_versions(client):
    saver, (source, sink) = StatehouseSaver(client), os.pipe()
    if (child := os.fork()) == 0:
        os.write(sink, saver.get_next_version(None, None).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert os.read(source, 100).decode() != saver.get_next_version(None, None)
    os.close(source)
    os.close(sink)


def test_a_lost_update_raises(client):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files")
    turns(graph, 6)
    client.erase("t", key=client.list_keys("t", prefix="langgraph/checkpoint/")[1], timeout=0)
    for saver in (graph.checkpointer, StatehouseSaver(client)):
        with pytest.raises(LostValueError, match="history of channel files"):
            agent(saver).get_state(THREAD)


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_page_of_history_and_a_turn_reuse_what_a_load_has_read(client, monkeypatch, durability):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files", durability=durability)
    turns(graph, 30, durability=durability)
    values_read, reads = count_reads(monkeypatch), record_reads(monkeypatch)

    def cost_of(work):
        values_read()
        reads.clear()
        work()
        return len(reads), values_read()

    cold = agent(StatehouseSaver(client))
    _, values_of_one_state = cost_of(lambda: cold.get_state(THREAD))
    other = agent(StatehouseSaver(client))
    calls, values = cost_of(lambda: list(other.get_state_history(THREAD, limit=10)))
    assert calls <= 45
    assert values < values_of_one_state + 100

    for _ in range(4):  # The log has a snapshot meanwhile.
        calls, values = cost_of(lambda: turn(cold, durability=durability))
        assert calls <= 3
        assert values < 15


def test_a_cold_load_of_a_long_thread_takes_few_calls_and_decodes_few_records(client, monkeypatch):
    mirror = InMemorySaver()
    graph = agent(MirroredSaver(client, mirror))
    turn(graph, "files", durability="sync")
    turns(graph, 70, durability="sync")
    configs = configs_of(mirror)
    assert len(configs) > 200
    graph.checkpointer.put_writes(configs[100], [("files", ["unapplied"])], "killed task")
    decoded, decode = [], codec.decode

    def recording(data, is_json):
        decoded.append(is_json)
        return decode(data, is_json)

    monkeypatch.setattr(codec, "decode", recording)
    reads = record_reads(monkeypatch)
    assert_same_history(StatehouseSaver(client), mirror, configs[0])
    assert len(reads) <= 4
    assert 0 < sum(decoded) < 20


def test_a_new_worker_downloads_only_what_a_load_or_a_filter_needs(client, monkeypatch):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files")
    for _ in range(30):
        turn(graph, os.urandom(3000).hex())
    configs, reads = configs_of(graph.checkpointer), record_reads(monkeypatch)
    query = {"config": configs[0], "channels": ["files"]}
    assert len(StatehouseSaver(client).get_delta_channel_history(**query)["files"]["writes"]) == 1
    assert sum(reads) < 400 * len(configs)
    reads.clear()
    (first,) = StatehouseSaver(client).list(THREAD, filter={"step": 0}, limit=1)
    assert first.config == configs[-2]
    assert sum(reads) < 500 * len(configs)
    assert len(reads) <= 5


def test_a_write_is_hidden_by_an_earlier_one_with_its_index_to_another_channel(client):
    mirror = InMemorySaver()
    saver = MirroredSaver(client, mirror)
    turns(agent(saver), 2, durability="sync")
    latest, *older = configs_of(mirror)
    query = {"config": latest, "channels": ["files"]}
    saver.get_delta_channel_history(**query)
    saver.put_writes(older[1], [("plan", ["first"]), ("plan", ["attempt"])], "task")
    saver.put_writes(older[1], [("files", ["hidden"]), ("plan", []), ("files", ["new"])], "task")
    saver.put_writes(older[2], [("files", ["x" * 1_500_000])], "large")
    expected = mirror.get_delta_channel_history(**query)
    assert [value[0][:3] for *_, value in expected["files"]["writes"]] == ["xxx", "new"]
    for reader in (saver, saver, StatehouseSaver(client)):
        assert reader.get_delta_channel_history(**query) == expected


def test_a_load_asks_for_a_bounded_page_however_many_steps_it_expects(client, monkeypatch):
    """Most of them may be of other branches, and it holds them all in memory."""
    graph = agent(StatehouseSaver(client))
    turn(graph, "files")
    monkeypatch.setattr(deltas, "steps_since_snapshot", lambda *_: 10**12)
    limits, collect = [], Session.collect

    def recording(self, request):
        limits.extend(query.page.limit for query in getattr(request, "queries", ()))
        return collect(self, request)

    monkeypatch.setattr(Session, "collect", recording)
    graph.checkpointer.get_delta_channel_history(config=THREAD, channels=CHANNELS)
    assert max(limits) == 10_000


@pytest.mark.parametrize("name", ["files", "fichiers/été", 'a "b"\n\\c'])
def test_a_load_finds_a_write_in_each_kind_of_record(client, name):
    """A task's only write, its several writes and its error are stored differently."""
    mirror = InMemorySaver()
    saver = MirroredSaver(client, mirror)
    turns(agent(saver), 2, durability="sync")
    latest, *older = configs_of(mirror)
    saver.put_writes(older[0], [(name, ["alone"])], "task")
    saver.put_writes(older[1], [("other", "\n"), (name, ["second"])], "task")
    saver.put_writes(older[2], [("__error__", "failed"), (name, ["beside an error"])], "task")
    saver.put_writes(older[3], [("other", name)], "task")
    query = {"config": latest, "channels": [name]}
    expected = mirror.get_delta_channel_history(**query)
    assert len(expected[name]["writes"]) == 3
    assert StatehouseSaver(client).get_delta_channel_history(**query) == expected


def test_update_state_reads_its_ancestors_in_batches(client, monkeypatch):
    class State(TypedDict):
        hint: Annotated[str, EphemeralValue]  # It keeps a version, as a delta channel does.
        count: int

    builder = StateGraph(State).add_sequence([("a", lambda _: {"hint": "x"}), ("b", lambda _: {})])
    graph = builder.add_edge(START, "a").compile(StatehouseSaver(client))
    graph.invoke({"count": 0}, THREAD)
    for count in range(60):
        graph.update_state(THREAD, {"count": count}, as_node="b")
    older = graph.get_state(THREAD).parent_config
    calls = record_calls(monkeypatch)
    graph.update_state(older, {"count": -1}, as_node="b")
    assert 0 < len(calls) <= 15
    assert graph.get_state(THREAD).values == {"count": -1}
