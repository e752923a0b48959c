"""Pins last as long as a rule needs them, and never make a trimmed point look complete."""

import pytest
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.feature_levels import PINS_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.core.system_records import Fork, Label, Removal, Rule

from tests.oracle import writing
from tests.oracle.writing import system_operation, write
from tests.unit.storage.timed_history import HOUR_US

LONG_US = 100 * HOUR_US
LONG_RULE = Rule("", "", duration_us=LONG_US)
HEARTBEAT_RULE = Rule("", "heartbeat", versions=1)


def read(history, agent, at=None):
    with history.view() as view:
        return view.get("default", agent, "k", at=at).value


def write_replaced_state(history, *rules):
    """Sets the rules, and returns a point whose values have all been replaced."""
    for rule in rules:
        history.commit(system_operation(rule))
    history.commit(write("k", agent="target"))
    point = history.commit(write("k", b"1"), write("heartbeat", b"1"))
    history.commit(write("k", b"2"), write("heartbeat", b"2"))
    return point


def remove_old_fork(history, *rules):
    """Returns the last point of a fork that was removed two hours ago."""
    point = write_replaced_state(history, *rules)
    history.commit(system_operation(Fork("a", point), agent="f"))
    history.trim(after_us=2 * LONG_US)
    last = history.commit(write("own", agent="f"))
    history.commit(system_operation(Removal(), agent="f"))
    history.trim()
    return last


def merge_label(point):
    return system_operation(Label("merged/a", point), agent="target")


def test_a_shorter_rule_for_other_keys_does_not_release_a_removed_fork(history):
    last = remove_old_fork(history, LONG_RULE, HEARTBEAT_RULE)
    assert read(history, "f", last) == b"1"

    history.trim(after_us=LONG_US)
    with pytest.raises(RequestError, match="no longer kept"):
        read(history, "f", last)
    assert history.rows(Table.PINS) == 0


@pytest.mark.parametrize(
    "other_rule", [LONG_RULE, Rule("a", "keep/"), Rule("another", "", duration_us=LONG_US)]
)
def test_a_rule_that_trims_no_key_of_the_parent_does_not_prolong_a_pin(history, other_rule):
    remove_old_fork(history, Rule("a", "", versions=1), other_rule)
    assert history.rows(Table.PINS) == 0


def test_a_merge_label_at_a_trimmed_point_admits_no_fork_or_label(history):
    point = write_replaced_state(history, HEARTBEAT_RULE)
    history.trim()
    fork, label = system_operation(Fork("a", point), agent="f"), system_operation(Label("l", point))
    set_twice_and_deleted = point, point, 0
    for base in set_twice_and_deleted:
        history.commit(merge_label(base))
        assert history.rejected(fork).reason == Reason.TRIMMED
        assert history.rejected(label).reason == Reason.TRIMMED


def test_a_merge_label_in_the_same_log_entry_admits_no_fork(history):
    point = write_replaced_state(history, HEARTBEAT_RULE)
    history.trim()
    merge = history.writer.submit(merge_label(point))
    fork = history.writer.submit(system_operation(Fork("a", point), agent="f"))
    merged, forked = history.store.commit(merge, fork, at_us=history.now_us)
    assert merged.commit_ts
    assert forked.reason == Reason.TRIMMED


def test_a_merge_label_at_a_trimmed_point_keeps_the_remaining_keys(history):
    point = write_replaced_state(history, LONG_RULE, HEARTBEAT_RULE)
    history.trim()
    history.commit(merge_label(point))
    history.trim(after_us=2 * LONG_US)
    assert read(history, "a", point) == b"1"


def test_a_complete_merge_base_can_be_forked(history):
    point = write_replaced_state(history, Rule(versions=1))
    history.commit(merge_label(point))
    history.commit(write("k", b"3"))
    history.trim()
    history.commit(merge_label(point))
    history.commit(system_operation(Fork("a", point), agent="f"))
    assert read(history, "f") == b"1"


class TestEarlierLevel:
    """Until the level rises, a replica must apply entries as 0.9.0 does."""

    @pytest.fixture(autouse=True)
    def earlier_level(self, monkeypatch):
        monkeypatch.setattr(writing, "FEATURE_LEVEL", PINS_LEVEL - 1)

    def test_the_shortest_rule_releases_a_removed_fork(self, history):
        remove_old_fork(history, LONG_RULE, HEARTBEAT_RULE)
        assert history.rows(Table.PINS) == 0

    def test_the_pin_of_a_merge_label_is_not_marked(self, history):
        point = write_replaced_state(history, HEARTBEAT_RULE)
        history.trim()
        history.commit(merge_label(point))
        history.commit(system_operation(Fork("a", point), agent="f"))
        assert {len(row) for row in history.store.tables()[Table.PINS].values()} == {8}
