"""A thread that keeps growing stores only what is new, with a plain list and a `DeltaChannel`."""

import operator
import random
from base64 import b64encode
from contextlib import contextmanager
from typing import Annotated, TypedDict
from unittest.mock import patch

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Overwrite, Send
from statehouse._client.wire import decode
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format import chunks
from statehouse.integrations.langgraph._format.layout import CHANNELS
from statehouse.integrations.langgraph._saver.writing import branching

from statehouse import TooLargeError
from tests.fixtures import savers
from tests.frameworks.support.expiry_support import config_of, retention_runner
from tests.frameworks.support.langgraph_support import THREAD
from tests.frameworks.support.official_databases import Target

MIB = 1 << 20
PAGE_BYTES = 40_000


def extend(log, writes):
    return sum(writes, log)


def merge(files, writes):
    return files | {name: text for write in writes for name, text in write.items()}


class Plain(TypedDict):
    log: Annotated[list, operator.add]


class Deltas(TypedDict):
    log: Annotated[list, DeltaChannel(extend, snapshot_frequency=2)]


class Files(TypedDict):
    log: Annotated[dict, DeltaChannel(merge, snapshot_frequency=2)]


both_kinds = pytest.mark.parametrize("kind", [Plain, Deltas])


saver = savers.of_statehouse


def graph_of(kind, saver):
    builder = StateGraph(kind).add_node("look", lambda _: None)
    return builder.add_edge(START, "look").compile(checkpointer=saver)


