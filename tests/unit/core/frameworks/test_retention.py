"""Retention keeps the snapshots from which a latest checkpoint rebuilds a delta channel.

tests/frameworks checks the same with real graphs.
"""

import json

import pytest
from statehouse_server.core.errors import RequestError
from statehouse_server.core.feature_levels import COPIES_LEVEL, KEPT_CHUNKS_LEVEL, UPDATES_LEVEL
from statehouse_server.core.model import Committed, Expectation
from statehouse_server.core.system_records import Fork, Label, Removal, Rule

from tests.oracle import writing
from tests.oracle.stores import InMemory
from tests.oracle.writing import delete, entry_body, expect, system_operation, write
from tests.unit.storage.timed_history import HOUR_US, History

DELTA, PLAIN = "langgraph/channel//messages", "langgraph/channel//topic"


def put_checkpoint(history, number):
    record = {"values": {}, "metadata": {"counters_since_delta_snapshot": {"messages": [1, 1]}}}
    return history.commit(
        write(DELTA, b"%d" % number),
        write(PLAIN, b"%d" % number),
        write(f"langgraph/checkpoint//{number}", json.dumps(record).encode()),
        write("langgraph/newest/", b'"%d"' % number),
    )


@pytest.fixture
def history(tmp_path):
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    return history


def is_kept(history, agent, key, at):
    with history.view() as view:
        try:
            return view.get("default", agent, key, at=at).value is not None
        except RequestError as error:
            if "no longer kept" not in str(error):
                raise
            return False


def test_only_a_delta_channel_keeps_its_replaced_versions(history):
    first_ts, _ = put_checkpoint(history, 1), put_checkpoint(history, 2)
    history.trim()
    assert is_kept(history, "a", DELTA, first_ts)
    assert not is_kept(history, "a", PLAIN, first_ts)


@pytest.mark.parametrize("level", [UPDATES_LEVEL - 1, UPDATES_LEVEL])
@pytest.mark.parametrize("source", ["update", "input", "fork"])
def test_a_snapshot_stays_if_an_old_update_does_not_list_its_channel(
    tmp_path, monkeypatch, level, source
):
    monkeypatch.setattr(writing, "FEATURE_LEVEL", level)
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    snapshot_ts = put_checkpoint(history, 1)
    record = {"values": {"topic": []}, "metadata": {"source": source}}
    record["channel_versions"] = {"messages": 2, "topic": 2}
    update = write("langgraph/checkpoint//2", json.dumps(record).encode())
    history.commit(update, write(PLAIN, b"2"), delete(DELTA))
    history.trim()
    assert is_kept(history, "a", DELTA, snapshot_ts) == (level >= UPDATES_LEVEL)
    assert not is_kept(history, "a", PLAIN, snapshot_ts)


@pytest.mark.parametrize("level", [COPIES_LEVEL - 1, COPIES_LEVEL])
def test_a_copy_keeps_every_version_that_it_inherits(tmp_path, monkeypatch, level):
    monkeypatch.setattr(writing, "FEATURE_LEVEL", level)
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    # The copy's latest checkpoint is not the one that was written last.
    latest_ts, last_ts = put_checkpoint(history, 9), put_checkpoint(history, 2)
    history.commit(system_operation(Fork("a", last_ts), agent="copy"))
    later_ts, _ = put_checkpoint(history, 3), put_checkpoint(history, 4)
    history.commit(system_operation(Removal()))
    history.trim()
    assert is_kept(history, "copy", DELTA, latest_ts)
    assert is_kept(history, "copy", PLAIN, latest_ts) == (level >= COPIES_LEVEL)
    assert not is_kept(history, "a", PLAIN, later_ts)

    history.commit(system_operation(Removal(), agent="copy"))
    history.trim()
    assert not is_kept(history, "a", PLAIN, latest_ts)


def test_the_labels_of_earlier_savers_pin_only_until_the_level_rises(tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "FEATURE_LEVEL", COPIES_LEVEL - 1)
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    repaired_ts, chosen_ts, _ = (put_checkpoint(history, number) for number in (1, 2, 3))
    history.commit(system_operation(Label("langgraph/latest/", repaired_ts)))
    history.commit(system_operation(Label("langgraph/approved", chosen_ts)))
    history.trim()
    assert is_kept(history, "a", PLAIN, repaired_ts)

    monkeypatch.setattr(writing, "FEATURE_LEVEL", COPIES_LEVEL)
    history.trim()
    assert not is_kept(history, "a", PLAIN, repaired_ts)
    assert is_kept(history, "a", PLAIN, chosen_ts)


@pytest.mark.parametrize("level", [KEPT_CHUNKS_LEVEL - 1, KEPT_CHUNKS_LEVEL])
def test_a_commit_can_require_that_a_chunk_is_not_trimmed(tmp_path, monkeypatch, level):
    monkeypatch.setattr(writing, "FEATURE_LEVEL", level)
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    points = [put_checkpoint(history, number) for number in (1, 2, 3)]

    def holds(key, at):
        name = key.replace("langgraph/channel/", ".statehouse/kept/")
        condition = expect(name, Expectation.UNCHANGED_SINCE, at)
        submission = history.writer.submit(write("result"), preconditions=[condition])
        (result,) = history.store.commit(submission, at_us=history.now_us)
        return isinstance(result, Committed)

    assert all(holds(PLAIN, at) for at in points)
    history.trim()
    assert all(holds(DELTA, at) for at in points)
    is_checked = level >= KEPT_CHUNKS_LEVEL
    assert [holds(PLAIN, at) for at in points] == [not is_checked, not is_checked, True]


def test_a_step_spares_the_checkpoint_that_its_own_log_entry_makes_the_latest(history):
    first_ts, _ = put_checkpoint(history, 1), put_checkpoint(history, 2)
    history.now_us += 2 * HOUR_US
    history.commit(write("now", agent="other"))
    rollback = history.writer.submit(delete("langgraph/checkpoint//2"))
    history.store.apply(entry_body(rollback, at_us=history.now_us, trims=True))
    history.trim()
    assert is_kept(history, "a", PLAIN, first_ts)


def test_the_latest_checkpoint_keeps_the_values_that_an_older_branch_has_replaced(history):
    # The latest checkpoint has the highest id, and need not be the last one that was written.
    first_ts, latest_ts, branch_ts, _ = (put_checkpoint(history, number) for number in (1, 9, 2, 3))
    history.trim()
    with history.view() as view:
        assert view.get("default", "a", PLAIN, at=latest_ts).value == b"9"
        for at in (first_ts, branch_ts):
            with pytest.raises(RequestError, match="no longer kept"):
                view.get("default", "a", PLAIN, at=at)
