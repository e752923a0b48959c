"""Tests of the journal's API, on the real and the simulated file system."""

import errno
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from statehouse_cluster.disk.entries import LogEntry
from statehouse_cluster.disk.files import Files, RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import JournalFailedError

from tests.simulation.files import SimulatedFiles

BASE = LogEntry(b"\x01", 0, 0)


class JournalDirectory:
    """A journal directory, the journals opened in it, and their log lines."""

    def __init__(self, files: Files, directory: Path) -> None:
        self.files = files
        self.directory = directory
        self.reports: list[str] = []
        self.opened: list[Journal] = []

    def open(self, segment_bytes: int = 400, cache_bytes: int = 2000) -> Journal:
        journal = Journal(
            self.directory,
            self.files,
            segment_bytes=segment_bytes,
            cache_bytes=cache_bytes,
            report=self.reports.append,
        )
        self.opened.append(journal)
        return journal

    @property
    def names(self) -> list[str]:
        return self.files.list_directory(self.directory)


@pytest.fixture(params=["real", "simulated"])
def disk(request, tmp_path) -> Iterator[JournalDirectory]:
    if request.param == "simulated":
        yield JournalDirectory(SimulatedFiles(Path("/disk")), Path("/disk/journal"))
        return
    disk = JournalDirectory(RealFiles(), tmp_path / "journal")
    yield disk
    for journal in disk.opened:
        journal.close()


@pytest.fixture
def simulated() -> JournalDirectory:
    return JournalDirectory(SimulatedFiles(Path("/disk")), Path("/disk/journal"))


def entries(first: int, last: int, term: int = 1) -> list[LogEntry]:
    return [LogEntry(b"payload %d " % i + b"." * (i % 40), i, term) for i in range(first, last + 1)]


def append(journal: Journal, *rows: LogEntry) -> None:
    for row in rows:
        journal.append(*row)


def append_each(journal: Journal, *rows: LogEntry) -> None:
    """Flush after each entry, so that the journal rolls over to new segments."""
    for row in rows:
        journal.append(*row)
        journal.flush()


def content(journal: Journal) -> list[LogEntry]:
    return list(journal.view(journal.first_index, journal.last_index + 1))


def test_new_journal_has_base_entry_and_no_vote(disk):
    journal = disk.open()
    assert content(journal) == [BASE]
    assert (journal.first_index, journal.last_index) == (0, 0)
    assert (journal.term, journal.vote) == (0, None)
    assert (len(journal._segments), journal.dirty, journal.flush_count) == (1, False, 0)
    assert disk.reports == []


def test_flushed_entries_survive_reopen(disk):
    journal = disk.open()
    append(journal, *entries(1, 60))
    journal.flush()
    append(journal, *entries(61, 99, term=4))
    journal.flush()
    journal.close()
    reopened = disk.open()
    assert content(reopened) == [BASE, *entries(1, 60), *entries(61, 99, term=4)]
    assert [reopened.term_at(index) for index in (0, 1, 60, 61, 99)] == [0, 1, 1, 4, 4]
    assert disk.reports == []


def test_unflushed_entries_are_readable_but_not_durable(disk):
    journal = disk.open()
    append(journal, *entries(1, 3))
    journal.flush()
    append(journal, *entries(4, 5))
    assert journal.dirty
    assert content(journal) == [BASE, *entries(1, 5)]
    assert journal.term_at(5) == 1
    journal.close()
    assert content(disk.open()) == [BASE, *entries(1, 3)]


def test_flush_is_one_write_and_one_sync_or_none_if_clean(simulated):
    journal = simulated.open(segment_bytes=10**6)
    append(journal, *entries(1, 50))
    before = simulated.files.operation_count
    journal.flush()
    assert simulated.files.operation_count == before + 2
    journal.flush()
    assert simulated.files.operation_count == before + 2
    assert journal.flush_count == 1
    assert not journal.dirty


def test_append_requires_next_index_and_valid_term(disk):
    journal = disk.open()
    append(journal, LogEntry(b"a", 1, 5))
    for payload, index, term in ((b"", 1, 5), (b"", 3, 5), (b"", 2, 4), (b"", 2, 1 << 64)):
        with pytest.raises(ValueError, match="cannot follow"):
            journal.append(payload, index, term)
    append(journal, LogEntry(b"b", 2, 5))
    journal.flush()
    assert journal.last_index == 2


def test_oversized_payload_is_rejected(disk, monkeypatch):
    monkeypatch.setattr("statehouse_cluster.disk.journal.PAYLOAD_BYTES_MAX", 10)
    journal = disk.open()
    with pytest.raises(ValueError, match="11 bytes; the limit is 10"):
        journal.append(b"x" * 11, 1, 1)
    append(journal, LogEntry(b"x" * 10, 1, 1))


