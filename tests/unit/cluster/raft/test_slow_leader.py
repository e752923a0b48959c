"""A leader with a slow disk transfers leadership."""

import pytest
from statehouse_cluster.raft.slow_leader import SlowLeaderDetector
from statehouse_cluster.settings import Timing


def transfers(syncs_s, acks_s, *, seconds=100, entries_behind=0):
    """Return (time, successors) of each transfer by a leader of three that writes every second."""
    detector, result = SlowLeaderDetector(Timing()), []
    for now in range(seconds):
        sync_s = syncs_s[now % len(syncs_s)]
        detector.sync_started(now + 1, now)
        for name, ack_s in acks_s.items():
            if ack_s <= sync_s:
                detector.acknowledged(name, now + 1 - entries_behind, now + ack_s)
        detector.sync_finished(2, now + sync_s)
        if successors := detector.take_successors():
            result.append((now, successors))
    return result


def test_slow_leader_transfers_leadership_with_exponential_backoff():
    expected = [(now, ["n3", "n2"]) for now in (10, 31, 72)]
    assert transfers([0.5], {"n3": 0.01, "n2": 0.02}) == expected


@pytest.mark.parametrize(
    ("syncs_s", "acks_s"),
    [
        pytest.param([0.5], {"n2": 0.4, "n3": 0.45}, id="all disks are slow"),
        pytest.param([0.5], {"n2": 0.01}, id="a quorum would still need a slow disk"),
        pytest.param([0.02], {"n2": 0.001, "n3": 0.001}, id="slower, but fast enough"),
        pytest.param([0.5] * 8 + [0.01], {"n2": 0.01, "n3": 0.01}, id="bursts"),
    ],
)
def test_leader_stays(syncs_s, acks_s):
    assert transfers(syncs_s, acks_s) == []


def test_acknowledgements_of_earlier_entries_prove_nothing():
    assert transfers([0.5], {"n2": 0.01, "n3": 0.01}, entries_behind=1) == []
