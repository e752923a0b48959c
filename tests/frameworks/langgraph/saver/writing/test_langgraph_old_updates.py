"""A `DeltaChannel` survives an `update_state` that does not list it, as before LangGraph 1.2.13."""

import itertools
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.ephemeral_value import EphemeralValue
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, StateGraph
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import InvalidRequestError
from tests.fixtures import clients
from tests.frameworks.support.langgraph_support import THREAD
from tests.frameworks.support.pruning_support import HookedSaver

client = clients.in_new_namespace


class Reversing:
    """A cipher that needs no package."""

    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, _name, ciphertext):
        return ciphertext[::-1]


@pytest.fixture(params=["plain", "encrypted"])
def serde(request):
    return EncryptedSerializer(Reversing()) if request.param == "encrypted" else None


def extend(items, writes):
    return [*items, *itertools.chain.from_iterable(writes)]


def with_deltas(saver, files_frequency=4):
    """The log has a snapshot after every second turn."""

    class State(TypedDict):
        log: Annotated[list, DeltaChannel(extend, snapshot_frequency=4)]
        files: Annotated[list, DeltaChannel(extend, snapshot_frequency=files_frequency)]

    graph = StateGraph(State).add_node("bot", lambda _: {"log": ["answer"], "files": ["file"]})
    return graph.add_edge(START, "bot").compile(saver)


def without_deltas(saver):
    """After a turn, `hint` has a version and no value, just like a delta channel."""

    class State(TypedDict):
        log: list
        hint: Annotated[str, EphemeralValue]

    graph = StateGraph(State).add_node("think", lambda _: {"hint": "be brief"})
    graph.add_node("bot", lambda _: {}).add_edge(START, "think").add_edge("think", "bot")
    return graph.compile(saver)


def take_turns(app, numbers):
    for number in numbers:
        config = THREAD | {"metadata": {"run_id": f"run {number}"}}
        app.invoke({"log": [number]}, config, durability="sync")


def old_update(saver, parent, source="update"):
    """Store what such an `update_state` does, if it adds "edit" to the delta channel `log`."""
    saver.put_writes(parent.config, [("log", ["edit"])], str(uuid4()))
    versions = parent.checkpoint["channel_versions"]
    changed = {"log": saver.get_next_version(versions["log"], None)}
    checkpoint = empty_checkpoint() | {"v": 4, "channel_versions": versions | changed}
    saver.put(parent.config, checkpoint, {"source": source, "step": 9}, changed)


@pytest.mark.parametrize("source", ["update", "input", "fork"])
@pytest.mark.parametrize("turns", [1, 2], ids=["named by the run", "after a snapshot"])
def test_a_prune_keeps_the_channel(client, serde, turns, source):
    saver = StatehouseSaver(client, serde=serde)
    app = with_deltas(saver)
    take_turns(app, range(turns))
    log = app.get_state(THREAD).values["log"]
    for _ in range(2):
        old_update(saver, saver.get_tuple(THREAD), source)
        saver.prune(["t"])
        log = [*log, "edit"]
        assert app.get_state(THREAD).values["log"] == log


@pytest.mark.parametrize("rollback_precedes", ["its writes", "its checkpoint"])
def test_an_update_is_refused_if_a_rollback_has_deleted_its_parent(client, rollback_precedes):
    saver, other = HookedSaver(client), StatehouseSaver(client)
    take_turns(with_deltas(other), range(2))
    expected = with_deltas(other).get_state(THREAD).values
    take_turns(with_deltas(other), [2])
    parent = saver.get_tuple(THREAD)
    commits = iter(["its writes", "its checkpoint"])

    def roll_back():
        if next(commits, None) == rollback_precedes:
            other.delete_for_runs(["run 2"])

    saver.hooks.append(roll_back)
    with pytest.raises(LostValueError, match="the new checkpoint was rejected"):
        old_update(saver, parent)
    assert with_deltas(other).get_state(THREAD).values == expected


def test_a_rollback_never_returns_to_an_update_whose_snapshot_was_pruned(client):
    saver = StatehouseSaver(client)
    app = with_deltas(saver, files_frequency=5)
    take_turns(app, range(5))
    old_update(saver, saver.get_tuple(THREAD))
    # The log takes its next snapshot, so the prune keeps the update only for the sake of `files`.
    take_turns(app, [5, 6, 7])
    saver.prune(["t"])
    expected = app.get_state(THREAD).values
    with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
        saver.delete_for_runs(["run 5", "run 6", "run 7"])
    assert app.get_state(THREAD).values == expected


def test_an_ephemeral_value_is_not_taken_for_a_delta_channel(client):
    saver, other = HookedSaver(client), StatehouseSaver(client)
    app = without_deltas(saver)
    take_turns(app, [0])
    for edit in ("first edit", "second edit"):
        app.update_state(THREAD, {"log": [edit]})
        other.prune(["t"])
        assert len(list(other.list(THREAD))) == 1

    take_turns(app, [1])
    other.delete_for_runs(["run 1"])
    assert app.get_state(THREAD).values["log"] == ["second edit"]

    take_turns(app, [2])
    saver.hooks.append(lambda: other.delete_for_runs(["run 2"]))
    app.update_state(THREAD, {"log": ["third edit"]})
    assert app.get_state(THREAD).values["log"] == ["third edit"]


def test_a_prune_deletes_the_parent_that_had_an_ephemeral_value_after_the_next_run(client, serde):
    saver = StatehouseSaver(client, serde=serde)
    app = without_deltas(saver)
    app.invoke({"log": ["card number"]}, THREAD, interrupt_before=["bot"])
    assert app.get_state(THREAD).values["hint"] == "be brief"
    parent = saver.get_tuple(THREAD)
    versions = parent.checkpoint["channel_versions"]
    changed = {name: saver.get_next_version(versions[name], None) for name in ("log", "hint")}
    checkpoint = empty_checkpoint() | {"v": 4, "channel_versions": versions | changed}
    checkpoint["channel_values"] = {"log": ["removed"]}
    saver.put(parent.config, checkpoint, {"source": "update", "step": 9}, changed)
    saver.prune(["t"])
    assert len(list(saver.list(THREAD))) == 2  # Only a run can show that `hint` is empty.
    app.invoke(None, THREAD)
    saver.prune(["t"])
    assert [state.values for state in app.get_state_history(THREAD)] == [{"log": ["removed"]}]


def test_an_update_keeps_a_channel_that_its_graph_does_not_declare(client, serde):
    class Smaller(TypedDict):
        topic: str

    app = without_deltas(StatehouseSaver(client, serde=serde))
    take_turns(app, [0])
    graph = StateGraph(Smaller).add_node("bot", lambda _: {}).add_edge(START, "bot")
    # With a checkpoint's id, the other saver does not know that this one is the latest.
    other = graph.compile(StatehouseSaver(client, serde=serde))
    other.update_state(app.get_state(THREAD).config, {"topic": "refunds"}, as_node="bot")
    assert app.get_state(THREAD).values["log"] == [0]