@pytest.mark.extended
@pytest.mark.parametrize("payload", [b"", b"\0", bytes(5000), b"\xff" * 3000, bytes(1 << 20)])
def test_payloads_round_trip(disk, payload):
    journal = disk.open()
    for index in range(1, 5):
        journal.append(payload, index, 1)
        journal.flush()
    journal.close()
    assert [entry.payload for entry in content(disk.open())[1:]] == [payload] * 4


def test_missing_entry_raises_index_error(disk):
    journal = disk.open()
    append_each(journal, *entries(1, 40))
    journal.compact_to(30)
    for index in (journal.first_index - 1, 41, -1):
        with pytest.raises(IndexError, match="in the log, which contains"):
            journal.entry(index)
        with pytest.raises(IndexError, match="in the log, which contains"):
            journal.term_at(index)
    with pytest.raises(IndexError, match="in the log, which contains"):
        journal.view(1, 5)
    with pytest.raises(IndexError, match="in the log, which contains"):
        journal.view(35, 42)
    assert len(journal.view(41, 41)) == 0


def test_view_is_a_lazy_sequence(disk):
    journal = disk.open()
    rows = [BASE, *entries(1, 30)]
    append(journal, *rows[1:21])
    journal.flush()
    append(journal, *rows[21:])
    view = journal.view(5, 29)
    assert len(view) == 24
    assert view
    assert not journal.view(5, 5)
    assert (view[0], view[-1], view[3], view[-24]) == (rows[5], rows[28], rows[8], rows[5])
    assert list(view) == rows[5:29]
    assert list(reversed(view)) == rows[5:29][::-1]
    assert list(view[2:5]) == rows[7:10]
    assert list(view[20:]) == rows[25:29]
    assert view[1:][0] == rows[6]
    assert rows[7] in view
    assert "range(5, 29)" in repr(view)
    for outside in (24, -25):
        with pytest.raises(IndexError):
            view[outside]


def test_reads_use_a_bounded_cache(simulated):
    journal = simulated.open(segment_bytes=10_000, cache_bytes=3000)
    append_each(journal, *entries(1, 300))
    assert content(journal) == [BASE, *entries(1, 300)]
    assert journal._cache._bytes <= 3000
    before = simulated.files.operation_count
    assert [journal.entry(299), journal.entry(300), journal.entry(299)] == [
        *entries(299, 300),
        *entries(299, 299),
    ]
    assert simulated.files.operation_count == before


def test_cache_evicts_removed_entries(disk):
    journal = disk.open(cache_bytes=10**6)
    append_each(journal, *entries(1, 30))
    cached_bytes = journal._cache._bytes
    journal.truncate_from(21)
    assert journal._cache._bytes < cached_bytes
    cached_bytes = journal._cache._bytes
    journal.compact_to(15)
    assert journal._cache._bytes < cached_bytes
    journal.reset(18, 1)
    assert journal.entry(18) == LogEntry(b"\x01", 18, 1)


def test_only_the_last_segment_stays_open(simulated):
    journal = simulated.open()
    append_each(journal, *entries(1, 100))
    assert len(journal._segments) > 5
    assert content(journal)[-1].index == 100
    assert simulated.files.open_handles == 1
    journal.truncate_from(50)
    assert simulated.files.open_handles == 1
    journal.reset(70, 3)
    assert simulated.files.open_handles == 1
    journal.close()
    assert simulated.files.open_handles == 0


@pytest.mark.parametrize("index", [1, 2, 10, 11, 12, 20, 21, 25, 31])
def test_truncate_removes_entry_and_all_later_ones(disk, index):
    journal = disk.open()
    for start in (1, 11):
        append(journal, *entries(start, start + 9))
        journal.flush()
    append(journal, *entries(21, 30))
    journal.truncate_from(index)
    assert content(journal) == [BASE, *entries(1, index - 1)]
    assert journal.last_index == index - 1
    if index <= 20:
        journal = disk.open()
        assert content(journal) == [BASE, *entries(1, index - 1)]
    append(journal, *entries(index, 33, term=2))
    journal.flush()
    journal.close()
    assert content(disk.open()) == [BASE, *entries(1, index - 1), *entries(index, 33, term=2)]


