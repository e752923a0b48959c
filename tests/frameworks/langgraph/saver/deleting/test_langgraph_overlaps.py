"""A deletion beside a turn, a copy or retention leaves every conversation readable.

These are the overlaps that need a particular graph or three callers. The explorer of crashes and
races enumerates the others.
"""

import itertools
from pathlib import Path
from typing import Annotated, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph
from statehouse._client.session.session import Session
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.deleting import deletion, erasure
from statehouse.integrations.langgraph._saver.loading import deltas

from statehouse import ConflictError, InvalidRequestError, Statehouse
from tests.fixtures import clients
from tests.frameworks.support.expiry_support import retention_runner
from tests.frameworks.support.langgraph_support import THREAD, is_in_history, two_steps
from tests.frameworks.support.pruning_support import HookedSaver

client = clients.in_new_namespace


@pytest.fixture
def before_commit(monkeypatch):
    """Return a function that arranges for a call to run just before the commit with a number."""
    unary = Session.unary

    def arrange(number, call):
        commits = itertools.count()

        def preempted(session, name, *arguments, **options):
            if name == "Commit" and next(commits) == number:
                monkeypatch.setattr(Session, "unary", unary)
                call()
            return unary(session, name, *arguments, **options)

        monkeypatch.setattr(Session, "unary", preempted)

    return arrange


def config_of(thread, run_id=""):
    return {"configurable": {"thread_id": thread}, "metadata": {"run_id": run_id}}


def say(client, thread, text):
    config = config_of(thread, f"{thread} {text}")
    two_steps(StatehouseSaver(client)).invoke({"log": [text]}, config, durability="sync")


def texts(client, thread):
    state = two_steps(StatehouseSaver(client)).get_state(config_of(thread))
    return state.values.get("log", [])[::3]


def extend(items, writes):
    return [*items, *itertools.chain.from_iterable(writes)]


TURNS = 9
"""After so many, the last snapshot of `files` is several turns older than that of `log`."""


def two_deltas(saver):
    """As in a deep agent, the two channels take their snapshots at different checkpoints."""

    class State(TypedDict):
        log: Annotated[list, DeltaChannel(extend, snapshot_frequency=4)]
        files: Annotated[list, DeltaChannel(extend, snapshot_frequency=5)]

    graph = StateGraph(State).add_node("bot", lambda _: {"log": ["answer"], "files": ["file"]})
    return graph.add_edge(START, "bot").compile(saver)


def is_readable(app, config):
    try:
        app.get_state(config)
    except LostValueError:
        return False
    return True


# -- Deleting checkpoints


@pytest.mark.parametrize("prune_precedes", ["the reads of the branch", "the commit of the branch"])
def test_a_branch_is_refused_if_a_prune_has_kept_its_parent_but_not_a_snapshot(
    client, prune_precedes
):
    saver, other = HookedSaver(client), StatehouseSaver(client)
    app = two_deltas(saver)
    for turn in range(TURNS):
        app.invoke({"log": [turn]}, THREAD, durability="sync")
    expected = app.get_state(THREAD).values
    other.copy_thread("t", "trial")
    other.prune(["trial"])
    kept = [saved.config for saved in other.list(config_of("trial"))]
    parent = next(config for config in kept if not is_readable(app, config))
    parent["configurable"]["thread_id"] = "t"
    saved = saver.get_tuple(parent)
    child = saved.checkpoint | {"id": f"z{saved.checkpoint['id']}", "channel_values": {}}

    def prune():
        saver.hooks.clear()
        other.prune(["t"])

    if prune_precedes == "the reads of the branch":
        prune()
    else:
        saver.hooks.append(prune)
    counters = {"log": [1, 1], "files": [1, 1]}
    with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
        saver.put(parent, child, {"counters_since_delta_snapshot": counters}, {})
    assert two_deltas(other).get_state(THREAD).values == expected


def test_a_rollback_never_returns_to_a_checkpoint_whose_snapshot_was_pruned(client):
    saver = StatehouseSaver(client)
    app = two_deltas(saver)
    for turn in range(TURNS):
        app.invoke({"log": [turn]}, config_of("t", str(turn)), durability="sync")
    saver.prune(["t"])
    before = list(saver.list(THREAD))
    *later_runs, _ = dict.fromkeys(saved.metadata["run_id"] for saved in before)
    with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
        saver.delete_for_runs(later_runs)
    assert list(saver.list(THREAD)) == before
    assert app.get_state(THREAD).values["log"][:4] == [0, "answer", 1, "answer"]


