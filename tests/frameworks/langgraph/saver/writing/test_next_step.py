"""Which checkpoints get an edit in place, and how a join that was stored too early goes on."""

import operator
import threading
from contextlib import suppress
from typing import Annotated, TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.support.langgraph_support import THREAD
from tests.frameworks.support.pruning_support import HookedSaver
from tests.frameworks.support.release_support import encrypting

JOIN = "join:price+approve:send"


class State(TypedDict):
    cart: list
    log: Annotated[list, operator.add]


@pytest.fixture(
    params=[{}, {"cache_bytes": 0}, {"serde": encrypting(1)}],
    ids=["cached", "uncached", "encrypted"],
)
def saver(request, statehouse):
    return StatehouseSaver(statehouse, **request.param)


def add_quietly(state):
    state["cart"].append("gift")


def add_and_ask(state):
    state["cart"].append("pear")
    interrupt("ok?")
    return {"cart": state["cart"]}


def shop(saver, *nodes):
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, nodes[0][0]).compile(saver)
    graph.update_state(THREAD, {"cart": []}, as_node=nodes[-1][0])
    return graph


@pytest.mark.parametrize(
    ("durability", "carts"),
    [("async", [["gift"], [], []]), ("sync", [["gift"], ["gift"], []]), ("exit", [["gift"], []])],
)
def test_an_edit_that_is_not_returned_is_stored_where_no_step_runs(saver, durability, carts):
    graph = shop(saver, ("gift", add_quietly), ("last", lambda _: None))
    graph.invoke({"log": []}, THREAD, durability=durability)
    assert [state.values["cart"] for state in graph.get_state_history(THREAD, limit=3)] == carts


@pytest.mark.parametrize(
    ("durability", "cart"), [("sync", ["gift", "pear"]), ("async", ["pear"]), ("exit", ["pear"])]
)
def test_an_edit_before_an_interrupt_is_not_repeated(saver, durability, cart):
    graph = shop(saver, ("gift", add_quietly), ("ask", add_and_ask))
    graph.invoke({"log": []}, THREAD, durability=durability)
    assert graph.invoke(Command(resume="yes"), THREAD)["cart"] == cart


def test_a_put_outside_a_run_stores_an_edit(saver):
    shop(saver, ("ask", add_and_ask)).invoke({"log": []}, THREAD)
    saved = saver.get_tuple(THREAD)
    saved.checkpoint["channel_values"]["cart"].append("corrected")
    saver.put(saved.parent_config, saved.checkpoint, saved.metadata, {})
    assert saver.get_tuple(THREAD).checkpoint["channel_values"]["cart"] == ["corrected"]


def test_a_second_attempt_stores_the_value_that_the_put_was_given(statehouse):
    saver = HookedSaver(statehouse)
    shop(saver, ("gift", add_quietly))
    saved, cart = saver.get_tuple(THREAD), ["apple"]

    def run_next_step_and_conflict():
        saver.hooks.clear()
        cart.append("pear")
        shop(StatehouseSaver(statehouse), ("gift", add_quietly))

    saver.hooks.append(run_next_step_and_conflict)
    versions = {"cart": saver.get_next_version(saved.checkpoint["channel_versions"]["cart"], None)}
    child = saved.checkpoint | {"id": "f", "channel_values": {"cart": cart}}
    config = saver.put(saved.config, child | {"channel_versions": versions}, {}, versions)
    assert cart == ["apple", "pear"]
    assert saver.get_tuple(config).checkpoint["channel_values"] == {"cart": ["apple"]}


class EarlierSaver(StatehouseSaver):
    """Acts like 0.17.0 with one slow save: the checkpoint after `plan` has the complete join."""

    is_slow = False

    def __init__(self, client):
        super().__init__(client)
        self.joined = threading.Event()

    def get_tuple(self, config):
        return next(self.list(config, limit=1), None)

    def put(self, config, checkpoint, metadata, new_versions):
        if self.is_slow and "branch:to:price" in checkpoint["updated_channels"]:
            self.joined.wait()
        if self.is_slow and JOIN in new_versions:
            raise ConnectionError("the worker is gone")
        # Outside a run, values are still compared.
        place = {name: part for name, part in config["configurable"].items() if name[0] != "_"}
        return super().put({"configurable": place}, checkpoint, metadata, new_versions)

    def put_writes(self, *arguments, **options):
        if not self.is_slow:
            super().put_writes(*arguments, **options)


