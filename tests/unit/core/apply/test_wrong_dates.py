"""TTLs count by the clock while the last commit is dated after it, whichever of them is wrong."""

import pytest
from statehouse_server.core.feature_levels import TTL_CLOCK_LEVEL

from tests.oracle.writing import touch, write
from tests.unit.core.apply.timed_log import DAY_US, HOUR_US, SECOND_US, TimedLog


@pytest.fixture
def log():
    log = TimedLog()
    log.commit(write("first", agent="b"))
    yield log
    log.check_one_batch_gives_the_same_rows()


def commit_ahead(log, ahead_us, *operations):
    log.clock_us += ahead_us
    log.commit(write("date", agent="b"), *operations)
    log.clock_us -= ahead_us


def check_expiry(log, after_us, agent="a"):
    log.advance(after_us - 1)
    assert log.keys(agent) == ["k"]
    log.advance(1)
    assert log.keys(agent) == []


def test_a_ttl_ends_on_time_after_a_commit_in_the_future(log):
    commit_ahead(log, 100 * DAY_US)
    log.commit(write("k", ttl_us=HOUR_US))
    check_expiry(log, HOUR_US)


def test_a_ttl_from_before_that_commit_ends_on_time(log):
    log.commit(write("k", ttl_us=HOUR_US))
    commit_ahead(log, 100 * DAY_US)
    log.report(log.store.view().timers.expiries())
    check_expiry(log, HOUR_US)


def test_a_touch_restarts_it_by_the_clock(log):
    commit_ahead(log, 100 * DAY_US)
    log.commit(write("k", ttl_us=HOUR_US))
    log.advance(HOUR_US // 2)
    log.commit(touch("k"))
    check_expiry(log, HOUR_US)


def test_the_ttls_that_started_at_the_wrong_date_restart_once_it_is_corrected(log):
    commit_ahead(log, 100 * DAY_US, *[write("k", agent=name, ttl_us=HOUR_US) for name in "acdef"])
    log.clock_us += 100 * DAY_US
    log.fork("a", "fork")
    log.advance(-100 * DAY_US)
    check_expiry(log, HOUR_US, "fork")
    assert [log.keys(name) for name in "acdef"] == [[]] * 5


def test_a_ttl_that_outlasts_the_wrong_date_ends_on_time(log):
    commit_ahead(log, HOUR_US)
    log.commit(write("k", ttl_us=2 * HOUR_US))
    log.advance(HOUR_US - 20 * SECOND_US)
    for _ in range(20):
        log.advance(SECOND_US)
    check_expiry(log, HOUR_US)


@pytest.mark.parametrize("idle_us", [0, 60 * DAY_US])
@pytest.mark.parametrize("behind_us", [HOUR_US, 365 * DAY_US])
@pytest.mark.parametrize("use", ["write", "touch", "fork"])
def test_a_clock_that_was_behind_ends_no_ttl_early(log, use, behind_us, idle_us):
    """The last commit is `idle_us` old, so its time is no substitute for the clock either."""
    log.commit(write("k", ttl_us=90 * DAY_US))
    log.clock_us -= behind_us
    if use == "fork":
        log.fork("a", "f")
    else:
        log.commit(touch("k") if use == "touch" else write("k", ttl_us=90 * DAY_US))
    log.advance()
    log.advance(behind_us + idle_us)
    check_expiry(log, 90 * DAY_US, "f" if use == "fork" else "a")


def test_at_an_earlier_level_a_ttl_counts_by_the_log_until_the_upgrade(log):
    log.level, log.entries, log.store = TTL_CLOCK_LEVEL - 1, [], TimedLog().store
    commit_ahead(log, 100 * DAY_US)
    log.commit(write("k", ttl_us=HOUR_US))
    (expiry,) = log.store.view().timers.expiries()
    assert expiry.number == log.clock_us + 100 * DAY_US + HOUR_US
    log.level = TTL_CLOCK_LEVEL
    log.advance()
    check_expiry(log, HOUR_US)