@pytest.mark.parametrize("deletion_precedes", ["the history", "the writes of its ancestors"])
@pytest.mark.parametrize("deleted", ["run", "thread"])
def test_a_load_never_takes_a_deleted_checkpoint_for_an_empty_conversation(
    client, monkeypatch, deleted, deletion_precedes
):
    saver = StatehouseSaver(client, cache_bytes=0)
    for text in ("one", "two"):
        two_deltas(saver).invoke({"log": [text]}, config_of("t", text))
    loaded = saver.get_tuple(THREAD)
    walk = deltas._walk

    def delete():
        if deleted == "run":
            saver.delete_for_runs(["two"])
        else:
            saver.delete_thread("t")

    async def walk_and_delete(*arguments):
        ancestors = await walk(*arguments)
        delete()
        return ancestors

    if deletion_precedes == "the history":
        delete()
    else:
        monkeypatch.setattr(deltas, "_walk", walk_and_delete)
    with pytest.raises(LostValueError, match="was deleted, as by a rollback"):
        saver.get_delta_channel_history(config=loaded.config, channels=["log"])


def test_a_rollback_in_several_commits_leaves_a_readable_thread_after_each(client, monkeypatch):
    monkeypatch.setattr(deletion, "OPERATIONS_MAX", 1)
    saver, reader, logs = HookedSaver(client), two_deltas(StatehouseSaver(client)), []
    for text in ("one", "two"):
        reader.invoke({"log": [text], "files": []}, config_of("t", text))
    saver.hooks.append(lambda: logs.append(reader.get_state(THREAD).values["log"]))
    saver.delete_for_runs(["two"])
    whole = ["one", "answer", "two", "answer"]
    assert {tuple(log) for log in logs} == {tuple(whole[:length]) for length in (2, 3, 4)}


def test_deleting_a_thread_with_other_keys_spares_the_next_conversation(client, monkeypatch):
    say(client, "t", "old")
    client.put("t", "invoice", 7)
    unary = Session.unary

    async def begin_again_after_a_commit(session, name, *arguments, **options):
        response = await unary(session, name, *arguments, **options)
        if name == "Commit":
            monkeypatch.setattr(Session, "unary", unary)
            say(client, "t", "new")
        return response

    monkeypatch.setattr(Session, "unary", begin_again_after_a_commit)
    StatehouseSaver(client).delete_thread("t")
    assert texts(client, "t") == ["new"]


@pytest.mark.parametrize("run_ids", [["two", "three"], ["three", "two"]])
def test_runs_that_depend_on_each_other_are_deleted_in_either_order(client, run_ids):
    saver = StatehouseSaver(client)
    app = two_deltas(saver)
    for text in ("one", "two", "three"):
        app.invoke({"log": [text]}, config_of("t", text))
    with pytest.raises(TypeError, match="nothing was deleted"):
        saver.delete_for_runs("three")
    saver.delete_for_runs(run_ids)
    assert app.get_state(THREAD).values["log"] == ["one", "answer"]


@pytest.mark.parametrize("trimmed", ["before the call", "just before its commit"])
def test_a_rollback_never_returns_to_a_trimmed_checkpoint(tmp_path, monkeypatch, trimmed):
    async def scenario(client, trim):
        saver, plan = StatehouseSaver(client), deletion._plan
        for text in ("one", "two"):
            await two_steps(saver).ainvoke({"log": [text * 100]}, config_of("t", text))
        expected = await saver.aget_tuple(THREAD)

        async def plan_and_trim(*arguments):
            steps = await plan(*arguments)
            await trim()
            return steps

        if trimmed == "before the call":
            await trim()
        else:
            monkeypatch.setattr(deletion, "_plan", plan_and_trim)
        with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
            await saver.adelete_for_runs(["two"])
        assert await StatehouseSaver(client).aget_tuple(THREAD) == expected

    retention_runner(tmp_path, monkeypatch)(scenario)


@pytest.mark.parametrize("make", [two_steps, two_deltas])
@pytest.mark.parametrize("predecessor", ["an unrelated thread", "an earlier copy"])
def test_a_copy_with_the_id_of_a_deleted_thread_reads_only_its_own_history(
    client, make, predecessor
):
    saver = StatehouseSaver(client)
    app, copy = make(saver), config_of("copy")

    def history(config):
        return [state.values for state in app.get_state_history(config)]

    app.invoke({"log": ["a" * 100]}, THREAD)
    if predecessor == "an earlier copy":
        saver.copy_thread("t", "copy")
    for _ in range(3):
        app.invoke({"log": ["x" * 100]}, copy)
        app.invoke({"log": ["b" * 100]}, THREAD)
    saver.delete_thread("copy")
    saver.copy_thread("t", "copy")
    expected = app.get_state(THREAD).values
    # The second read uses what the first one has cached.
    assert app.get_state(copy).values == app.get_state(copy).values == expected
    assert history(copy) == history(THREAD)
    app.invoke({"log": ["c" * 100]}, config_of("copy", "last"))
    saver.delete_for_runs(["last"])
    assert app.get_state(copy).values == expected