def test_truncate_allows_a_lower_term_afterwards(disk):
    journal = disk.open()
    append(journal, *entries(1, 5), *entries(6, 9, term=7))
    journal.flush()
    journal.truncate_from(6)
    append(journal, *entries(6, 7, term=3))
    journal.flush()
    journal.close()
    assert content(disk.open()) == [BASE, *entries(1, 5), *entries(6, 7, term=3)]


def test_truncate_removes_empty_segment(disk):
    journal = disk.open(segment_bytes=1)
    append(journal, *entries(1, 1))
    journal.flush()
    append(journal, *entries(2, 3))
    journal._begin_segment(journal._segments[-1])
    journal.close()
    reopened = disk.open(segment_bytes=1)
    assert len(reopened._segments) == 3
    reopened.truncate_from(1)
    assert content(reopened) == [BASE]
    append(reopened, *entries(1, 2, term=9))
    reopened.flush()
    assert content(disk.open()) == [BASE, *entries(1, 2, term=9)]


def test_base_cannot_be_truncated(disk):
    journal = disk.open()
    append_each(journal, *entries(1, 40))
    journal.compact_to(20)
    for index in (journal.first_index, 0, 42):
        with pytest.raises(ValueError, match="cannot be truncated"):
            journal.truncate_from(index)
    journal.truncate_from(journal.first_index + 1)
    assert len(content(journal)) == 1


def test_compaction_drops_only_whole_earlier_segments(disk):
    journal = disk.open()
    append(journal, *entries(1, 10))
    append_each(journal, *entries(11, 100))
    append(journal, *entries(101, 110))
    retained, segments = journal.bytes_retained, len(journal._segments)
    for index in (0, 7, 50, 50, 100, 105, 110):
        journal.compact_to(index)
        assert journal.first_index <= index
        assert journal.entry(index).index == index
        assert content(journal) == [BASE, *entries(1, 110)][journal.first_index :]
    assert journal.first_index > 80
    assert len(journal._segments) < segments
    assert journal.bytes_retained < retained
    with pytest.raises(ValueError, match="cannot be compacted to 111"):
        journal.compact_to(111)
    journal.flush()
    journal.close()
    assert content(disk.open()) == entries(1, 110)[journal.first_index - 1 :]


def test_reset_leaves_only_the_base(disk):
    journal = disk.open()
    append(journal, *entries(1, 50))
    journal.flush()
    append(journal, *entries(51, 52))
    journal.reset(1000, 7)
    assert content(journal) == [LogEntry(b"\x01", 1000, 7)]
    assert (len(journal._segments), journal.dirty, journal.term_at(1000)) == (1, False, 7)
    assert len(disk.names) == 2
    append(journal, *entries(1001, 1003, term=8))
    journal.flush()
    journal.reset(5, 2)
    append(journal, *entries(6, 6, term=8))
    journal.flush()
    journal.close()
    assert content(disk.open()) == [LogEntry(b"\x01", 5, 2), *entries(6, 6, term=8)]
    for index, term in ((-1, 0), (5, -1), (5, 1 << 64)):
        with pytest.raises(ValueError, match="invalid base entry"):
            disk.open().reset(index, term)


def test_term_and_vote_survive_reopen(disk):
    journal = disk.open()
    for term, vote in ((1, "n1"), (2, None), (2, "naïve member"), (9, None)):
        journal.set_term_and_vote(term, vote)
        assert (journal.term, journal.vote) == (term, vote)
        reopened = disk.open()
        assert (reopened.term, reopened.vote) == (term, vote)
    journal.reset(10, 3)
    assert (disk.open().term, disk.open().vote) == (9, None)


def test_one_vote_per_term_and_term_never_decreases(simulated):
    journal = simulated.open()
    journal.set_term_and_vote(3, "n1")
    for term, vote in ((2, None), (3, "n2"), (3, None), (1 << 64, None)):
        with pytest.raises(ValueError, match="cannot"):
            journal.set_term_and_vote(term, vote)
    before = simulated.files.operation_count
    journal.set_term_and_vote(3, "n1")
    assert simulated.files.operation_count == before
    assert (journal.term, journal.vote) == (3, "n1")


def test_closed_journal_rejects_all_calls(disk):
    journal = disk.open()
    append(journal, *entries(1, 3))
    journal.flush()
    view = journal.view(0, 4)
    journal.close()
    journal.close()
    for call in calls(journal):
        with pytest.raises(JournalFailedError, match="it was closed"):
            call()
    with pytest.raises(JournalFailedError):
        list(view)
    assert journal.last_index == 3


