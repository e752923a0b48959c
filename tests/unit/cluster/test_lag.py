"""Lag is measured in time."""

import math

from statehouse_cluster.lag import LagTimer


def test_member_that_is_always_slightly_behind_does_not_lag():
    timer = LagTimer(5, is_lagging=False)
    assert not any(timer.is_lagging(1000 * now, 1000 * (now + 2), now) for now in range(60))


def test_member_that_misses_one_entry_lags_until_it_has_it():
    timer = LagTimer(5, is_lagging=False)
    assert [timer.is_lagging(7, 8, now) for now in (0, 5, 6)] == [False, False, True]
    assert not timer.is_lagging(8, 8, 7)


def test_member_lags_until_it_reaches_a_target_in_time():
    timer = LagTimer(5, is_lagging=True)
    steps = [(0, math.inf, 0), (0, 100, 1), (100, 150, 20), (150, 151, 22)]
    assert [timer.is_lagging(*step) for step in steps] == [True, True, True, False]


def test_member_lags_when_it_stops_hearing_from_the_leader():
    timer = LagTimer(5, is_lagging=True)
    steps = [(9, 9, 0), (9, math.inf, 1), (9, math.inf, 7), (9, 9, 8)]
    assert [timer.is_lagging(*step) for step in steps] == [False, False, True, False]
