"""A load skips the ancestors that did not write a rare `DeltaChannel`, and returns the same.

The truth is LangGraph's `InMemorySaver`, which gets every checkpoint and write too.
"""

import itertools
import os
import random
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
from statehouse._session.drivers import InlineSession
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver import skipping

from statehouse import Statehouse
from tests.frameworks.langgraph_support import THREAD
from tests.frameworks.listing_support import count_reads, record_reads
from tests.helpers.seeds import seeds_of

CHANNELS = ["log", "files", "notes"]


@pytest.fixture
def client(url):
    with Statehouse(url, f"test-{uuid4()}") as client:
        yield client


@pytest.fixture
def skips(monkeypatch):
    """Skip even a few steps, and list small pages. Return the channels of each skipping load."""
    monkeypatch.setattr(skipping, "_SKIPPED_STEPS_MIN", 1)
    monkeypatch.setattr(skipping, "_STEPS_PER_UPDATE_MIN", 2)
    monkeypatch.setattr(skipping, "_SPARE_KEYS", 1)
    monkeypatch.setattr(skipping, "_PROBES", 2)
    monkeypatch.setattr(skipping, "_KEYS_PER_PAGE", 20)
    skipped, histories = [], skipping.Skipper.histories

    async def recording(self, start, channels):
        result = await histories(self, start, channels)
        skipped.append(channels)
        return result

    monkeypatch.setattr(skipping.Skipper, "histories", recording)
    return skipped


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


@pytest.mark.parametrize("seed", seeds_of("test_skipping_changes_no_history", fresh=20))
def test_skipping_changes_no_history(client, skips, seed):
    rng, mirror = random.Random(seed), InMemorySaver()
    savers, frequency = [MirroredSaver(client, mirror) for _ in range(2)], rng.choice([2, 3, 50])
    durabilities = rng.choice([["sync"], ["async"], ["exit"], ["sync", "async", "exit"]])
    turn(agent(savers[0], frequency), "files", "notes")
    for _ in range(30):
        graph, config = agent(rng.choice(savers), frequency), THREAD
        if rng.random() < 0.2:
            config = rng.choice(configs_of(mirror)[:8])
        state, durability = graph.get_state(config), rng.choice(durabilities)
        if state.interrupts and rng.random() < 0.6:
            with suppress(NodeError):
                answer = Command(resume=rng.choice(["yes", "write"]))
                graph.invoke(answer, config, durability=durability)
        elif rng.random() < 0.1:
            graph.update_state(config, {rng.choice(CHANNELS): ["edit"]}, as_node="work")
        elif rng.random() < 0.05 and state.parent_config:
            graph.update_state(config, None, as_node="__copy__")
        else:
            chances = {"files": 0.12, "notes": 0.08, "ask": 0.15, "fail": 0.05}
            plan = [name for name, chance in chances.items() if rng.random() < chance]
            turn(graph, *plan, config=config, durability=durability)
        assert_same_history(rng.choice(savers), mirror, configs_of(mirror)[0])
    for config in configs_of(mirror):
        assert_same_history(savers[0], mirror, config)
        if rng.random() < 0.25:
            assert_same_history(StatehouseSaver(client), mirror, config)
    assert skips

    # A prune keeps no history of a channel that has a snapshot in the latest checkpoint.
    savers[1].prune(["t"])
    savers[1].copy_thread("t", "copy")
    expected = agent(mirror).get_state(THREAD).values
    for saver, thread in ((savers[0], "t"), (StatehouseSaver(client), "copy")):
        assert agent(saver).get_state({"configurable": {"thread_id": thread}}).values == expected


@pytest.mark.parametrize("step", ["stopped", "finished long ago"])
def test_a_write_that_no_step_applied_is_replayed_too(client, skips, step):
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


def test_a_write_of_an_abandoned_branch_is_replayed_too(client, skips, monkeypatch):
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
    skips.clear()
    reader = StatehouseSaver(client)
    for config in configs_of(mirror):
        assert_same_history(reader, mirror, config)
    assert skips


def test_a_write_of_another_branch_is_not_added_to_a_snapshot(client, skips, postgres_database):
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
    assert any("files" in channels for channels in skips)


