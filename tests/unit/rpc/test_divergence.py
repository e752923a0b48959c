"""The periodic consistency check between members."""

import asyncio
from itertools import product
from types import SimpleNamespace

import pytest
from statehouse_cluster.interfaces import Member, MemberStatus
from statehouse_proto.v2 import cluster_pb2, history_pb2
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.divergence import (
    INCONCLUSIVE_ROUNDS_MAX,
    DivergenceCheck,
    PeerChain,
    Verdict,
    divergence_of,
    evaluate,
)
from statehouse_server.status import Phase


def chain(commit_ts, branch=b"good"):
    """A fake chain hash for this commit of the given history."""
    return (branch + commit_ts.to_bytes(4, "big")).ljust(32, b"\0")


def member(number, *, voter=True, address=None):
    address = f"n{number}:1" if address is None else address
    return MemberStatus(Member(f"n{number}", "", "", address), voter, True, 0)


class FakeView:
    def __init__(self, commit_ts):
        self.commit_ts = commit_ts
        self.closed = False

    def hashed_commit(self, commit_ts):
        return commit_ts

    def chain_hash_at(self, commit_ts):
        assert commit_ts <= self.commit_ts
        return chain(commit_ts)

    def close(self):
        self.closed = True


class FakeNode:
    """Node n1 at commit_ts 10, with the given peers."""

    def __init__(self, *members, phase=Phase.SERVING):
        self.members = (member(1), *members)
        self.phase = phase
        self.views = []
        self.faults = []
        self.confirmations = 0
        self.diverged_at = None
        self.counts = self

    def status(self):
        return SimpleNamespace(
            name="n1", cluster_id="c", phase=self.phase, members=self.members, commit_ts=10
        )

    async def view(self, *, stale):
        assert stale
        self.views.append(FakeView(10))
        return self.views[-1]

    def confirm_history(self):
        self.confirmations += 1

    async def record_divergence(self, commit_ts):
        self.diverged_at = commit_ts

    def fail(self, error):
        self.faults.append(str(error))


class FakeChannels:
    """Peers by name, each with its commit_ts and history. Other peers do not respond."""

    def __init__(self, **nodes):
        self.nodes = nodes
        self.requests = []

    async def unary(self, member, method, request, *, timeout_s):
        name = member.member.client_address.partition(":")[0]
        self.requests.append((name, method.name))
        if name not in self.nodes:
            raise RequestError(Reason.OUTCOME_UNKNOWN, "no answer")
        commit_ts, branch = self.nodes[name]
        if method.name == "Status":
            return cluster_pb2.StatusResponse(
                name=name,
                cluster_id="another" if branch == b"else" else "c",
                commit_ts=commit_ts,
                chain_head=chain(commit_ts, branch),
            )
        assert request.consistency
        at = request.at.commit_ts
        return history_pb2.ResolveResponse(commit_ts=at, chain_hash=chain(at, branch))


def run_rounds(node, channels, rounds=1):
    async def compare():
        check = DivergenceCheck(node, channels, 10)
        return [await check.round() for _ in range(rounds)]

    outcomes = asyncio.run(compare())
    assert all(view.closed for view in node.views)
    return outcomes


SAME_HISTORY, DIVERGED_HISTORY, OTHER_CLUSTER = b"good", b"bad", b"else"


def test_nodes_are_compared_at_their_last_common_commit():
    node = FakeNode(member(2), member(3))
    channels = FakeChannels(n2=(7, SAME_HISTORY), n3=(15, SAME_HISTORY))
    assert run_rounds(node, channels) == [True]
    assert sorted(channels.requests) == [("n2", "Status"), ("n3", "Resolve"), ("n3", "Status")]
    assert not node.faults
    assert (node.confirmations, node.diverged_at) == (1, 0)


@pytest.mark.parametrize("peer_commit_ts", [5, 10, 15])
def test_diverged_node_stops_and_reports_the_commit(peer_commit_ts):
    node = FakeNode(member(2), member(3))
    run_rounds(
        node,
        FakeChannels(n2=(peer_commit_ts, DIVERGED_HISTORY), n3=(peer_commit_ts, DIVERGED_HISTORY)),
    )
    (fault,) = node.faults
    assert f"commit_ts {min(peer_commit_ts, 10)}" in fault
    assert not node.confirmations
    assert node.diverged_at == min(peer_commit_ts, 10)


def test_confirmed_node_continues_and_logs_the_diverged_peer_once(caplog):
    caplog.set_level("WARNING", "statehouse")
    node = FakeNode(member(2), member(3))
    assert (
        run_rounds(node, FakeChannels(n2=(10, SAME_HISTORY), n3=(12, DIVERGED_HISTORY)), rounds=5)
        == [True] * 5
    )
    assert not node.faults
    assert [record.getMessage() for record in caplog.records] == ["A member's history has diverged"]


def test_repeated_inconclusive_rounds_stop_the_node():
    node = FakeNode(member(2), member(3))
    channels = FakeChannels(n3=(10, DIVERGED_HISTORY))
    assert run_rounds(node, channels, rounds=INCONCLUSIVE_ROUNDS_MAX - 1) == [False] * (
        INCONCLUSIVE_ROUNDS_MAX - 1
    )
    assert not node.faults
    run_rounds(node, channels, rounds=INCONCLUSIVE_ROUNDS_MAX)
    assert len(node.faults) == 1
    assert node.diverged_at is None  # The peer may be the one that is wrong.


