"""Bootstrap decisions. A node prepares an initial configuration, and then commits it."""

import itertools
from functools import partial
from random import Random

import pytest
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership import bootstrap_rules
from statehouse_cluster.membership.bootstrap_rules import (
    BootstrapError,
    Commit,
    Join,
    Prepare,
    Wait,
    cluster_id_of,
)
from statehouse_cluster.network.handshake import HelloReply

NAMES = ("a", "b", "c")

decide = partial(bootstrap_rules.decide, is_requested=True)


def member(name, disk=1):
    return Member(name, f"{name}{disk}", f"{name}:1", f"{name}:2")


def members(*others):
    replaced = {other.name: other for other in others}
    return tuple(replaced.get(name, member(name)) for name in NAMES)


def reply(sender, *, prepared=(), state="forming", listed=NAMES, ok=True, **changes):
    fields = {
        "ok": ok,
        "code": "" if ok else "wrong-name",
        "text": "" if ok else "this is another node",
        "name": sender.name,
        "uuid": sender.uuid,
        "cluster_id": cluster_id_of(prepared),
        "peer_address": sender.peer_address,
        "client_address": sender.client_address,
        "state": state,
        "members": prepared or tuple(Member(name, "", "", "") for name in listed),
    }
    return HelloReply(**(fields | changes))


def others(**replies):
    return {"b": reply(member("b")), "c": reply(member("c"))} | replies


A = member("a")


def test_single_node_prepares_and_commits_immediately():
    assert decide(A, (), ["a"], {}) == Prepare((A,))
    assert decide(A, (A,), ["a"], {}) == Commit(cluster_id_of([A]))


def test_waits_for_all_nodes_before_preparing_and_committing():
    assert decide(A, (), NAMES, {}) == Wait("no response yet from b, c")
    assert decide(A, (), NAMES, {"b": reply(member("b"))}) == Wait("no response yet from c")
    assert decide(A, (), NAMES, others()) == Prepare(members())
    b_prepared = reply(member("b"), prepared=members())
    assert decide(A, members(), NAMES, others(b=b_prepared)) == Wait("waiting for c to agree")
    c_prepared = reply(member("c"), prepared=members())
    assert decide(A, members(), NAMES, {"b": b_prepared, "c": c_prepared}) == Commit(
        cluster_id_of(members())
    )


def test_cluster_id_depends_on_names_uuids_and_addresses_but_not_order():
    ids = {cluster_id_of(order) for order in itertools.permutations(members())}
    assert len(ids) == 1
    for changed in (member("a", 2), Member("a", "a1", "a:9", "a:2")):
        ids.add(cluster_id_of(members(changed)))
    assert len(ids) == 3
    assert all(len(cluster_id) == 32 for cluster_id in ids)
    assert cluster_id_of(()) == ""


def test_prepared_node_commits_on_reply_from_any_member():
    joined = (*members(), member("d"))
    response = reply(member("b"), state="member", prepared=members(), members=joined)
    assert decide(A, members(), NAMES, {"b": response}) == Commit(cluster_id_of(members()))


def test_prepares_only_on_request_or_after_a_node_that_was_requested():
    assert "initialize or restore" in decide(A, (), NAMES, others(), is_requested=False).reason
    b_prepared = others(b=reply(member("b"), prepared=members()))
    assert decide(A, (), NAMES, b_prepared, is_requested=False) == Prepare(members())


def test_empty_node_waits_to_be_added_to_an_existing_cluster():
    for cluster, advice in (
        (members(member("a", 2)), "cluster remove a`, then `cluster add a:1"),
        ((member("b"),), "does not include a; run `statehousectl cluster add a:1"),
    ):
        replies = {"b": reply(member("b"), state="member", prepared=cluster)}
        decision = decide(A, (), NAMES, replies)
        assert isinstance(decision, Join)
        assert advice in decision.reason
        with pytest.raises(BootstrapError, match="a has agreed to form another one"):
            decide(A, members(), NAMES, replies)


@pytest.mark.parametrize("state", ["joining", "removed"])
def test_waits_while_a_node_is_not_bootstrapping(state):
    decision = decide(A, (), NAMES, others(b=reply(member("b"), state=state)))
    assert decision == Wait(f"b is not bootstrapping (its state is {state})")


