"""A turn keeps the stored bytes of what it did not write, and encrypts again what it did."""

import operator
from contextlib import nullcontext
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from langgraph.types import Overwrite, Send
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.writing import untouched
from statehouse.models import Grant

from tests.fixtures import clients
from tests.frameworks.support.langgraph_support import THREAD
from tests.frameworks.support.pruning_support import HookedSaver
from tests.frameworks.support.release_support import deploy_classes, encrypting

THREAD_ID = THREAD["configurable"]["thread_id"]
MODEL = "class Order(BaseModel):\n item: str\n"
DATACLASS = "@dataclasses.dataclass\nclass Order:\n item: str\n"
ENUM = "class Status(enum.Enum):\n OPEN = 1\n"
PAID = " is_paid: bool = False\n"
PAID_ORDER = "Order(item='tea', is_paid=True)"
CHANGES = {
    "a field is missing": (MODEL + PAID, PAID_ORDER, MODEL),
    "a field is renamed": (MODEL + PAID, PAID_ORDER, MODEL + " paid: bool = False"),
    "a field is required": (MODEL, "Order(item='tea')", MODEL + " is_paid: bool"),
    "a class has moved": (MODEL + PAID, PAID_ORDER, ""),
    "a dataclass lacks a field": (DATACLASS + PAID, PAID_ORDER, DATACLASS),
    "a dataclass has moved": (DATACLASS + PAID, f"[{PAID_ORDER}]", ""),
    "an enum lacks a member": (ENUM + " PAID = 2", "Status.PAID", ENUM),
}
"""The classes that store a value, that value, and the classes of another release."""


client = clients.in_new_namespace


@pytest.fixture(params=["plain", "encrypted"])
def serde(request):
    return encrypting(1) if request.param == "encrypted" else None


@pytest.fixture(params=[{}, {"cache_bytes": 0}], ids=["cached", "uncached"])
def options(request):
    return request.param


class State(TypedDict):
    question: list
    order: Any


def app(saver, *edits):
    """Return a graph with a step for each function, which may edit the order in place."""

    def node_of(edit):
        return lambda state: edit(state["order"]) and None

    steps = edits or [lambda _: None]
    nodes = [(f"step {number}", node_of(edit)) for number, edit in enumerate(steps)]
    return StateGraph(State).add_sequence(nodes).add_edge(START, "step 0").compile(saver)


def ask(graph, config=THREAD, **values):
    graph.invoke({"question": [str(uuid4())], **values}, config, durability="sync")


def store(saver, classes=MODEL + PAID, value=PAID_ORDER):
    ask(app(saver), order=eval(value, vars(deploy_classes(classes))))


def order_of(saver, classes=MODEL + PAID):
    deploy_classes(classes)
    return app(saver).get_state(THREAD).values["order"]


def branch(graph):
    ask(graph, list(graph.get_state_history(THREAD))[1].config)


def copy_checkpoint(graph):
    """The copy's parent is older than the order."""
    graph.update_state(list(graph.get_state_history(THREAD))[1].config, None, as_node="__copy__")


def order_versions(client):
    keys = [key for key in client.list_keys(THREAD_ID) if "/order/" in key]
    return [client.get_state(THREAD_ID, key).version for key in keys]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("act", [ask, branch, copy_checkpoint])
def test_another_release_keeps_an_object(client, serde, options, change, act):
    classes, value, other_classes = CHANGES[change]
    orders = []
    for saver in (InMemorySaver(), StatehouseSaver(client, serde=serde, **options)):
        store(saver, classes, value)
        deploy_classes(other_classes)
        act(app(saver))
        orders.append(repr(order_of(saver, classes)))
    assert orders[1] == orders[0]
    assert "Order(" in orders[1] or "Status.PAID" in orders[1]


def test_a_class_outside_the_allowlist_is_kept(client, options):
    store(StatehouseSaver(client))
    strict = JsonPlusSerializer(allowed_msgpack_modules=None)
    ask(app(StatehouseSaver(client, serde=strict, **options)))
    assert order_of(StatehouseSaver(client)).is_paid
    assert order_versions(client) == [1]


def test_an_edit_in_place_is_stored_and_so_is_its_undoing(client, serde, options):
    saver = StatehouseSaver(client, serde=serde, **options)
    store(saver)
    deploy_classes(MODEL)
    edits = [lambda order, item=item: setattr(order, "item", item) for item in ("cup", "tea")]
    graph = app(saver, *edits)
    ask(graph)
    items = [state.values["order"].item for state in graph.get_state_history(THREAD, limit=3)]
    assert items == ["tea", "cup", "tea"]


def test_a_cached_turn_reads_nothing_to_compare(client, serde, monkeypatch):
    monkeypatch.delattr(untouched, "load_channel")
    saver = StatehouseSaver(client, serde=serde)
    store(saver)
    ask(app(saver, lambda order: setattr(order, "item", "cup")))
    deploy_classes(MODEL)
    ask(app(saver))
    assert repr(order_of(saver)) == "Order(item='cup', is_paid=True)"


def test_a_run_goes_on_if_the_comparison_fails(client, options):
    class Failing(JsonPlusSerializer):
        is_broken = False

        def loads_typed(self, data):
            if self.is_broken:
                raise RuntimeError
            return super().loads_typed(data)

    def edit(order):
        order.item, serde.is_broken = "cup", True

    serde = Failing()
    store(StatehouseSaver(client))
    ask(app(StatehouseSaver(client, serde=serde, **options), edit))
    assert order_of(StatehouseSaver(client)).item == "cup"