def test_conclusive_round_resets_the_inconclusive_count():
    node, channels = FakeNode(member(2), member(3)), FakeChannels(n3=(10, DIVERGED_HISTORY))
    check = DivergenceCheck(node, channels, 10)

    async def rounds():
        for _ in range(INCONCLUSIVE_ROUNDS_MAX):
            for _ in range(INCONCLUSIVE_ROUNDS_MAX - 1):
                assert not await check.round()
            channels.nodes["n2"] = (10, SAME_HISTORY)
            assert await check.round()
            del channels.nodes["n2"]

    asyncio.run(rounds())
    assert not node.faults


def test_silent_non_voting_and_foreign_nodes_are_ignored():
    silent = FakeNode(member(2), member(3))
    assert run_rounds(silent, FakeChannels()) == [False]
    assert not silent.confirmations
    joining = FakeNode(member(2), member(3), member(4, voter=False))
    assert run_rounds(
        joining,
        FakeChannels(n2=(10, SAME_HISTORY), n3=(10, SAME_HISTORY), n4=(10, DIVERGED_HISTORY)),
    ) == [True]
    moved = FakeNode(member(2), member(3, address=""), member(4, address="n2:1"))
    assert run_rounds(moved, FakeChannels(n2=(10, OTHER_CLUSTER), n3=(10, DIVERGED_HISTORY))) == [
        False
    ]
    for node in (silent, joining, moved):
        assert not node.faults


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.SERVING])
def test_node_that_is_not_serving_skips_the_check(phase):
    channels = FakeChannels(n2=(10, DIVERGED_HISTORY), n3=(10, DIVERGED_HISTORY))
    assert run_rounds(FakeNode(member(2), member(3), phase=phase), channels) == [False]
    assert not channels.requests


def test_single_node_makes_no_calls():
    channels = FakeChannels()
    assert run_rounds(FakeNode(), channels) == [True]
    assert not channels.requests


LOCAL_HASH, OTHER_HASH = b"\x01" * 32, b"\x02" * 32


def agrees(name="n2", commit_ts=10):
    return PeerChain(name, f"{name}:1", commit_ts, LOCAL_HASH, LOCAL_HASH)


def differs(name="n3", commit_ts=10):
    return PeerChain(name, f"{name}:1", commit_ts, OTHER_HASH, LOCAL_HASH)


@pytest.mark.parametrize(
    ("voters", "reports", "verdict"),
    [
        (1, [], Verdict.CONSISTENT),
        (3, [], Verdict.CONSISTENT),
        (3, [agrees()], Verdict.CONSISTENT),
        (3, [agrees(), agrees("n3")], Verdict.CONSISTENT),
        # Of three nodes, the two that agree continue and the one that differs stops.
        (3, [agrees(), differs()], Verdict.CONFIRMED),
        (3, [differs("n2"), differs()], Verdict.DIVERGED),
        # The third node does not respond, so neither history has a quorum yet.
        (3, [differs()], Verdict.INCONCLUSIVE),
        # With two nodes it is unknown which is right, so neither may continue.
        (2, [differs()], Verdict.DIVERGED),
        (5, [agrees(), agrees("n3"), differs("n4"), differs("n5")], Verdict.CONFIRMED),
        (5, [agrees(), differs("n3"), differs("n4"), differs("n5")], Verdict.DIVERGED),
        (5, [agrees(), differs("n3"), differs("n4")], Verdict.INCONCLUSIVE),
        (4, [agrees(), differs("n3"), differs("n4")], Verdict.DIVERGED),
        (4, [agrees(), agrees("n3"), differs("n4")], Verdict.CONFIRMED),
    ],
)
def test_node_continues_after_a_difference_only_with_a_quorum(voters, reports, verdict):
    assert evaluate(voters, reports) is verdict


def test_peer_lagging_behind_the_difference_confirms_nothing():
    assert evaluate(3, [agrees(commit_ts=9), differs(commit_ts=10)]) is Verdict.INCONCLUSIVE
    assert evaluate(3, [agrees(commit_ts=10), differs(commit_ts=10)]) is Verdict.CONFIRMED
    # Two peers agree up to commit 20, which does not settle the difference at commit 30.
    comparisons = [agrees(commit_ts=20), differs("n3", 10), differs("n4", 30), agrees("n5", 20)]
    assert evaluate(5, comparisons) is Verdict.INCONCLUSIVE


def test_healthy_quorum_never_stops_and_a_diverged_node_always_does():
    """However peers lag or fail, 3 of 5 nodes are correct, so their verdict is never DIVERGED."""
    for behaviors in product(("silent", "lags", "reported"), repeat=4):
        reports = [
            differs(f"n{number}")
            if number > 3
            else agrees(f"n{number}", 10 if behavior == "reported" else 5)
            for number, behavior in enumerate(behaviors, 2)
            if behavior != "silent" and (number <= 3 or behavior == "reported")
        ]
        assert evaluate(5, reports) is not Verdict.DIVERGED
    all_peers = [differs(f"n{number}") for number in range(2, 5)] + [agrees("n5")]
    assert evaluate(5, all_peers) is Verdict.DIVERGED


def test_error_names_the_commit_both_hashes_the_peers_and_the_fix():
    text = str(divergence_of("n1", 3, [differs("n3", 12), differs("n2", 10)]))
    assert "commit_ts 10" in text
    assert LOCAL_HASH.hex() in text
    assert OTHER_HASH.hex() in text
    assert "n2 at n2:1, n3 at n3:1 differ," in text
    assert "no quorum of the 3 members confirms n1" in text
    assert "remove n1 from the cluster and add a node with a new name" in text
