"""Which clocks outvote the leader's. The integration test of clock accidents has the effects."""

import pytest
from statehouse_cluster.interfaces import ClockOffset
from statehouse_server.node.clock import correction_s, skew_problem

VOTERS = ["n1", "n2", "n3"]
MONTH_S = 30 * 86_400.0


def offset(ahead_s, *, delay_s=0.0):
    """What the leader measures of a clock, if the response takes `delay_s`."""
    return ClockOffset(ahead_s - delay_s, ahead_s)


def test_leader_clock_must_be_close_to_a_quorum():
    assert skew_problem("n1", VOTERS, {"n2": offset(4.9), "n3": offset(-3600.0)}) == ""
    assert skew_problem("n1", ["n1"], {}) == ""
    assert skew_problem("n1", VOTERS, {"n2": offset(0, delay_s=9)}) == ""
    fault = skew_problem("n1", VOTERS, {"n2": offset(-7.25)})
    assert "n2 is -7.2 s away, n3 does not respond" in fault


CORRECTIONS = {
    "far ahead of both": (3, [offset(-MONTH_S), offset(-MONTH_S)], -MONTH_S),
    "far behind both": (3, [offset(MONTH_S), offset(MONTH_S)], MONTH_S),
    "seconds ahead of both": (3, [offset(-7), offset(-8)], -7),
    "seconds behind both": (3, [offset(7), offset(8)], 8),
    "close enough": (3, [offset(4), offset(4)], 0),
    "one follower is wrong": (3, [offset(-MONTH_S), offset(0)], 0),
    "both followers are slow": (3, [offset(0, delay_s=9), offset(0, delay_s=9)], 0),
    "ahead, and one is slow": (3, [offset(-60, delay_s=9), offset(-60)], -60),
    "all three differ": (3, [offset(60), offset(600)], 0),
    "a minute ahead of the only one that responds": (3, [offset(-60)], 0),
    "far ahead of the only one that responds": (3, [offset(-MONTH_S)], -MONTH_S),
    "far behind the only one that responds": (3, [offset(MONTH_S)], 0),
    "two of five are no majority": (5, [offset(60), offset(60)], 0),
    "three of five are": (5, [offset(60), offset(0), offset(60), offset(60)], 60),
    "two of four are not": (4, [offset(60), offset(0), offset(60)], 0),
    "alone": (1, [], 0),
}


@pytest.mark.parametrize("name", CORRECTIONS)
def test_only_a_majority_outvotes_the_leader(name):
    voter_count, offsets, expected_s = CORRECTIONS[name]
    assert correction_s(offsets, voter_count) == expected_s