def test_a_branch_with_another_kind_of_serializer_stores_its_own_format(client):
    store(StatehouseSaver(client), MODEL, "['secret']")
    branch(app(StatehouseSaver(client, serde=encrypting(1))))
    with pytest.raises(LookupError):
        order_of(StatehouseSaver(client, serde=encrypting(2, retired=[1])))
    keys = [match.key for page in client.find_text("secret") for match in page.matches]
    assert not [key for key in keys if "/order/" in key]


@pytest.mark.parametrize("is_inherited", [False, True])
@pytest.mark.parametrize("is_declared", [True, False])
def test_bytes_that_are_erased_before_the_commit_are_not_written_back(
    client, is_inherited, is_declared
):
    saver = HookedSaver(client)
    store(saver, MODEL + " card: str", "Order(item='tea', card='4111-1111')")
    thread = THREAD_ID
    if is_inherited:
        saver.copy_thread(THREAD_ID, thread := "fork")
    deploy_classes(MODEL)
    (key,) = [key for key in client.list_keys(THREAD_ID) if "/order/" in key]
    _, parent, *_ = saver.list({"configurable": {"thread_id": thread}})

    def erase_once():
        saver.hooks.clear()
        # With `before`, only history is erased, and the thread goes on.
        client.erase(THREAD_ID, key=key, before=client.head().commit_ts, reason="a card", timeout=0)

    saver.hooks.append(erase_once)
    child = parent.checkpoint | {"id": f"f{uuid4()}"}
    if not is_declared:
        del child["channel_values"]["order"]
    # A channel that the graph lacks may be a delta channel, which must not silently become empty.
    with nullcontext() if is_declared else pytest.raises(LostValueError):
        saver.put(parent.config, child, {"source": "loop", "step": 9}, {})
    pages = client.find_text("4111-1111", history=True)
    assert not [match for page in pages for match in page.matches if match.key == key]


def test_a_user_who_may_not_read_the_ancestor_keeps_a_forks_object(secure_cluster):
    fork = {"configurable": {"thread_id": "fork"}}
    with secure_cluster.client() as admin:
        saver = StatehouseSaver(admin.with_options(namespace="releases"))
        store(saver)
        saver.copy_thread(THREAD_ID, "fork")
    secure_cluster.create_user("forker", Grant.on("releases/fork", "read", "write"))
    url = secure_cluster.nodes[0].client_address
    credentials = secure_cluster.directory / "certs/forker.toml"
    with StatehouseSaver(url, namespace="releases", credentials=credentials) as saver:
        graph = app(saver)
        deploy_classes(MODEL)
        ask(graph, list(graph.get_state_history(fork))[1].config)
        deploy_classes(MODEL + PAID)
        assert graph.get_state(fork).values["order"].is_paid


@pytest.mark.parametrize("old_serde", [None, encrypting(1)], ids=["plain text", "an old key"])
@pytest.mark.parametrize("metadata", [{}, {"notes": "x" * 300_000}], ids=["small", "large"])
def test_a_rewritten_state_needs_only_the_new_key(client, options, old_serde, metadata):
    config = THREAD | {"metadata": metadata}
    ask(app(StatehouseSaver(client, serde=old_serde)), config, order={"card": "4111-1111"})
    graph = app(StatehouseSaver(client, serde=encrypting(2), **options))
    graph.update_state(config, graph.get_state(config).values)

    assert order_of(StatehouseSaver(client, serde=encrypting(2, [1]))) == {"card": "4111-1111"}
    keys = [match.key for page in client.find_text("4111-1111") for match in page.matches]
    assert not [key for key in keys if "/order/" in key]


@pytest.mark.parametrize("edge", ["send", "join"])
def test_a_rewritten_state_needs_no_old_key_for_langgraphs_own_channels(client, options, edge):
    """Any agent that has called a tool has a channel of `Send`s."""

    def graph(serde):
        builder = StateGraph(TypedDict("Log", {"log": Annotated[list, operator.add]}))
        builder.add_node("a", lambda _: {"log": ["a"]}).add_edge(START, "a")
        builder.add_node("b", lambda _: {"log": ["b"]})
        builder.add_node("c", lambda _: None).add_edge("b", "c")
        if edge == "send":
            builder.add_conditional_edges("a", lambda _: [Send("b", {})])
        else:
            builder.add_edge(["a"], "b")
        return builder.compile(StatehouseSaver(client, serde=serde, **options))

    state = graph(encrypting(1)).invoke({"log": []}, THREAD)
    graph(encrypting(2)).update_state(THREAD, {"log": Overwrite(state["log"])})
    assert graph(encrypting(2, retired=[1])).get_state(THREAD).values == {"log": ["a", "b"]}


@pytest.mark.parametrize("act", [ask, branch])
def test_a_channel_without_a_new_version_is_not_uploaded_again(client, options, act):
    store(StatehouseSaver(client, serde=encrypting(1)), "", "['x' * 100_000]")
    act(app(StatehouseSaver(client, serde=encrypting(2), **options)))
    assert order_versions(client) == [1]
