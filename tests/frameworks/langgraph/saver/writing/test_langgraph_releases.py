"""A `DeltaChannel` survives an application's releases that lack it, or have it as a plain one."""

import asyncio
import operator
import re
import sqlite3
from collections import deque
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Annotated, TypedDict
from unittest import mock
from uuid import uuid4

import pytest
from click.testing import CliRunner
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.ephemeral_value import EphemeralValue
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, StateGraph
from statehouse.errors import LostValueError
from statehouse.integrations.importers import cli
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format.layout import (
    DELTA_COUNTERS,
    delta_channels,
    without_inherited,
)
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.cache import GraphCache
from statehouse.integrations.langgraph._saver.parent import Parent
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.writing import undeclared

from statehouse import InvalidRequestError
from tests.fixtures import clients
from tests.frameworks.races.node import Node
from tests.frameworks.support.langgraph_support import THREAD, SaltedCipher
from tests.frameworks.support.pruning_support import HookedSaver

CHANGELOG = Path(__file__).parents[5] / "CHANGELOG.md"
PLAIN = Annotated[list, operator.add]
SERDE = EncryptedSerializer(SaltedCipher())


client = clients.in_new_namespace


@pytest.fixture
def blocking_stacks():
    """Replaces the search for blocking calls, because some tests have a node on their loop."""


def delta(frequency=50):
    channel = DeltaChannel(lambda items, writes: sum(writes, items), snapshot_frequency=frequency)
    return Annotated[list, channel]


def release(saver, **fields):
    """Return a graph with these channels. Its `hint` is emptied in each turn."""
    fields = {"log": PLAIN, "hint": Annotated[str, EphemeralValue]} | fields
    builder = StateGraph(TypedDict("State", fields))
    builder.add_node("think", lambda _: {"hint": "be brief"}).add_node("bot", lambda _: {})
    return builder.add_edge(START, "think").add_edge("think", "bot").compile(saver)


def take_turns(app, numbers, channels=("log", "files")):
    for number in numbers:
        config = THREAD | {"metadata": {"run_id": f"run {number}"}}
        app.invoke({name: [number] for name in channels}, config, durability="sync")


def files_of(saver, config=THREAD):
    return release(saver, files=delta()).get_state(config).values["files"]


def write_files_then_lack_them(saver, frequency=50):
    take_turns(release(saver, files=delta(frequency)), [0, 1, 2])
    take_turns(release(saver), [3, 4], ["log"])


@contextmanager
def sqlite_saver(path, serde=None):
    with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
        yield SqliteSaver(connection, serde=serde)


async def transfer(command, path, url, *options):
    arguments = [str(path), "--url", url, *options]
    return await asyncio.to_thread(CliRunner().invoke, command, arguments)


@pytest.mark.parametrize("frequency", [2, 50], ids=["with a snapshot", "without one"])
@pytest.mark.parametrize("call", ["prune", "delete_for_runs"])
def test_a_deletion_keeps_a_channel_that_the_last_graph_lacks(client, call, frequency):
    saver = StatehouseSaver(client)
    write_files_then_lack_them(saver, frequency)
    for _ in range(2):
        getattr(saver, call)(["t"] if call == "prune" else ["run 0", "run 1", "run 2"])
        assert files_of(saver) == [0, 1, 2]


def prune_the_history_of_run_3(saver):
    """Return the config of that run's last checkpoint, which stays without its files."""
    take_turns(release(saver, files=delta()), [0])
    take_turns(release(saver), [1], ["log"])
    take_turns(release(saver, notes=delta(1)), [2], ["notes"])
    take_turns(release(saver, notes=delta()), [3], ["notes"])
    run_3 = saver.get_tuple(THREAD).config
    # The files get a snapshot, so the prune keeps run 3 only for the sake of the notes.
    take_turns(release(saver, notes=delta(), files=delta(1)), [4])
    saver.prune(["t"])
    return run_3


