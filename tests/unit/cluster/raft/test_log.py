"""The log interface that pysyncobj uses: positions, membership entries and forbidden operations."""

from pathlib import Path

import pytest
from statehouse_cluster.disk.entries import APPLICATION
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.raft.log import MEMBERSHIP, RaftLog, SafetyViolationError

from tests.simulation.files import SimulatedFiles


@pytest.fixture
def journal():
    return Journal(
        Path("/disk/journal"), SimulatedFiles(), segment_bytes=100, report=lambda line: None
    )


@pytest.fixture
def committed():
    return [0]


@pytest.fixture
def log(journal, committed):
    log = RaftLog(journal, lambda: committed[0])
    log.add(APPLICATION + b"one", 1, 1)
    log.add(MEMBERSHIP + b"two", 2, 1)
    log.add(APPLICATION + b"three", 3, 2)
    log.add(MEMBERSHIP + b"four", 4, 2)
    return log


def test_positions_count_from_the_first_entry(log):
    assert len(log) == 5
    assert log[0] == (b"\x01", 0, 0)
    assert log[-1] == (MEMBERSHIP + b"four", 4, 2)
    assert [entry.index for entry in log[2:]] == [2, 3, 4]
    assert [entry.index for entry in log[2:4]] == [2, 3]
    assert not log[5:]
    assert not log[9:2]


def test_compaction_shifts_positions_but_not_indexes(log):
    log.flush()
    log.add(APPLICATION + b"five", 5, 2)
    log.flush()
    log.compact(5)
    assert log.first_index == 5
    assert log[0] == (APPLICATION + b"five", 5, 2)
    assert log.last_position == (2, 5)
    assert log.changes_above(0) == []


def test_slice_with_a_step_is_rejected(log):
    with pytest.raises(SafetyViolationError, match="step 2"):
        log[::2]


def test_contains_compares_index_and_term(log):
    assert log.contains(3, 2)
    assert not log.contains(3, 1)
    assert not log.contains(9, 2)


def test_changes_are_found_without_reading_the_log(log):
    assert log.changes_above(0) == [b"two", b"four"]
    assert log.changes_above(2) == [b"four"]
    assert log.changes_above(4) == []


def test_truncation_removes_membership_changes(log):
    epoch = log.changes_epoch
    log.deleteEntriesFrom(3)
    assert log.changes_above(0) == [b"two"]
    assert log.changes_epoch == epoch + 1
    log.deleteEntriesFrom(2)
    log.deleteEntriesFrom(1)
    assert log.changes_above(0) == []
    assert log.last_index == 0


def test_changes_are_indexed_at_startup(log, journal):
    log.flush()
    reopened = RaftLog(journal, lambda: 0)
    assert reopened.changes_above(0) == [b"two", b"four"]


def test_a_reset_leaves_one_base_and_no_changes(log):
    log.reset(9, 3, 0)
    assert len(log) == 1
    assert log.last_position == (3, 9)
    assert log.changes_above(0) == []


@pytest.mark.parametrize("position", [2, 3])
def test_committed_entries_are_never_truncated(log, committed, position):
    committed[0] = 3
    with pytest.raises(SafetyViolationError, match="entry 3 is committed"):
        log.deleteEntriesFrom(position)
    assert log.last_index == 4
    log.deleteEntriesFrom(4)
    assert log.last_index == 3


def test_library_cannot_compact_or_clear_the_log(log):
    with pytest.raises(SafetyViolationError):
        log.deleteEntriesTo(1)
    with pytest.raises(SafetyViolationError):
        log.clear()


def test_commit_index_comes_from_the_node_and_is_not_stored(log, committed):
    log.setRaftCommitIndex(4)
    assert log.getRaftCommitIndex() == 0
    committed[0] = 2
    assert log.getRaftCommitIndex() == 2


def test_term_and_vote_are_durable_when_set(tmp_path):
    files = RealFiles()
    journal = Journal(tmp_path / "journal", files, report=lambda line: None)
    log = RaftLog(journal, lambda: 0)
    assert (log.getCurrentTerm(), log.getVotedForNodeId()) == (0, None)
    log.setCurrentTerm(7, "n2")
    other = Journal(tmp_path / "journal", files, report=lambda line: None)
    reopened = RaftLog(other, lambda: 0)
    assert (reopened.getCurrentTerm(), reopened.getVotedForNodeId()) == (7, "n2")
    journal.close()
    other.close()


def test_library_timer_hook_does_nothing(log):
    log.onOneSecondTimer()
    assert len(log) == 5