@pytest.mark.parametrize(
    ("prepared", "replies", "message"),
    [
        ((), {"b": reply(member("c"))}, "the node at the address of b is c; correct the list"),
        ((), {"b": reply(member("b"), ok=False)}, "of b rejected the probe: this is another node"),
        ((), {"b": reply(member("b"), listed="ab")}, "members a, b, c, but b lists a, b;"),
        ((), {"b": reply(member("b"), listed="abcd")}, "b lists a, b, c, d; start all"),
        ((), others(b=reply(Member("b", "c1", "", ""))), "the same UUID"),
        (
            (),
            others(b=reply(member("b"), prepared=members(member("c", 2)))),
            "stop all listed nodes",
        ),
        (members(member("b", 2)), others(), "another data directory of b; no cluster was"),
        (
            members(),
            others(b=reply(member("b"), prepared=members(member("c", 2)))),
            "b and a have agreed to different initial configurations",
        ),
        ((), others(b=reply(member("b"), prepared=members(member("a", 2)))), "data directory of a"),
        ((A, member("b")), {}, "already agreed to form a cluster of a, b, but was now started"),
    ],
)
def test_conflicts_raise_bootstrap_error(prepared, replies, message):
    with pytest.raises(BootstrapError, match=message):
        decide(A, prepared, NAMES, replies)


def test_never_advises_emptying_directories_while_a_cluster_may_exist():
    wiped = reply(member("b", 2))
    decision = decide(A, members(), NAMES, {"b": wiped})
    assert decision == Wait(
        "no response yet from c, and a has agreed to form a cluster with another data "
        "directory of b"
    )
    from_member = reply(member("c"), state="member", prepared=members())
    assert decide(A, members(), NAMES, {"b": wiped, "c": from_member}) == Commit(
        cluster_id_of(members())
    )
    with pytest.raises(BootstrapError, match="no data is stored yet"):
        decide(A, members(), NAMES, others(b=wiped))


class Node:
    """A model of a node: its persistent state, and the replies received since its last start."""

    def __init__(self, name):
        self.name = name
        self.disk = 0
        self.wipe()

    def wipe(self):
        self.disk += 1
        self.me, self.prepared, self.cluster_id = member(self.name, self.disk), (), ""
        self.restart()

    def restart(self):
        self.replies = {}
        self.failed = False

    def response(self):
        state = "member" if self.cluster_id else "forming"
        return reply(self.me, prepared=self.prepared, state=state)

    def step(self):
        """Take and persist one step. A crash is modeled as a step that is not taken."""
        if self.cluster_id:
            return
        try:
            decision = decide(
                self.me, self.prepared, NAMES, self.replies, is_requested=self.name == "a"
            )
        except BootstrapError:
            self.failed = True
            return
        match decision:
            case Prepare(prepared):
                assert not self.prepared, "a data directory prepares only once"
                self.prepared = prepared
            case Commit(cluster_id):
                assert cluster_id == cluster_id_of(self.prepared)
                self.cluster_id = cluster_id


def take_random_action(random, nodes, in_flight, faults):
    node, other = random.sample(nodes, 2)
    match random.choices(("probe", "receive", "step", "restart", "wipe"), (6, 6, 6, *faults))[0]:
        case "probe":
            in_flight.append((node, other.name, other.response()))
        case "receive" if in_flight:
            prober, name, response = in_flight.pop(random.randrange(len(in_flight)))
            prober.replies[name] = response
        case "step":
            node.step()
        case "restart":
            node.restart()
        case "wipe":
            node.wipe()


def test_restarts_and_reordered_replies_form_one_cluster():
    for seed in range(300):
        random = Random(seed)
        nodes, in_flight = [Node(name) for name in NAMES], []
        for _ in range(60):
            take_random_action(random, nodes, in_flight, (1, 0))
        for _ in range(5):
            for node, other in itertools.permutations(nodes, 2):
                node.replies[other.name] = other.response()
            for node in nodes:
                node.step()
        assert {node.cluster_id for node in nodes} == {nodes[0].cluster_id} != {""}, f"seed {seed}"
        assert len({node.prepared for node in nodes}) == 1, f"seed {seed}"
        assert not any(node.failed for node in nodes), f"seed {seed}"


@pytest.mark.extended
def test_lost_data_directories_never_form_overlapping_clusters():
    for seed in range(300):
        random = Random(seed)
        nodes, in_flight, clusters = [Node(name) for name in NAMES], [], {}
        for _ in range(200):
            take_random_action(random, nodes, in_flight, (1, 0.3))
            for node in nodes:
                if node.cluster_id:
                    clusters[node.cluster_id] = frozenset(peer.uuid for peer in node.prepared)
        for first, second in itertools.combinations(clusters.values(), 2):
            assert not first & second, f"seed {seed}"


def test_fault_injection_reaches_both_outcomes():
    outcomes = set()
    for seed in range(60):
        random = Random(seed)
        nodes, in_flight = [Node(name) for name in NAMES], []
        for _ in range(200):
            take_random_action(random, nodes, in_flight, (1, 0.3))
            outcomes |= {"member" for node in nodes if node.cluster_id}
            outcomes |= {"failed" for node in nodes if node.failed}
    assert outcomes == {"member", "failed"}