def test_a_rollback_never_returns_to_a_state_whose_unlisted_channel_was_pruned(client):
    saver = StatehouseSaver(client)
    prune_the_history_of_run_3(saver)
    with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
        saver.delete_for_runs(["run 4"])
    assert files_of(saver) == [0, 4]


@pytest.mark.parametrize("serde", [None, SERDE], ids=["plain text", "encrypted"])
def test_time_travel_to_a_state_whose_channel_was_pruned_is_refused(client, serde):
    saver = StatehouseSaver(client, serde=serde)
    prune_the_history_of_run_3(saver)
    history = list(saver.list(THREAD))
    points = [saved.config for saved in history if saved.metadata["run_id"] == "run 3"]
    assert len(points) > 1
    for point in points:
        with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
            release(saver).invoke({"log": [5]}, point)
        with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
            release(saver).update_state(point, {"log": [5]}, as_node="bot")
    assert [saved.config for saved in saver.list(THREAD)] == [saved.config for saved in history]
    take_turns(release(saver, notes=delta(), files=delta()), [6])
    assert files_of(saver) == [0, 4, 6]


@pytest.mark.parametrize("last_call", ["invoke", "update_state"])
def test_time_travel_to_a_pruned_threads_oldest_checkpoint_works(client, last_call):
    """`hint` has a version and no value there, like a channel whose history is lost."""
    saver = StatehouseSaver(client)
    app = release(saver)
    take_turns(app, [0], ["log"])
    if last_call == "update_state":
        app.invoke({"log": []}, THREAD, interrupt_before=["bot"])
        app.update_state(THREAD, {"log": []}, as_node="bot")  # This empties `hint`.
    saver.prune(["t"])
    kept = saver.get_tuple(THREAD).config
    take_turns(app, [1], ["log"])
    assert release(StatehouseSaver(client)).invoke({"log": ["again"]}, kept)["log"] == [0, "again"]
    saver.prune(["t"])
    assert len(list(saver.list(THREAD))) == 1


def listed_in_latest(client):
    """Return the delta channels that the node finds in the latest checkpoint."""
    (record,) = client.scan_prefix("t", "langgraph/checkpoint/", limit=1, reverse=True)
    return set(delta_channels(Codec(JsonPlusSerializer()).metadata(record.value["metadata"])))


@pytest.mark.parametrize("is_cold", [False, True], ids=["warm", "cold"])
def test_a_checkpoint_lists_a_channel_that_its_graph_lacks_and_no_emptied_one(client, is_cold):
    saver = StatehouseSaver(client)
    take_turns(release(saver, files=delta()), [0])
    with mock.patch.object(GraphCache, "get", return_value=None) if is_cold else nullcontext():
        take_turns(release(saver), [1], ["log"])
        assert listed_in_latest(client) == {"files"}
        release(saver).update_state(THREAD, {"log": [2]})
        assert listed_in_latest(client) == {"files"}
        take_turns(release(saver, files=PLAIN), [3])
        assert listed_in_latest(client) == set()


def test_an_update_that_first_writes_a_channel_passes_it_on(client):
    """Before 1.2.13, LangGraph does not list the channels of an update."""
    saver = StatehouseSaver(client)
    take_turns(release(saver), [0], ["log"])
    release(saver, files=delta()).update_state(THREAD, {"files": [1]}, as_node="bot")
    take_turns(release(saver), [2], ["log"])
    assert "files" in listed_in_latest(client) or "files" in saver.get(THREAD)["channel_values"]
    saver.prune(["t"])
    assert files_of(saver) == [1]