def orders(saver, *, sends=False, joined=("price", "approve"), **nodes):
    def send(_):
        getattr(saver, "joined", threading.Event()).set()
        return {"log": ["send"]}

    builder = StateGraph(State).add_node(send)
    for name in ("plan", "price", "stock", "approve"):
        builder.add_node(name, nodes.get(name, lambda _, name=name: {"log": [name]}))
    builder.add_edge(START, "plan").add_edge("plan", "price").add_edge("plan", "stock")
    if sends:
        builder.add_conditional_edges("stock", lambda _: Send("approve", {}))
    else:
        builder.add_edge("stock", "approve")
    return builder.add_edge(list(joined), "send").compile(saver)


TURN = ["plan", "price", "stock", "approve", "send"]


def crash_in_second_turn(client, **options):
    """Return the earlier release's graph, whose thread stands before `price` and `stock`."""
    saver = EarlierSaver(client)
    graph = orders(saver, **options)
    graph.invoke({"log": []}, THREAD)
    saver.joined.clear()
    saver.is_slow = True
    with suppress(ConnectionError):
        graph.invoke({"log": []}, THREAD)
    saver.is_slow = False
    assert graph.get_state(THREAD).next == ("send", "price", "stock")
    return graph


def test_a_resume_runs_the_join_that_an_earlier_release_stored_too_early(statehouse, caplog):
    crash_in_second_turn(statehouse)
    graph = orders(StatehouseSaver(statehouse))
    assert graph.get_state(THREAD).next == ("price", "stock")
    assert not caplog.messages

    graph.invoke(None, THREAD, interrupt_before=["approve"])
    assert "would never run its node 'send'. This run corrects that" in caplog.text
    caplog.clear()
    assert graph.invoke(None, THREAD)["log"] == TURN * 2
    assert graph.invoke({"log": []}, THREAD)["log"] == TURN * 3
    assert not caplog.messages


@pytest.mark.parametrize("request_", [None, {"log": []}], ids=["a resume", "a new turn"])
def test_a_thread_that_has_skipped_its_join_goes_on(statehouse, request_):
    skipped = crash_in_second_turn(statehouse).invoke(None, THREAD)["log"]
    assert skipped == TURN + TURN[:-1]
    graph = orders(StatehouseSaver(statehouse))
    assert graph.get_state(THREAD).next == ("send",)

    log = graph.invoke(request_, THREAD)["log"]
    assert log == skipped + (TURN if request_ else ["send"])
    assert graph.invoke({"log": []}, THREAD)["log"] == log + TURN


def test_a_skipped_join_never_runs_before_the_branches_of_a_second_round(statehouse, caplog):
    earlier = crash_in_second_turn(statehouse)
    earlier.invoke(None, THREAD)
    earlier.invoke(Command(goto="plan"), THREAD, interrupt_before=["approve"])
    graph = orders(StatehouseSaver(statehouse))
    assert graph.invoke(None, THREAD)["log"] == TURN + TURN[:-1] * 2
    assert "This run skips it" in caplog.text
    assert graph.invoke(None, THREAD)["log"][-5:] == TURN


def test_a_replay_that_stops_before_the_branches_stores_the_corrected_join(statehouse):
    stuck = crash_in_second_turn(statehouse).get_state(THREAD).config
    graph = orders(StatehouseSaver(statehouse))
    with pytest.raises(ZeroDivisionError):
        orders(graph.checkpointer, price=lambda _: 1 / 0).invoke(None, stuck)
    assert sorted(graph.invoke(None, THREAD)["log"]) == sorted(TURN * 2)
    assert graph.get_state(THREAD).values["log"][-1] == "send"


def test_a_branch_that_a_new_input_drops_has_not_arrived(statehouse):
    crash_in_second_turn(statehouse)
    graph = orders(StatehouseSaver(statehouse))
    graph.invoke({"log": []}, THREAD, interrupt_before=["plan"])
    assert graph.checkpointer.get_tuple(THREAD).checkpoint["channel_values"][JOIN] == set()


def test_a_join_that_a_release_has_replaced_is_left_alone(statehouse, caplog):
    saver = StatehouseSaver(statehouse)
    orders(saver).invoke({"log": []}, THREAD, interrupt_before=["send"], durability="sync")
    for _ in range(3):
        log = orders(saver, joined=["stock", "approve"]).invoke({"log": []}, THREAD)["log"]
    assert orders(saver).invoke(None, THREAD)["log"] == log
    assert not caplog.messages


def test_a_join_after_a_send_is_reported_and_can_be_continued(statehouse, caplog):
    crash_in_second_turn(statehouse, sends=True)
    graph = orders(StatehouseSaver(statehouse), sends=True)
    assert graph.invoke(None, THREAD)["log"] == TURN + TURN[:-1]
    assert "When it has ended, invoke(None) runs that node" in caplog.text

    assert graph.invoke(None, THREAD)["log"] == TURN * 2
    assert graph.invoke({"log": []}, THREAD)["log"] == TURN * 3
