"""A leader is lost: how soon there is another one, when chance is kind and when it is not."""

from __future__ import annotations

from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from statehouse_cluster.disk.segment import LONG_BYTES
from statehouse_cluster.network.wire import decode
from statehouse_cluster.settings import Timing

from tests.simulation.stage import EngineStage

TIMING = Timing()
TICK_S = 0.01


@pytest.fixture
def stage():
    """Of A, B and C, C led; it is gone, and A and B notice it in the same moment."""
    stage = EngineStage("ABC")
    stage.campaign("C")
    stage.settle("ABC")
    assert stage.leads("C")
    stage.isolate("C")
    stage.wait(TIMING.election_max_s)
    for name in "AB":
        stage.nodes[name]._random = Random(name)
        stage.nodes[name]._SyncObj__raftElectionDeadline = stage.now
    yield stage
    stage.close()


def pass_time(stage):
    """Everything takes one tick to arrive, so what both do in one tick crosses on the way."""
    stage.wait(TICK_S)
    for name in "AB":
        stage._round(name)
    under_way = {pair: len(stage.queues[pair]) for pair in (("A", "B"), ("B", "A"))}
    for pair, count in under_way.items():
        stage.deliver(*pair, count)


def terms(stage):
    return {stage.nodes[name].term() for name in "AB"}


def leader_after_s(stage):
    began_s = stage.now
    while not (stage.leads("A") or stage.leads("B")):
        assert stage.now < began_s + 10 * TIMING.election_max_s
        pass_time(stage)
    return stage.now - began_s


def test_a_split_vote_does_not_cost_another_election_timeout(stage):
    lost_in = terms(stage)
    while terms(stage) == lost_in:
        pass_time(stage)
    assert not stage.leads("A")
    assert not stage.leads("B")
    assert leader_after_s(stage) < TIMING.election_min_s / 2


def test_a_candidate_waits_longer_each_time_and_never_longer_than_for_a_leader(stage):
    candidate = stage.nodes["A"]
    waits_s = []
    for _ in range(12):
        stage.campaign("A")
        waits_s.append(candidate._SyncObj__raftElectionDeadline - stage.now)
    assert waits_s[0] < waits_s[1] < waits_s[2]
    assert max(waits_s) <= TIMING.election_max_s
    assert waits_s[-1] >= TIMING.election_min_s


def test_a_leader_that_is_heard_ends_a_candidates_haste(stage):
    leader_after_s(stage)
    stage.settle("AB")
    follower = next(stage.nodes[name] for name in "AB" if not stage.leads(name))
    assert follower._SyncObj__generateRaftTimeout() >= TIMING.election_min_s
    assert follower._elections_without_leader == 0


def test_a_follower_that_was_busy_reads_what_waits_before_it_campaigns():
    """Its disk took seconds, and its leader's heartbeats wait in the socket."""
    stage = EngineStage("ABC")
    stage.campaign("A")
    stage.settle("ABC")
    stage.beat("A")
    assert stage.queues["A", "B"]
    follower = stage.nodes["B"]
    follower._poller = SimpleNamespace(poll=lambda timeout_s: stage.deliver("A", "B"))
    follower._SyncObj__raftElectionDeadline = stage.now + TIMING.election_max_s
    stage.wait(10 * TIMING.election_max_s)
    follower.step(0.0)
    sent = [decode(message)["type"] for message in stage.queues["B", "C"]]
    stage.close()
    assert sent == []
    assert follower.leader_name() == "A"


@pytest.fixture
def led():
    """Of A, B and C, led by A."""
    stage = EngineStage("ABC", batch_bytes=4 * LONG_BYTES)
    stage.campaign("A")
    stage.settle("ABC")
    yield stage
    stage.close()


def write_long(stage, name, meanwhile):
    """A round whose disk takes longer than an election; `meanwhile` runs before each poll."""
    engine = stage.nodes[name]

    def offload(work, attend):
        ends_at, attends = stage.now + 1.7 * TIMING.election_min_s, True
        while stage.now < ends_at:
            stage.wait(TIMING.heartbeat_s)
            if attends:
                meanwhile()
                attends = attend()
        work()

    engine.log.journal.run_long = partial(engine._await_disk, offload)
    engine.step(0.0)


def test_a_follower_hears_its_leader_while_its_disk_writes(led):
    follower = led.nodes["B"]
    led.write("A", "x" * LONG_BYTES)
    led.tick("A")
    while led.queues["A", "B"]:
        follower.received("A", decode(led.queues["A", "B"].popleft()))

    def hear():
        led.tick("A")
        while led.queues["A", "B"]:
            follower._peek("A", decode(led.queues["A", "B"].popleft()))

    led.queues["B", "A"].clear()
    write_long(led, "B", hear)
    assert [decode(message)["type"] for message in led.queues["B", "C"]] == []
    assert follower.has_live_leader()
    # The leader hears it, too, and need not give up.
    answers = [decode(message) for message in led.queues["B", "A"]]
    assert [answer["success"] for answer in answers[:4]] == [False] * 4


def test_a_leader_is_heard_while_its_disk_writes(led):
    led.write("A", "x" * LONG_BYTES)
    heard_at = []

    def hear():
        if led.queues["A", "B"]:
            heard_at.append(led.now)
            led.queues["A", "B"].clear()

    write_long(led, "A", hear)
    assert len(heard_at) >= 4


def test_a_new_cluster_of_one_has_a_leader_at_once_and_after_a_restart_waits_for_others():
    stage = EngineStage("A")
    try:
        stage._round("A")
        assert stage.leads("A")
        stage.restart("A")
        stage.wait(TIMING.election_min_s * 0.9)
        stage._round("A")
        assert not stage.leads("A")
        stage.wait(TIMING.election_max_s)
        stage._round("A")
        assert stage.leads("A")
    finally:
        stage.close()