@pytest.mark.parametrize("has_snapshot", [True, False], ids=["after a snapshot", "first write"])
async def test_an_import_passes_on_a_channel_that_an_update_left_unlisted(
    client, url, tmp_path, monkeypatch, has_snapshot
):
    def store(saver, source, changed, **values):
        parent = saver.get_tuple(THREAD)
        versions = parent.checkpoint["channel_versions"]
        changed = {name: saver.get_next_version(versions.get(name), None) for name in changed}
        fields = {"v": 4, "channel_versions": versions | changed, "channel_values": values}
        return saver.put(
            parent.config, empty_checkpoint() | fields, {"source": source, "step": 9}, changed
        )

    with sqlite_saver(tmp_path / "old.sqlite") as source:
        take_turns(release(source), [0], ["log"])
        if has_snapshot:
            store(source, "loop", ["files"], log=[0], files=[0])
        # As before LangGraph 1.2.13. The update also empties `hint`, without a write.
        source.put_writes(source.get_tuple(THREAD).config, [("files", [1])], str(uuid4()))
        store(source, "update", ["files", "hint"], log=[0])
        take_turns(release(source), [2], ["log"])
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", client.namespace)
    result = await transfer(cli.main, tmp_path / "old.sqlite", url)
    assert result.exit_code == 0, result.output
    assert listed_in_latest(client) == {"files"}
    assert await asyncio.to_thread(files_of, StatehouseSaver(client)) == [0] * has_snapshot + [1]


def test_a_warm_step_reads_nothing_to_pass_a_channel_on(client, monkeypatch):
    saver = StatehouseSaver(client)
    take_turns(release(saver, files=delta()), [0])
    monkeypatch.delattr(Parent, "read_surroundings")
    monkeypatch.delattr(Parent, "record")
    take_turns(release(saver), [1, 2], ["log"])
    assert listed_in_latest(client) == {"files"}


async def test_neither_langgraph_nor_an_export_sees_an_inherited_channel(
    client, url, tmp_path, monkeypatch
):
    def counters_after_turns(saver):
        take_turns(release(saver, files=delta(), notes=delta()), [0], ["files", "notes"])
        take_turns(release(saver, notes=delta()), [1], ["notes"])
        take_turns(release(saver), [2], ["log"])
        return counters_of(saver)

    def counters_of(saver):
        states = [saver.get_tuple(THREAD), *saver.list(THREAD)]
        return [saved.metadata.get(DELTA_COUNTERS) for saved in states]

    monkeypatch.setenv("STATEHOUSE_NAMESPACE", client.namespace)
    saver, expected = StatehouseSaver(client), counters_after_turns(InMemorySaver())
    assert await asyncio.to_thread(counters_after_turns, saver) == expected
    assert listed_in_latest(client) == {"files", "notes"}
    result = await transfer(cli.export, tmp_path / "export.sqlite", url)
    assert result.exit_code == 0, result.output
    with sqlite_saver(tmp_path / "export.sqlite") as exported:
        assert counters_of(exported) == expected


@pytest.mark.parametrize("files", [delta(), PLAIN], ids=["delta", "plain"])
def test_a_run_that_lacks_a_channel_is_refused_if_a_rollback_deletes_its_parent(client, files):
    saver, other = HookedSaver(client), StatehouseSaver(client)
    take_turns(release(other, files=files), [0, 1])
    saver.hooks.append(lambda: other.delete_for_runs(["run 1"]))
    with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
        take_turns(release(saver), [2], ["log"])
    assert files_of(other) == [0]


def test_a_run_with_an_emptied_value_goes_on_if_a_rollback_deletes_its_parent(client):
    saver, other = HookedSaver(client), StatehouseSaver(client)
    take_turns(release(other), [0, 1], ["log"])
    saver.hooks.append(lambda: other.delete_for_runs(["run 1"]))
    take_turns(release(saver), [2], ["log"])
    assert release(other).get_state(THREAD).values["log"] == [0, 1, 2]


@pytest.mark.parametrize("kind", [list, deque])
def test_a_plain_channels_default_does_not_hide_the_history(client, kind):
    plain = Annotated[kind, lambda items, write: items + kind(write)]
    for saver in (InMemorySaver(), StatehouseSaver(client)):
        take_turns(release(saver, files=delta()), [0])
        take_turns(release(saver, files=plain), [1], ["log"])
        assert "files" not in saver.get(THREAD)["channel_values"]
        assert files_of(saver) == [0]


