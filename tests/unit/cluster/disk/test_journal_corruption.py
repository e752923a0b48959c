"""The journal truncates a torn tail and rejects every other kind of invalid content."""

import struct
from itertools import product
from pathlib import Path
from random import Random
from zlib import crc32

import pytest
from statehouse_cluster.disk.entries import LogEntry
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import JournalCorruptError, JournalFailedError, encode_record
from statehouse_cluster.disk.segment import parse_segment_name
from statehouse_cluster.disk.vote import Vote, store_vote

from tests.helpers.selection import extended
from tests.simulation.files import SECTOR_BYTES, SimulatedFiles

DIRECTORY = Path("/disk/journal")
ZEROS = bytes(3 * SECTOR_BYTES)


class Disk:
    """A disk with a cleanly closed journal of several segments and batches."""

    def __init__(self, *last_batch: bytes, segment_bytes: int = 2500) -> None:
        self.files = SimulatedFiles(Path("/disk"))
        self.reports: list[str] = []
        self.segment_bytes = segment_bytes
        journal = self.open()
        journal.set_term_and_vote(2, "n1")
        for number in range(9):
            journal.append(b"entry %d" % number * 20, journal.last_index + 1, 1)
            journal.append(b"first" + ZEROS[: 400 * number], journal.last_index + 1, 1)
            journal.flush()
        self.before = content(journal)
        self.last_batch_offset = len(self.files.content(self.last))
        for payload in last_batch:
            journal.append(payload, journal.last_index + 1, 2)
        journal.flush()
        self.entries = content(journal)
        journal.close()
        self.written = self.files.content(self.last)

    def open(self) -> Journal:
        return Journal(
            DIRECTORY,
            self.files,
            segment_bytes=self.segment_bytes,
            report=self.reports.append,
        )

    @property
    def segments(self) -> list[Path]:
        names = self.files.list_directory(DIRECTORY)
        return [DIRECTORY / name for name in names if parse_segment_name(name)]

    @property
    def last(self) -> Path:
        return self.segments[-1]

    def all_files(self) -> dict[str, bytes]:
        names = self.files.list_directory(DIRECTORY)
        return {name: self.files.content(DIRECTORY / name) for name in names}

    def assert_corrupt(self, message: str) -> JournalCorruptError:
        """Assert that opening fails with this message and modifies nothing."""
        stored = self.all_files()
        with pytest.raises(JournalCorruptError, match=message) as caught:
            self.open()
        assert self.all_files() == stored
        assert self.reports == []
        assert "Replace this member" in str(caught.value)
        return caught.value

    def flip(self, path: Path, byte: int, bit: int) -> None:
        corrupt = bytearray(self.files.content(path))
        corrupt[byte] ^= 1 << bit
        self.files.corrupt(path, bytes(corrupt))


def content(journal: Journal) -> list[LogEntry]:
    return list(journal.view(journal.first_index, journal.last_index + 1))


LAST_BATCHES = [
    (b"alone",),
    (b"one", b"two" * 400, b"three"),
    (ZEROS, b"x" + ZEROS, ZEROS),
    (b"",),
    (b"\xff" * 1000 + ZEROS + b"\xff" * 700,),
]
# For the tests that try every byte. The core tests do so in the first batch only.
EXHAUSTIVE_BATCHES = [LAST_BATCHES[0], *extended(LAST_BATCHES[1:])]


@pytest.mark.parametrize("last_batch", EXHAUSTIVE_BATCHES)
def test_every_bit_flip_is_detected(last_batch):
    disk = Disk(*last_batch)
    random = Random(7)
    paths = [*disk.segments, DIRECTORY / "vote"]
    for path in paths:
        intact = disk.files.content(path)
        step = 7 if path in paths[:-2] else 1
        error_paths = []
        for byte in range(0, len(intact), step):
            disk.flip(path, byte, random.randrange(8))
            try:
                journal = disk.open()
            except JournalCorruptError as error:
                error_paths.append(error.path)
            else:
                assert content(journal) == disk.entries
                assert (journal.term, journal.vote) == (2, "n1")
                journal.close()
            disk.files.corrupt(path, intact)
        assert error_paths == [path] * len(range(0, len(intact), step))
    assert disk.reports == []


@pytest.mark.parametrize("last_batch", EXHAUSTIVE_BATCHES)
def test_changed_byte_in_last_batch_is_not_mistaken_for_torn_write(last_batch):
    disk = Disk(*last_batch, segment_bytes=10**6)
    random = Random(8)
    for byte in range(disk.last_batch_offset, len(disk.written)):
        value = random.choice([v for v in range(1, 256) if v != disk.written[byte]])
        corrupt = bytearray(disk.written)
        corrupt[byte] = value
        disk.files.corrupt(disk.last, bytes(corrupt))
        disk.assert_corrupt("does not match its checksum")


