"""A value with a TTL expires in a fork too."""

import pytest
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason
from statehouse_server.core.feature_levels import FORK_EXPIRY_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import Removal, Rule

from tests.oracle.writing import add, attach, delete, system_operation, touch, write
from tests.unit.core.apply.timed_log import DAY_US, HOUR_US, SECOND_US, TimedLog

OLD_LEVEL = FORK_EXPIRY_LEVEL - 1


@pytest.fixture
def log(monkeypatch):  # Patched limits must outlast the last check.
    log = TimedLog()
    yield log
    log.check_one_batch_gives_the_same_rows()


def check_expiry(log, agent, after_us, remaining=()):
    log.advance(after_us - 1)
    assert "k" in log.keys(agent)
    log.advance(1)
    assert log.keys(agent) == list(remaining)


def test_a_ttl_counts_from_the_fork_however_late_its_job_runs(log):
    log.commit(write("k", ttl_us=HOUR_US), write("name"))
    log.clock_us += HOUR_US // 2
    log.fork("a", "f")
    check_expiry(log, "f", HOUR_US, ["name"])
    assert log.store.count(Table.EXPIRIES) == 0


@pytest.mark.parametrize("level", [OLD_LEVEL, FORK_EXPIRY_LEVEL])
@pytest.mark.parametrize("later", [None, write("k"), delete("k"), system_operation(Removal())])
def test_a_fork_of_the_past_has_the_ttl_that_the_value_had_then(log, later, level):
    log.level = level
    point = log.commit(write("k", ttl_us=HOUR_US), write("name")).commit_ts
    log.commit(write("name", ttl_us=SECOND_US))
    if later:
        log.commit(later)
    log.advance(DAY_US)
    log.level = FORK_EXPIRY_LEVEL
    log.fork("a", "f", point)
    check_expiry(log, "f", HOUR_US, ["name"])


def test_a_fork_of_a_fork_inherits_the_ttls_of_both_ancestors(log):
    log.commit(write("k", ttl_us=HOUR_US), write("kept", ttl_us=HOUR_US))
    log.fork("a", "f")
    log.commit(write("j", agent="f", ttl_us=SECOND_US), write("kept", agent="f"))
    log.fork("f", "g")
    check_expiry(log, "g", HOUR_US, ["kept"])


def test_a_fork_of_an_earlier_level_and_its_forks_keep_their_values(log):
    log.level = OLD_LEVEL
    log.commit(write("k", ttl_us=HOUR_US))
    log.fork("a", "old")
    log.level = FORK_EXPIRY_LEVEL
    log.commit(write("own", agent="old", ttl_us=HOUR_US))
    log.fork("old", "new")
    assert log.commit(touch("k", agent="old"), touch("k", agent="new")).versions == (0, 0)
    log.advance(DAY_US)
    assert [log.keys(agent) for agent in ("a", "old", "new")] == [[], ["k"], ["k"]]


@pytest.mark.parametrize("has_job_run", [False, True])
class TestUseInTheFork:
    @pytest.fixture(autouse=True)
    def half_expired(self, log, has_job_run):
        log.commit(write("k", ttl_us=HOUR_US))
        log.fork("a", "f")
        log.clock_us += HOUR_US // 2
        if has_job_run:
            log.advance()

    def test_a_touch_restarts_the_ttl_there_only(self, log):
        assert log.commit(touch("k", agent="f")).versions == (1,)
        log.advance(HOUR_US // 2)
        assert log.keys("a") == []
        check_expiry(log, "f", HOUR_US // 2)

    def test_a_touch_in_the_parent_does_not_reach_it(self, log):
        log.commit(touch("k"))
        check_expiry(log, "f", HOUR_US // 2)
        assert log.keys("a") == ["k"]

    @pytest.mark.parametrize("use", [add("k", 1, agent="f"), attach("k", b"1", b"x", agent="f")])
    def test_an_increment_or_an_attach_keeps_the_expiry(self, log, use):
        log.commit(use)
        check_expiry(log, "f", HOUR_US // 2)

    def test_a_write_without_a_ttl_cancels_it(self, log):
        log.commit(write("k", agent="f"))
        log.advance(DAY_US)
        assert log.keys("f") == ["k"]

    @pytest.mark.parametrize("name", ["a", "f"])
    def test_a_fork_under_a_reused_name_gets_its_own_ttl(self, log, name):
        log.commit(system_operation(Removal(), agent=name))
        log.fork("a", name, 1)
        check_expiry(log, name, HOUR_US)


def test_a_job_takes_bounded_steps_over_only_the_keys_that_had_a_ttl(log, monkeypatch):
    monkeypatch.setattr(limits, "FORK_TTL_ROWS_MAX", 4)
    log.commit(*[write(f"plain/{number:02}") for number in range(40)])
    log.commit(*[write(f"k/{number}", ttl_us=HOUR_US) for number in range(10)])
    log.fork("a", "f")
    started = []
    while due := log.due():
        log.report(due)
        started.append(sum(b"f\0\1k/" in key for key in log.store.rows.tables[Table.TTLS]))
    assert started == [4, 8, 10]


def test_a_commit_that_would_read_too_many_events_can_be_retried(log, monkeypatch):
    monkeypatch.setattr(limits, "STEP_BYTES_MAX", 1)
    log.commit(write("j", ttl_us=HOUR_US))
    log.commit(write("k", ttl_us=HOUR_US))
    log.fork("a", "f")
    submission = log.writer.submit(add("j", 1, agent="f"), add("k", 1, agent="f"))
    assert log.apply(submission)[0].reason == Reason.OVERLOADED
    assert isinstance(log.apply(submission)[0], Committed)
    check_expiry(log, "f", HOUR_US)


def test_retention_frees_the_names_of_a_removed_agents_expired_keys(log):
    log.commit(system_operation(Rule("", "", 1, 0)))
    log.commit(write("k", ttl_us=HOUR_US))
    log.fork("a", "f")
    log.advance()
    for agent in "fa":
        log.commit(system_operation(Removal(), agent=agent))
    log.advance(DAY_US)
    assert log.store.count(Table.TTLS) == 1
    log.commit(write("other", agent="b"))
    for _ in range(6):
        log.apply(trims=True)
    assert log.store.count(Table.TTLS) == 0