@pytest.mark.parametrize("case", ["thread", "copy", "export", "after a rollback"])
async def test_retention_keeps_a_snapshot_that_the_last_graph_lacks(tmp_path, case):
    async with Node(tmp_path / "node").running() as node:
        with StatehouseSaver(node.address, erase_on_delete=True) as saver:
            await asyncio.to_thread(write_files_then_lack_them, saver, 2)
            if case == "after a rollback":
                await asyncio.to_thread(take_turns, release(saver, files=delta(1)), [5])
                await saver.adelete_for_runs(["run 5"])
                await asyncio.to_thread(take_turns, release(saver), [6], ["log"])
            await node.trim([node.client])
            config = THREAD
            if case == "copy":
                await saver.acopy_thread("t", "copy")
                await node.trim([node.client])
                config = {"configurable": {"thread_id": "copy"}}
            assert await asyncio.to_thread(files_of, saver, config) == [0, 1, 2]
        if case == "export":
            result = await transfer(cli.export, tmp_path / "export.sqlite", node.address)
            assert result.exit_code == 0, result.output
            with sqlite_saver(tmp_path / "export.sqlite") as exported:
                assert files_of(exported) == [0, 1, 2]


async def test_retention_keeps_the_snapshot_of_an_imported_branch_that_lacks_it(tmp_path):
    with sqlite_saver(tmp_path / "old.sqlite") as source:
        write_files_then_lack_them(source, frequency=2)
        fork_point = source.get_tuple(THREAD).config
        take_turns(release(source, files=delta(1)), [5])
        release(source).invoke({"log": [6]}, fork_point)
        assert files_of(source) == [0, 1, 2]
    async with Node(tmp_path / "node").running() as node:
        result = await transfer(cli.main, tmp_path / "old.sqlite", node.address)
        assert result.exit_code == 0, result.output
        await node.trim([node.client])
        with StatehouseSaver(node.address) as saver:
            assert await asyncio.to_thread(files_of, saver) == [0, 1, 2]


@pytest.mark.parametrize("frequency", [1, 50], ids=["with a snapshot", "without one"])
@pytest.mark.parametrize("lacked", ["before the import", "after the import", "on a branch"])
async def test_retention_keeps_a_channel_of_encrypted_sqlite(tmp_path, lacked, frequency):
    with sqlite_saver(tmp_path / "old.sqlite", SERDE) as source:
        take_turns(release(source, files=delta(frequency)), [0])
        fork_point = source.get_tuple(THREAD).config
        if lacked != "after the import":
            take_turns(release(source), [1], ["log"])
        if lacked == "on a branch":
            release(source).invoke({"log": [2]}, fork_point)
    async with Node(tmp_path / "node").running() as node:
        for expected in ("imported, 0 already present", "0 checkpoints imported"):
            result = await transfer(cli.main, tmp_path / "old.sqlite", node.address)
            assert (result.exit_code, expected in result.output) == (0, True), result.output
        await node.trim([node.client])
        with StatehouseSaver(node.address, serde=SERDE) as saver:
            await asyncio.to_thread(take_turns, release(saver), [3], ["log"])
            await node.trim([node.client])
            assert await asyncio.to_thread(files_of, saver) == [0]
        serde = "tests.frameworks.langgraph.saver.writing.test_langgraph_releases:SERDE"
        result = await transfer(cli.export, tmp_path / "new.sqlite", node.address, "--serde", serde)
    assert result.exit_code == 0, result.output
    with sqlite_saver(tmp_path / "new.sqlite", SERDE) as exported:
        assert files_of(exported) == [0]