def pages(numbers, size_bytes=PAGE_BYTES):
    """Return a screenshot in base64 for each number."""
    return [b64encode(random.Random(number).randbytes(size_bytes * 3 // 4)) for number in numbers]


def add(graph, items, config=THREAD):
    """Run one turn for each item."""
    for item in items:
        graph.invoke({"log": [item]}, config)


def stored_log(kind, config=THREAD):
    with StatehouseSaver() as saver:
        return graph_of(kind, saver).get_state(config).values["log"]


def pages_written(client, thread="t"):
    """The size of all versions of the log's chunks, with those that a fork inherits."""
    events = client.replay(thread, prefix=f"{CHANNELS}/log/")
    sizes = [len(operation.value or b"") for event in events for operation in event.operations]
    return round(sum(sizes) / PAGE_BYTES)


@pytest.mark.parametrize("cache_bytes", [0, 10 * MIB])
@pytest.mark.parametrize("kind", [Deltas, Files])
def test_snapshots_store_each_item_once_across_restarts(statehouse, kind, cache_bytes):
    # On the way, the lengths of both the extension and the list get a longer encoding.
    for first in range(0, 18, 3):
        with StatehouseSaver(cache_bytes=cache_bytes) as saver:
            for number, page in enumerate(pages(range(first, first + 3)), first):
                update = [page] if kind is Deltas else {f"/{number}": page}
                graph_of(kind, saver).invoke({"log": update}, THREAD)
    log = stored_log(kind)
    assert (log if kind is Deltas else list(log.values())) == pages(range(18))
    assert pages_written(statehouse) == 18


def test_a_fork_reuses_the_snapshot_that_it_inherits(statehouse, saver):
    graph, copy = graph_of(Deltas, saver), {"configurable": {"thread_id": "copy"}}
    add(graph, pages(range(4)))
    saver.copy_thread("t", "copy")
    inherited = pages_written(statehouse, "copy")
    add(graph, pages([10, 11]))
    add(graph, pages([4, 5]), copy)
    assert stored_log(Deltas, copy) == pages(range(6))
    assert pages_written(statehouse, "copy") == inherited + 2


@both_kinds
def test_a_branch_reuses_what_it_shares_with_the_latest(statehouse, saver, kind):
    graph = graph_of(kind, saver)
    add(graph, pages(range(6)))
    earlier = graph.get_state(THREAD).config
    add(graph, pages([6, 7]))
    abandoned = graph.get_state(THREAD).config
    add(graph, pages([16]), earlier)
    add(graph, pages([17]))
    assert stored_log(kind) == pages([*range(6), 16, 17])
    assert pages_written(statehouse) == 10
    add(graph, pages([8]), abandoned)
    add(graph, pages([9]))
    assert stored_log(kind) == pages(range(10))
    assert pages_written(statehouse) == 14


async def test_a_branch_does_not_reuse_chunks_that_change_before_its_commit(
    statehouse, monkeypatch
):
    read_reusable = branching.read_reusable

    async def overwritten_meanwhile(*arguments):
        monkeypatch.setattr(branching, "read_reusable", read_reusable)
        found = await read_reusable(*arguments)
        await graph_of(Plain, other).ainvoke({"log": Overwrite(pages([7, 8]))}, THREAD)
        return found

    async with StatehouseSaver() as saver, StatehouseSaver() as other:
        graph = graph_of(Plain, saver)
        await graph.ainvoke({"log": pages([0, 1])}, THREAD)
        earlier = (await graph.aget_state(THREAD)).config
        await graph.ainvoke({"log": pages([2])}, THREAD)
        monkeypatch.setattr(branching, "read_reusable", overwritten_meanwhile)
        branch = await graph.aupdate_state(earlier, {"log": pages([3])})
        assert branching.read_reusable is read_reusable
        assert (await graph.aget_state(branch)).values["log"] == pages([0, 1, 3])


@both_kinds
@pytest.mark.slow
def test_random_branches_have_the_history_of_the_official_saver(saver, kind):
    def history_after_turns(saver):
        graph, rng, ends = graph_of(kind, saver), random.Random(1), [THREAD]
        for number in range(16):
            new = pages([number], rng.choice([10, 3000, 70_000, 70_000]))
            update = Overwrite(new) if number == 9 else new
            graph.invoke({"log": update}, rng.choice([THREAD, rng.choice(ends)]))
            ends.append(graph.get_state(THREAD).config)
        return [state.values for state in graph.get_state_history(THREAD)]

    assert history_after_turns(saver) == history_after_turns(InMemorySaver())


def test_a_repeated_import_stores_each_item_once(statehouse, tmp_path):
    source = Target(tmp_path / "source.db", is_sqlite=True)
    for numbers in (range(5), range(5, 8)):
        with source.saver() as official:
            add(graph_of(Deltas, official), pages(numbers))
        assert source.import_()[0] == 0
    assert stored_log(Deltas) == pages(range(8))
    assert pages_written(statehouse) == 8


@contextmanager
def downloaded_chunks():
    """Collect the size of each chunk of the log that a client receives."""
    sizes, result_of, encoded_result_of = [], decode.result_of, decode.encoded_result_of

    def recording(*arguments):
        result = result_of(*arguments)
        if result.key.startswith(f"{CHANNELS}/log/"):
            sizes.append(len(result.value or b""))
        return result

    def recording_encoded(make_result, record, served_at):
        data = record.value.raw or record.value.json  # Without any, it calls `result_of`.
        if data and record.key.startswith(f"{CHANNELS}/log/"):
            sizes.append(len(data))
        return encoded_result_of(make_result, record, served_at)

    with patch.multiple(decode, result_of=recording, encoded_result_of=recording_encoded):
        yield sizes


def test_checkpoints_are_read_without_the_snapshot_of_an_ancestor(
    statehouse, saver, tmp_path, monkeypatch
):
    graph, target = graph_of(Deltas, saver), Target(tmp_path / "copy.db", is_sqlite=True)
    add(graph, pages([0, 1]))
    for _ in range(3):
        graph.invoke({}, THREAD)
    with downloaded_chunks() as listing:
        assert len(list(saver.list(THREAD))) == 15
    with downloaded_chunks() as export:
        assert target.export()[0] == 0
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", f"{statehouse.namespace}-copy")
    with downloaded_chunks() as import_:
        assert target.import_()[0] == 0
    # The export also checks once that the later checkpoints can be rebuilt.
    assert [len(listing), len(export), len(import_)] == [1, 2, 1]


@both_kinds
def test_retention_keeps_the_chunks_that_are_reused(tmp_path, monkeypatch, kind):
    async def scenario(client, trim):
        saver = StatehouseSaver(client)
        graph = graph_of(kind, saver)

        async def turns(numbers, config):
            for page in pages(numbers):
                await graph.ainvoke({"log": [page]}, config)

        async def log_of(thread):
            uncached = graph_of(kind, StatehouseSaver(client))
            return (await uncached.aget_state(config_of(thread))).values["log"]

        for config in map(config_of, ["branch", "rollback", "original"]):
            await turns(range(4), config)
            earlier = (await graph.aget_state(config)).config
            # The abandoned branch keeps the beginning of the value, and replaces its end.
            await graph.ainvoke({"log": Overwrite(pages([0, 1, 12, 13]))}, config)
            await turns([14], config)
            await turns([4], earlier)
        await turns([15, 16], config_of("rollback", run_id="unwanted"))
        await saver.adelete_for_runs(["unwanted"])
        for copy in ("fork", "pruned fork"):
            await saver.acopy_thread("original", copy)
        await graph.ainvoke({"log": Overwrite(pages([20]))}, config_of("original"))
        await saver.aprune(["pruned fork"])
        await StatehouseSaver(client, erase_on_delete=True).acopy_thread("branch", "copy")

        await trim()
        assert await log_of("original") == pages([20])
        for thread in ("branch", "rollback", "fork", "pruned fork", "copy"):
            await turns([5, 6], config_of(thread))
            assert await log_of(thread) == pages(range(7)), thread

    retention_runner(tmp_path, monkeypatch)(scenario)


def test_erasure_removes_the_snapshots_of_all_branches(statehouse):
    def is_stored(page):
        values = [item.value for event in statehouse.replay() for item in event.operations]
        return any(isinstance(value, bytes) and page[:32] in value for value in values)

    with StatehouseSaver(erase_on_delete=True) as saver:
        graph = graph_of(Deltas, saver)
        add(graph, pages(range(4)))
        earlier = graph.get_state(THREAD).config
        add(graph, pages([14, 15]))
        add(graph, pages([4]), earlier)
        assert all(map(is_stored, pages([14, 15])))
        saver.prune(["t"])
        saver.copy_thread("t", "copy")
        saver.delete_thread("t")
        assert stored_log(Deltas, config_of("copy")) == pages(range(5))
        saver.delete_thread("copy")
        assert not any(map(is_stored, pages([*range(5), 14, 15])))


@pytest.mark.parametrize("size_bytes", [PAGE_BYTES, pytest.param(12 * MIB, marks=pytest.mark.slow)])
def test_a_snapshot_with_its_header_in_a_chunk_is_continued(saver, size_bytes):
    """That is how 0.8.0 stored it. The larger thread could not be stored again in one step."""
    with patch.object(chunks, "is_delta_snapshot", return_value=False), StatehouseSaver() as old:
        add(graph_of(Deltas, old), pages(range(4), size_bytes))
        earlier = graph_of(Deltas, old).get_state(THREAD).config
    add(graph_of(Deltas, saver), pages([4, 5], size_bytes))
    assert stored_log(Deltas) == pages(range(6), size_bytes)
    assert stored_log(Deltas, earlier) == pages(range(4), size_bytes)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_thread_of_100_mebibytes_goes_to_postgresql_and_back(
    statehouse, saver, postgres_database, monkeypatch
):
    log, target = pages(range(4), 25 * MIB), Target(postgres_database, is_sqlite=False)
    add(graph_of(Deltas, saver), log)
    assert target.export()[0] == 0
    with target.saver() as official:
        add(graph_of(Deltas, official), [b"in PostgreSQL"])
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", f"{statehouse.namespace}-back")
    assert target.import_()[0] == 0
    with StatehouseSaver() as back:
        add(graph_of(Deltas, back), [b"back"])
    assert stored_log(Deltas) == [*log, b"in PostgreSQL", b"back"]


@pytest.mark.slow
@both_kinds
def test_a_thread_above_the_limit_continues_after_a_rollback_a_prune_and_a_copy(saver, kind):
    graph, log = graph_of(kind, saver), pages(range(4), 18 * MIB)
    add(graph, log)
    add(graph, [b"rolled", b"back"], THREAD | {"metadata": {"run_id": "unwanted"}})
    saver.delete_for_runs(["unwanted"])
    add(graph, [b"a", b"b"])
    with StatehouseSaver(erase_on_delete=True) as erasing:
        erasing.prune(["t"])
        for source, target in ("t", "copy"), ("copy", "t"):
            erasing.copy_thread(source, target)
            erasing.delete_thread(source)
    add(graph, [b"c", b"d"])
    assert stored_log(kind) == [*log, b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_step_above_the_limit_names_its_thread_and_channel(saver, durability):
    builder = StateGraph(Plain).add_node("film", lambda _: {"log": [bytes(70 * MIB)]})
    graph = builder.add_edge(START, "film").compile(checkpointer=saver)
    add(graph_of(Plain, saver), [b"before"])
    with pytest.raises(TooLargeError, match=r"thread t: .* 'log' has 70\.0 MiB.* only their ids"):
        graph.invoke({}, THREAD, durability=durability)
    assert stored_log(Plain) == [b"before"]


def test_too_large_sends_get_their_own_advice(saver):
    builder = StateGraph(Plain).add_node("work", lambda _: None)
    builder.add_conditional_edges(START, lambda state: [Send("work", state)] * 70, ["work"])
    with pytest.raises(TooLargeError, match=r"thread t: .*'__pregel_tasks'.* Give each Send only"):
        builder.compile(checkpointer=saver).invoke({"log": [bytes(MIB)]}, THREAD, durability="sync")