def calls(journal: Journal):
    """Return a call of each journal operation."""
    return (
        lambda: journal.append(b"", journal.last_index + 1, 99),
        lambda: journal.flush(),
        lambda: journal.entry(journal.last_index),
        lambda: journal.term_at(journal.last_index),
        lambda: journal.view(journal.first_index, journal.last_index),
        lambda: journal.truncate_from(journal.last_index),
        lambda: journal.compact_to(journal.last_index),
        lambda: journal.reset(500, 5),
        lambda: journal.set_term_and_vote(99, None),
    )


@pytest.mark.parametrize("error_number", [errno.EIO, errno.ENOSPC])
def test_io_error_fails_all_later_calls_without_retrying_sync(error_number):
    steps = (
        lambda journal: journal.flush(),
        lambda journal: journal.truncate_from(2),
        lambda journal: journal.truncate_from(38),
        lambda journal: journal.compact_to(35),
        lambda journal: journal.reset(500, 5),
        lambda journal: journal.set_term_and_vote(99, "n1"),
        lambda journal: journal.entry(2),
    )
    for step in steps:
        failures = 0
        for number in range(1, 100):
            disk = JournalDirectory(SimulatedFiles(Path("/disk")), Path("/disk/journal"))
            journal = disk.open(segment_bytes=700, cache_bytes=0)
            journal.set_term_and_vote(1, None)
            append(journal, *entries(1, 5))
            journal.flush()
            append_each(journal, *entries(6, 38))
            append(journal, *entries(39, 40))
            count = disk.files.operation_count
            disk.files.fail_at(count + number, error_number)
            try:
                step(journal)
            except OSError:
                failures += 1
            else:
                break
            after = disk.files.operation_count
            for call in calls(journal):
                with pytest.raises(JournalFailedError, match="Stop this process"):
                    call()
            assert disk.files.operation_count == after, "the disk was touched again"
            assert journal.term in (1, 99)
            disk.files.kill()
            assert disk.open().last_index >= 1
        assert failures > 0


def test_full_disk_loses_no_flushed_entry(simulated):
    journal = simulated.open(segment_bytes=10**6)
    append(journal, *entries(1, 5))
    journal.flush()
    append(journal, *entries(6, 20))
    simulated.files.fail_at(simulated.files.operation_count + 1, errno.ENOSPC)
    with pytest.raises(OSError, match="No space left"):
        journal.flush()
    simulated.files.kill()
    reopened = simulated.open()
    stored = content(reopened)
    assert stored == [BASE, *entries(1, 20)][: len(stored)]
    assert len(stored) >= 6
    assert "truncated a torn write left by a crash" in simulated.reports[0]
    append(reopened, *entries(reopened.last_index + 1, 30, term=2))
    reopened.flush()
    assert simulated.open().last_index == 30


def test_index_within_bounds_retained_bytes(disk):
    journal = disk.open(segment_bytes=400)
    append_each(journal, *entries(1, 60))
    for size_bytes in (0, 500, 1000, 2000, 10**6):
        index = journal.index_within(size_bytes)
        journal.compact_to(index)
        assert journal.first_index == index
        assert journal.bytes_retained <= max(size_bytes, 500)
        journal.close()
        journal = disk.open(segment_bytes=400)


def test_open_on_full_disk_leaves_no_files_behind(simulated):
    journal = simulated.open(segment_bytes=10**6)
    append_each(journal, *entries(1, 20))
    simulated.files.kill()
    names, write = simulated.names, simulated.files.write

    def write_half(handle: int, offset: int, data: bytes) -> None:
        write(handle, offset, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, "No space left on device")

    simulated.files.write = write_half
    with pytest.raises(OSError, match="No space left"):
        simulated.open()
    simulated.files.write = write
    assert simulated.names == names
    assert simulated.open().last_index == 20


def test_entries_recovered_after_failed_sync_survive_power_loss():
    """After a failed sync, Linux marks the pages clean: they are readable but never written."""
    for seed in range(30):
        disk = JournalDirectory(SimulatedFiles(Path("/disk")), Path("/disk/journal"))
        journal = disk.open(segment_bytes=10**6)
        append_each(journal, *entries(1, 20))
        append(journal, *entries(21, 60))
        disk.files.fail_next_sync(errno.EIO)
        with pytest.raises(OSError, match="Input/output error"):
            journal.flush()
        disk.files.kill()
        recovered = content(disk.open(segment_bytes=10**6))
        assert len(recovered) >= 21
        disk.files.crash(Random(seed))
        assert content(disk.open(segment_bytes=10**6)) == recovered, seed


def test_unknown_files_are_left_alone(disk):
    disk.open().close()
    handle = disk.files.create(disk.directory / "lost+found")
    disk.files.close(handle)
    disk.open().close()
    assert "lost+found" in disk.names