@pytest.mark.parametrize("last_batch", LAST_BATCHES)
def test_truncated_last_batch_is_a_torn_write(last_batch):
    disk = Disk(*last_batch, segment_bytes=10**6)
    step = max(1, (len(disk.written) - disk.last_batch_offset) // 200)
    for size_bytes in range(disk.last_batch_offset + 1, len(disk.written), step):
        disk.files.corrupt(disk.last, disk.written[:size_bytes])
        disk.reports.clear()
        stored = content(disk.open())
        assert stored == disk.entries[: len(stored)]
        assert len(disk.before) <= len(stored) < len(disk.entries)
        at_boundary = len(disk.files.content(disk.last)) == size_bytes
        assert disk.reports == [] if at_boundary else "runs past the end" in disk.reports[0]
        assert content(disk.open()) == stored


@pytest.mark.parametrize("last_batch", LAST_BATCHES)
def test_unwritten_sectors_in_last_batch_are_a_torn_write(last_batch):
    disk = Disk(*last_batch, segment_bytes=10**6)
    first = disk.last_batch_offset // SECTOR_BYTES
    count = (len(disk.written) - 1) // SECTOR_BYTES - first + 1
    for choice in list(product((True, False), repeat=count))[:512]:
        torn = bytearray(disk.written)
        for sector, written in enumerate(choice):
            start = max((first + sector) * SECTOR_BYTES, disk.last_batch_offset)
            stop = min((first + sector + 1) * SECTOR_BYTES, len(torn))
            if not written:
                torn[start:stop] = bytes(stop - start)
        disk.files.corrupt(disk.last, bytes(torn))
        disk.reports.clear()
        stored = content(disk.open())
        assert stored == disk.entries[: len(stored)]
        assert len(stored) >= len(disk.before)
        assert (stored == disk.entries) == (bytes(torn) == disk.written)
        assert len(disk.reports) == (stored != disk.entries)


def test_torn_batch_containing_a_copy_of_the_journal_is_a_torn_write():
    """A record is valid only at the offset where it was written."""
    copied = Disk(b"x", segment_bytes=10**6).written
    disk = Disk(b"y" * 600, copied * 2, b"z", segment_bytes=10**6)
    torn = bytearray(disk.written)
    start = -(-disk.last_batch_offset // SECTOR_BYTES) * SECTOR_BYTES
    torn[start : start + SECTOR_BYTES] = bytes(SECTOR_BYTES)
    disk.files.corrupt(disk.last, bytes(torn))
    assert content(disk.open()) == disk.before
    assert "never written" in disk.reports[0]


def test_invalid_record_before_later_batch_is_corruption():
    disk = Disk(b"a" * 2000, segment_bytes=10**6)
    journal = disk.open()
    journal.append(b"later", journal.last_index + 1, 2)
    journal.flush()
    journal.close()
    start = -(-disk.last_batch_offset // SECTOR_BYTES) * SECTOR_BYTES
    zeroed = bytearray(disk.files.content(disk.last))
    zeroed[start : start + SECTOR_BYTES] = bytes(SECTOR_BYTES)
    disk.files.corrupt(disk.last, bytes(zeroed))
    error = disk.assert_corrupt("followed by entry 20 of a later batch")
    assert error.path == disk.last
    assert error.offset == disk.last_batch_offset


def test_only_the_last_segment_can_be_torn():
    disk = Disk(b"last")
    path = disk.segments[-2]
    for change in (lambda data: data[:-1], lambda data: data[:-600] + bytes(600)):
        intact = disk.files.content(path)
        disk.files.corrupt(path, change(intact))
        assert disk.assert_corrupt("another segment follows").path == path
        disk.files.corrupt(path, intact)


def test_base_cannot_be_torn():
    disk = Disk(b"last", segment_bytes=10**6)
    disk.files.corrupt(disk.last, disk.written[:40])
    disk.assert_corrupt("the segment has no entries")


def test_missing_segment_is_corruption():
    disk = Disk(b"last")
    assert len(disk.segments) > 3
    path = disk.segments[1]
    disk.files.lose(path)
    error = disk.assert_corrupt("but the previous one ends at")
    assert error.path == disk.segments[1]


def test_vote_without_segments_is_corruption():
    disk = Disk(b"last")
    for path in disk.segments:
        disk.files.lose(path)
    disk.assert_corrupt("a vote is recorded, but there is no log segment")


def test_segment_with_wrong_name_is_corruption():
    disk = Disk(b"last")
    other_segment = disk.files.content(disk.segments[1])
    disk.files.corrupt(disk.segments[2], other_segment)
    disk.assert_corrupt("does not match its checksum or file name")


def test_swapped_records_are_corruption():
    disk = Disk(b"a" * 100, b"b" * 100, segment_bytes=10**6)
    half = (len(disk.written) - disk.last_batch_offset) // 2
    middle = disk.last_batch_offset + half
    swapped = disk.written[middle:] + disk.written[disk.last_batch_offset : middle]
    disk.files.corrupt(disk.last, disk.written[: disk.last_batch_offset] + swapped)
    disk.assert_corrupt("does not match its checksum")


def write_raw(disk: Disk, entries: list[LogEntry]) -> None:
    """Append entries to the last segment, bypassing the journal's validation."""
    journal = disk.open()
    journal._segments[-1].write_batch(disk.files, entries)
    journal.close()


def test_index_gap_is_corruption():
    disk = Disk(b"last", segment_bytes=10**6)
    write_raw(disk, [LogEntry(b"", disk.entries[-1].index + 2, 2)])
    disk.assert_corrupt("follows entry")


def test_decreasing_term_is_corruption():
    disk = Disk(b"last", segment_bytes=10**6)
    write_raw(disk, [LogEntry(b"", disk.entries[-1].index + 1, 1)])
    disk.assert_corrupt("has term 1, below 2")


def test_decreasing_term_across_segments_is_corruption():
    disk = Disk(b"last", segment_bytes=10**6)
    disk.segment_bytes = 1
    journal = disk.open()
    journal._last_term = 0
    journal.append(b"", journal.last_index + 1, 1)
    journal.flush()
    journal.close()
    disk.assert_corrupt("lower term than the previous entry's term 2")


def test_record_with_invalid_batch_index_is_corruption():
    disk = Disk(b"last", segment_bytes=10**6)
    journal = disk.open()
    index = journal.last_index + 1
    seed = journal._segments[-1]._seed
    journal.close()
    stray = encode_record(b"", index, 2, batch=index - 2, offset=len(disk.written), seed=seed)
    disk.files.corrupt(disk.last, disk.written + stray)
    disk.assert_corrupt(
        f"entry {index} follows entry {index - 1} in the batch starting at {index - 2}"
    )


@pytest.mark.parametrize("name", ["segment", "vote"])
def test_unknown_format_is_rejected(name):
    disk = Disk(b"last")
    path = disk.segments[0] if name == "segment" else DIRECTORY / "vote"
    intact = disk.files.content(path)
    disk.files.corrupt(path, intact[:8] + struct.pack("<I", 7) + intact[12:])
    assert disk.assert_corrupt(r"unsupported format version 7 \(expected \d\)").path == path
    disk.files.corrupt(path, b"\x89PNG\r\n\x1a\n" + intact[8:])
    assert disk.assert_corrupt("invalid (segment|vote file) header").path == path
    disk.files.corrupt(path, intact[:10])
    assert disk.assert_corrupt("too short").path == path


def test_missing_vote_file_is_corruption():
    disk = Disk(b"last")
    disk.files.lose(DIRECTORY / "vote")
    disk.assert_corrupt("the file is missing")


def test_trailing_bytes_in_vote_file_are_corruption():
    disk = Disk(b"last")
    path = DIRECTORY / "vote"
    disk.files.corrupt(path, disk.files.content(path) + b"\0")
    disk.assert_corrupt("do not match their checksum")


def test_a_vote_for_an_invalid_name_is_corruption_despite_its_checksum():
    disk = Disk(b"last")
    path = DIRECTORY / "vote"
    store_vote(disk.files, DIRECTORY, Vote(1, "n1"))
    body = disk.files.content(path)[:-4].replace(b"n1", b"n\xff")
    disk.files.corrupt(path, body + crc32(body).to_bytes(4, "little"))
    disk.assert_corrupt("is not UTF-8")


def test_corruption_while_open_is_detected_on_read():
    disk = Disk(b"last")
    journal = disk.open()
    path = disk.segments[1]
    base_index = parse_segment_name(path.name)[1]
    disk.flip(path, 100, 3)
    with pytest.raises(JournalCorruptError, match="was valid earlier but is not now"):
        journal.entry(base_index)
    with pytest.raises(JournalFailedError):
        journal.entry(base_index)


def test_corruption_leaves_older_generation_untouched():
    disk = Disk(b"last")
    old = disk.segments[-1]
    original = disk.files.content(old)
    journal = disk.open()
    journal.reset(500, 2)
    journal.close()
    disk.files.close(disk.files.create(old))
    disk.files.corrupt(old, original)
    disk.flip(disk.last, 60, 2)
    disk.assert_corrupt("the record of entry 500")
    disk.flip(disk.last, 60, 2)
    assert disk.open().first_index == 500
    assert any("replaced by a snapshot" in line for line in disk.reports)
    assert len(disk.segments) == 1
