"""A node whose journal was deleted restarts with all that it has acknowledged, or not at all."""

import os
from contextlib import closing, suppress
from pathlib import Path

import pytest
from statehouse_cluster import restart_check
from statehouse_cluster.disk.entries import APPLICATION
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import FileLostError
from statehouse_cluster.interfaces import Position, entry_digest
from statehouse_cluster.recovery import check_applied
from statehouse_cluster.restart_check import FilesLostError, RestartCheck

APPLIED, LAST = 12, 30


def payload(index: int) -> bytes:
    return APPLICATION + b"entry %d" % index


class Machine:
    """A state that has applied only part of the log."""

    def __init__(self) -> None:
        self.is_saved = False
        self.failure: BaseException | None = None

    def position(self) -> Position:
        return Position(APPLIED, 1)

    def digest(self) -> int:
        return entry_digest(payload(APPLIED)[1:])

    def lost_files(self) -> list[Path]:
        return []

    def save(self) -> None:
        if self.failure:
            raise self.failure
        self.is_saved = True


class Member:
    """A member with a vote, and a log of several segments."""

    def __init__(self, path: Path) -> None:
        self.directory = DataDirectory.open(path)
        self.identity = self.directory.identify("n1")
        self.machine = Machine()
        self.journal = self.open_journal()
        self.journal.set_term_and_vote(1, "n2")
        for index in range(1, LAST + 1):
            self.journal.append(payload(index), index, 1)
            self.journal.flush()
        self.segments = sorted(self.directory.journal.glob("*.log"))

    def open_journal(self) -> Journal:
        return Journal(self.directory.journal, RealFiles(), segment_bytes=400, report=print)

    def check(self) -> RestartCheck:
        return RestartCheck(self.directory, self.journal, self.machine)

    def save(self) -> str:
        with pytest.raises(FilesLostError) as raised:
            self.check().save_if_files_are_lost(self.identity)
        return str(raised.value)


@pytest.fixture
def member(tmp_path, monkeypatch):
    monkeypatch.setattr(restart_check, "_SETTLE_S", 0)
    member = Member(tmp_path / "data")
    yield member
    member.journal.close()
    member.directory.close()


def empty(path: Path) -> None:
    os.truncate(path, 0)


def rotate(path: Path) -> None:
    path.rename(f"{path}.1")
    path.touch()


@pytest.mark.parametrize("damage", [Path.unlink, empty, rotate])
@pytest.mark.parametrize("which", [slice(None), slice(0, 1), slice(2, 3), slice(-1, None)])
def test_vote_and_entries_that_are_not_applied_yet_survive(member, damage, which):
    for segment in member.segments[which]:
        damage(segment)
    (member.directory.journal / "vote").unlink()
    with pytest.raises(FileLostError):
        member.check().run_if_due(0.0)

    assert "nothing is lost" in member.save()
    assert member.machine.is_saved
    assert member.directory.load() == member.identity
    with closing(member.open_journal()) as journal:
        check_applied(journal, member.machine.position(), member.machine.digest())
        assert (journal.term, journal.vote, journal.last_index) == (1, "n2", LAST)
        kept = [entry.payload for entry in journal.view(APPLIED + 1, LAST + 1)]
        assert kept == [payload(index) for index in range(APPLIED + 1, LAST + 1)]


@pytest.mark.parametrize("damage", [Path.unlink, empty, rotate])
def test_no_entry_is_flushed_into_a_lost_segment(member, damage):
    damage(member.segments[-1])
    member.journal.append(payload(LAST + 1), LAST + 1, 1)
    with pytest.raises(FileLostError):
        member.journal.flush()
    member.save()
    assert member.journal.last_index == LAST


@pytest.mark.parametrize("damage", [Path.unlink, rotate])
def test_entries_flushed_between_two_checks_are_saved(member, damage):
    journal, last = member.journal, LAST + 1
    journal.presence_check_interval_s = 3600
    journal.append(payload(last), last, 1)
    journal.flush()
    damage(sorted(member.directory.journal.glob("*.log"))[-1])
    with suppress(FileLostError):  # At the latest when the segment is full.
        for index in range(last + 1, last + 100):
            journal.append(payload(index), index, 1)
            journal.flush()
            last = index

    assert LAST + 1 < last < LAST + 50
    assert "nothing is lost" in member.save()
    with closing(member.open_journal()) as saved:
        kept = [entry.payload for entry in saved.view(APPLIED + 1, saved.last_index + 1)]
    assert kept == [payload(index) for index in range(APPLIED + 1, last + 1)]


def test_segment_that_was_emptied_just_before_a_write_is_lost(member):
    segment = member.segments[-1]
    size_bytes = segment.stat().st_size
    empty(segment)
    os.truncate(segment, size_bytes)
    assert "nothing is lost" in member.save()


def test_member_may_not_start_if_an_entry_is_gone_for_good(member):
    member.journal.close()
    member.journal = member.open_journal()  # Its cache is empty.
    for segment in member.segments[-2:]:
        segment.unlink()
    assert "Its state was saved, but its journal was not" in member.save()
    assert "its journal is lost" in member.directory.load().stale_reason


def test_member_may_not_start_with_a_shorter_log_after_a_crash_while_saving(member):
    member.segments[-1].unlink()
    member.machine.failure = SystemExit()
    with pytest.raises(SystemExit):
        member.save()
    assert "its journal is lost" in member.directory.load().stale_reason


def test_log_is_not_shortened_unless_the_state_was_saved(member):
    member.segments[-1].unlink()
    member.machine.failure = OSError("the disk is full")
    assert "could not be saved: the disk is full" in member.save()
    assert sorted(member.directory.journal.glob("*.log")) == member.segments[:-1]


def test_segment_of_another_copy_is_left_alone(member):
    segment = member.segments[-1]
    content = segment.read_bytes()
    segment.unlink()
    segment.write_bytes(content)
    assert "nothing was written" in member.save()
    assert not member.machine.is_saved
    assert sorted(member.directory.journal.glob("*.log")) == member.segments


def test_journals_own_deletions_are_no_loss(member):
    journal = member.journal
    for change in (
        lambda: journal.compact_to(APPLIED),
        lambda: journal.truncate_from(20),
        journal.begin_segment,
        lambda: journal.reset(40, 1),
    ):
        change()
        assert journal.lost_files() == []