@pytest.mark.parametrize("serde", [None, SERDE], ids=["plain text", "encrypted"])
def test_a_plain_value_outlasts_a_release_that_has_it_as_a_delta_channel(client, serde):
    """LangGraph 1.2.0 would give the reverted release an empty channel otherwise."""
    for saver in (InMemorySaver(serde=serde), StatehouseSaver(client, serde=serde)):
        take_turns(release(saver, files=PLAIN), [0])
        take_turns(release(saver, files=delta()), [1], ["log"])
        assert saver.get(THREAD)["channel_values"]["files"] == [0]
        take_turns(release(saver, files=delta()), [2])
        assert files_of(saver) == [0, 2]


@pytest.mark.parametrize("serde", [None, SERDE], ids=["plain text", "encrypted"])
def test_a_snapshot_is_stored_only_with_its_own_checkpoint(client, serde):
    saver = StatehouseSaver(client, serde=serde)
    take_turns(release(saver, files=delta(1)), [0])
    take_turns(release(saver, files=delta(1)), [1], ["log"])
    assert "files" not in saver.get(THREAD)["channel_values"]
    assert files_of(saver) == [0]


@pytest.mark.parametrize("fields", [{}, {"files": delta()}], ids=["absent", "delta"])
def test_a_value_that_is_carried_over_is_not_downloaded_at_each_step(client, fields):
    saver = StatehouseSaver(client)
    take_turns(release(saver, files=PLAIN), [0])
    with mock.patch.object(undeclared, "load_channel", wraps=undeclared.load_channel) as load:
        take_turns(release(saver, **fields), [1, 2], ["log"])
    assert load.call_count == 0
    assert StatehouseSaver(client).get(THREAD)["channel_values"]["files"] == [0]


def test_a_pruned_thread_accepts_a_new_delta_channel(client):
    saver = StatehouseSaver(client)
    take_turns(release(saver), [0, 1], ["log"])
    saver.prune(["t"])
    assert len(list(saver.list(THREAD))) == 1
    for number in (2, 3):
        take_turns(release(saver, files=delta()), [number])
        saver.prune(["t"])
    assert files_of(StatehouseSaver(client)) == [2, 3]


def test_a_parent_is_named_only_while_it_exists(client):
    saver = StatehouseSaver(client)
    app = release(saver)
    take_turns(app, [0], ["log"])
    first = app.get_state(THREAD).config
    take_turns(app, [1], ["log"])
    branch = app.update_state(first, {"log": ["edit"]}, as_node="bot")
    assert saver.get_tuple(THREAD).parent_config == saver.get_tuple(branch).parent_config == first

    saver.prune(["t"])
    states = [saver.get_tuple(THREAD), saver.get_tuple(branch), *saver.list(THREAD)]
    assert [state.parent_config for state in states] == [None, None, None]


@pytest.mark.parametrize("is_rescued", [True, False], ids=["get it back", "go on without it"])
def test_the_changelogs_recipes_for_an_emptied_channel(client, monkeypatch, is_rescued):
    async def listed_only(_client, _codec, _graph, record):
        return set(delta_channels(without_inherited(record.value["metadata"])))

    saver = StatehouseSaver(client)
    write_files_then_lack_them(saver)
    before_prune = client.get_state("t", "any key").served_at
    with monkeypatch.context() as patch:
        patch.setattr(rebuilt, "of_record", listed_only)  # As in 0.14.0.
        saver.prune(["t"])
    with pytest.raises(LostValueError, match="Check after upgrading"):
        files_of(saver)

    section = CHANGELOG.read_text().partition("### Check after upgrading from 0.14.0")[2]
    section = section.partition("**1. A `DeltaChannel`, such as")[2]
    definition, rescue = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[:2]
    agent = release(saver, files=delta())
    names = {"saver": saver, "agent": agent, "THREAD": "t"}
    exec(definition, names)
    if is_rescued:
        client.fork("t", "t-rescued", at=before_prune)
        exec(rescue, names)
    else:
        names["set_channel"](saver, "t", "files", [])
    take_turns(agent, [5])
    saver.prune(["t"])
    files = [0, 1, 2, 5] if is_rescued else [5]
    assert agent.get_state(THREAD).values == {"log": [0, 1, 2, 3, 4, 5], "files": files}