@pytest.mark.parametrize("change", ["late write", "erasure"])
def test_an_older_state_notices_a_change_among_the_skipped(client, skips, change):
    mirror = InMemorySaver()
    graph = agent(MirroredSaver(client, mirror))
    turn(graph, "files", "notes")
    turns(graph, 8)
    configs, reader = configs_of(mirror), StatehouseSaver(client)
    skips.clear()
    for config in configs[:2]:
        assert_same_history(reader, mirror, config)
    assert len(skips) == 2
    if change == "late write":
        graph.checkpointer.put_writes(configs[-6], [("files", ["late"])], "task")
        assert_same_history(reader, mirror, configs[2])
    else:
        client.erase("t", key=client.list_keys("t", prefix="langgraph/checkpoint/")[1], timeout=0)
        with pytest.raises(LostValueError):
            agent(reader).get_state(configs[2])


def test_versions_that_recur_on_branches_are_not_trusted(client, skips):
    class Numbered(MirroredSaver):
        def get_next_version(self, current, _channel):
            return (current or 0) + 1

    graph = agent(Numbered(client, InMemorySaver()))
    turn(graph)
    start = graph.get_state(THREAD).config
    for branch in ("first", "second"):
        graph.invoke({"files": [branch], "plan": []}, start)
        turns(graph, 5)
    assert agent(StatehouseSaver(client)).get_state(THREAD).values["files"] == ["second"]


def test_forked_workers_generate_different_versions(client):
    saver, (source, sink) = StatehouseSaver(client), os.pipe()
    if (child := os.fork()) == 0:
        os.write(sink, saver.get_next_version(None, None).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert os.read(source, 100).decode() != saver.get_next_version(None, None)
    os.close(source)
    os.close(sink)


def test_a_lost_update_raises(client, skips):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files")
    turns(graph, 6)
    client.erase("t", key=client.list_keys("t", prefix="langgraph/checkpoint/")[1], timeout=0)
    for saver in (graph.checkpointer, StatehouseSaver(client)):
        with pytest.raises(LostValueError, match="history of channel files"):
            agent(saver).get_state(THREAD)


@pytest.mark.parametrize("method", ["_list_writes", "_read_writes"])
def test_a_deletion_during_a_load_raises(client, skips, monkeypatch, method):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files")
    turns(graph, 6)
    original = getattr(skipping.Skipper, method)

    def delete_first(*arguments):
        graph.checkpointer.delete_thread("t")
        return original(*arguments)

    monkeypatch.setattr(skipping.Skipper, method, delete_first)
    with pytest.raises(LostValueError):
        agent(StatehouseSaver(client)).get_state(THREAD)


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_one_old_write_costs_only_a_list_of_keys(client, monkeypatch, durability):
    graph = agent(StatehouseSaver(client))
    turn(graph, "files", durability=durability)
    for _ in range(60):
        # The plan is in every turn's writes, but not in its last state.
        turn(graph, "x" * 5000, durability=durability)
    rows = client.scan_prefix("t", "langgraph/checkpoint/") + client.scan_prefix(
        "t", "langgraph/write/"
    )
    values_read = count_reads(monkeypatch)
    sizes = record_reads(monkeypatch)

    def cost_of(work):
        values_read()
        sizes.clear()
        work()
        return len(sizes), values_read(), sum(sizes)

    cold = agent(StatehouseSaver(client))
    calls, values, size_bytes = cost_of(lambda: cold.get_state(THREAD))
    assert len(cold.get_state(THREAD).values["files"]) == 1
    # The search's first guess is right only if each step has a checkpoint.
    assert calls <= (8 if durability == "sync" else 12)
    assert values < 50
    assert size_bytes < 200 * len(rows) + 120_000

    calls, values, size_bytes = cost_of(lambda: list(cold.get_state_history(THREAD, limit=10)))
    assert calls <= 45
    assert values < 130
    assert size_bytes < 200 * len(rows) + 300_000

    for _ in range(4):  # The log has a snapshot meanwhile.
        calls, values, _ = cost_of(lambda: turn(cold, durability=durability))
        assert calls <= 3
        assert values < 15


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