def test_a_deletion_gives_up_beside_a_thread_that_never_pauses(url, client):
    say(client, "t", "one")
    with Statehouse(url, client.namespace, timeout=1) as impatient:
        saver = HookedSaver(impatient)
        saver.hooks.append(lambda: client.put("t", "heartbeat", 1))
        before = list(saver.list(THREAD))
        with pytest.raises(ConflictError, match=r"kept changing.*deleted nothing"):
            saver.prune(["t"])
    assert list(StatehouseSaver(client).list(THREAD)) == before


def test_the_changelog_recovers_a_thread_that_an_earlier_release_broke(client, capsys):
    graph = two_deltas(StatehouseSaver(client))
    for thread in ("t", "healthy"):
        for text in ("one", "two"):
            graph.invoke({"log": [text]}, config_of(thread, f"{thread} {text}"), durability="sync")
    expected = graph.get_state(THREAD).values
    # As 0.11.0 did, delete the checkpoints of a run although the next turn builds on them.
    with client.begin_transaction(reason="deleted by run t one") as tx:
        for event in client.replay(run_id="t one", prefix="langgraph/checkpoint/"):
            for operation in event.operations:
                if operation.system_change is None:
                    tx.delete("t", operation.key)
    assert not is_readable(graph, THREAD)

    changelog = (Path(__file__).parents[5] / "CHANGELOG.md").read_text("utf-8")
    section = changelog.partition("### Check after upgrading from 0.11.0")[2]
    recipe = section.partition("```python\n")[2].partition("```")[0]
    exec(recipe, {"client": client, "graph": graph})  # the documented code
    assert capsys.readouterr().out == "t is broken: continue it as t-recovered\n"
    exec(recipe, {"client": client, "graph": graph})
    assert capsys.readouterr().out == "t is broken: t-recovered exists already\n"

    graph.checkpointer.delete_thread("t")
    graph.checkpointer.copy_thread("t-recovered", "t")
    for thread in ("t-recovered", "t"):
        continued = graph.invoke({"log": ["three"]}, config_of(thread))
        assert continued["log"] == [*expected["log"], "three", "answer"]


# -- Erasing


@pytest.mark.parametrize("has_other_keys", [False, True])
def test_an_erasing_delete_spares_the_next_conversation_and_its_copies(client, has_other_keys):
    saver = StatehouseSaver(client, erase_on_delete=True)
    say(client, "t", "secret")
    if has_other_keys:
        client.put("t", "invoice", 7)
    saver.copy_thread("t", "old copy")
    say(client, "old copy", "more")

    def begin_again():
        say(client, "t", "new")
        saver.copy_thread("t", "new copy")
        say(client, "new copy", "newer")

    erase_thread = erasure.erase_thread

    def after_the_next_conversation(*arguments):
        begin_again()
        return erase_thread(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(erasure, "erase_thread", after_the_next_conversation)
        saver.delete_thread("t")
    assert texts(client, "t") == ["new"]
    assert texts(client, "new copy") == ["new", "newer"]
    assert texts(client, "old copy") == ["secret", "more"]
    saver.delete_thread("old copy")
    assert not is_in_history(client, "secret")


def test_deleting_a_thread_with_other_keys_leaves_a_whole_conversation_or_none(client, monkeypatch):
    monkeypatch.setattr(deletion, "OPERATIONS_MAX", 3)
    outcomes = set()
    for position in itertools.count():
        thread, transactions, saver = str(position), itertools.count(), HookedSaver(client)
        say(client, thread, "old" * 100)
        client.put(thread, "invoice", 7)
        seen = []

        def turn(thread=thread, position=position, transactions=transactions, seen=seen):
            if next(transactions) == position:
                seen.append(bool(texts(client, thread)))
                say(client, thread, "new" * 100)

        saver.hooks.append(turn)
        saver.delete_thread(thread)
        if not seen:
            break
        if texts(client, thread):
            assert texts(client, thread) == ["new" * 100]
            outcomes.add("the next conversation")
        else:
            assert client.list_keys(thread) == ["invoice"]
            outcomes.add("deleted with the turn")
    assert len(outcomes) == 2
