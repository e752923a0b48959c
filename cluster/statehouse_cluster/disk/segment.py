"""Reads and writes one file of the journal: a run of consecutive entries.

A segment's name holds its generation and the index of its first entry; its header repeats both
under a checksum. A new segment is written to another file and renamed once that is on the disk, so
no crash leaves a bad header under its name. It does not know its neighbours: journal.py and
opening.py do.
"""

from __future__ import annotations

import re
import struct
from array import array
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from statehouse_cluster.disk.entries import LogEntry
from statehouse_cluster.disk.files import at_once, read_whole, write_durably
from statehouse_cluster.disk.record import (
    Fault,
    JournalCorruptError,
    encode_record,
    later_batch,
    read_record,
)

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import Final

    from statehouse_cluster.disk.files import Files, RunLong
    from statehouse_cluster.disk.record import Record


READ_AHEAD_BYTES: Final = 128 * 1024
"""Read at once from a segment: a reader of an old entry soon needs the next one."""

LONG_BYTES: Final = 128 * 1024
"""Writing more than this takes longer than handing it to another thread."""

_MAGIC = b"SHlog\r\n\x1a"
_FORMAT_VERSION = 1
_HEADER = struct.Struct("<8sIQQ")
"""Magic, format version, generation, index of the first entry."""
_HEADER_BYTES: Final = _HEADER.size + 4
_NAME = re.compile(r"(\d{10})-(\d{20})\.log", re.ASCII)


def segment_name(generation: int, base_index: int) -> str:
    """The file name of a segment; names sort in the order of the log."""
    return f"{generation:010d}-{base_index:020d}.log"


def parse_segment_name(name: str) -> tuple[int, int] | None:
    """Generation and index of the first entry; None if the name is no segment's."""
    match = _NAME.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


class Segment:
    """One segment file. Only the journal's last one is open and written to."""

    __slots__ = (
        "_handle",
        "_header",
        "_offsets",
        "_seed",
        "_terms",
        "base_index",
        "path",
        "size_bytes",
    )

    def __init__(self, path: Path, generation: int, base_index: int) -> None:
        self.path = path / segment_name(generation, base_index)
        self.base_index = base_index
        self.size_bytes = _HEADER_BYTES
        fields = _HEADER.pack(_MAGIC, _FORMAT_VERSION, generation, base_index)
        self._seed = crc32(fields)
        self._header = fields + self._seed.to_bytes(4, "little")
        self._offsets = array("Q")
        self._terms = array("Q")
        self._handle: int | None = None

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def last_index(self) -> int:
        """The index of the last entry; base_index - 1 if there is none."""
        return self.base_index + len(self._offsets) - 1

    def term_at(self, index: int) -> int:
        return self._terms[index - self.base_index]

    def open(self, files: Files) -> None:
        """Opens it for writing."""
        self._handle = files.open(self.path)

    def close(self, files: Files) -> None:
        if self._handle is not None:
            handle, self._handle = self._handle, None
            files.close(handle)

    def write_batch(
        self, files: Files, entries: Sequence[LogEntry], run_long: RunLong = at_once
    ) -> None:
        """Appends entries; they are on the disk when it returns."""
        handle = self._writable()
        data, offsets = self._encode(entries)
        run = run_long if len(data) >= LONG_BYTES else at_once
        run(partial(_append, files, handle, self.size_bytes, data))
        self._take(entries, offsets, len(data))

    def create(
        self, files: Files, entries: Sequence[LogEntry], run_long: RunLong = at_once
    ) -> None:
        """Creates the file with these entries and opens it; it is on the disk when this returns."""
        data, offsets = self._encode(entries)
        run_long(partial(write_durably, files, self.path, self._header + data))
        self._take(entries, offsets, len(data))
        self.open(files)

    def truncate_from(self, files: Files, index: int) -> None:
        """Removes entry `index` and all behind it; durable when it returns."""
        handle = self._writable()
        place = index - self.base_index
        size_bytes = self._offsets[place]
        files.truncate(handle, size_bytes)
        files.sync(handle)
        del self._offsets[place:]
        del self._terms[place:]
        self.size_bytes = size_bytes

    def rewrite(self, files: Files, content: bytes) -> None:
        """Replaces the file by what `load` read, without a torn end, and opens it; durable.

        Needed at every start: what was read may be in memory only. A sync is not enough. After one
        that failed, Linux takes the pages for written and skips them.
        """
        write_durably(files, self.path, content[: self.size_bytes])
        self.open(files)

    def read(self, files: Files, index: int) -> list[LogEntry]:
        """The entry, and those behind it that the same read brought.

        Raises JournalCorruptError if the disk no longer holds what was written.
        """
        place = index - self.base_index
        start = self._offsets[place]
        stop = max(self._stop_of(place), min(start + READ_AHEAD_BYTES, self.size_bytes))
        data = self._read_range(files, start, stop - start)
        entries: list[LogEntry] = []
        while place < len(self._offsets) and self._stop_of(place) <= stop:
            at = self._offsets[place] - start
            record = read_record(data, at, offset=start, seed=self._seed)
            expected = (self.base_index + place, self._terms[place])
            if isinstance(record, Fault) or (record.index, record.term) != expected:
                raise JournalCorruptError(
                    self.path, start + at, f"entry {expected[0]} was read before and is gone now"
                )
            entries.append(_entry(data, record))
            place += 1
        return entries

    def load(self, files: Files, *, last: bool) -> tuple[bytes, str]:
        """Reads the file. Returns its content, and in words what is torn at its end; "" if nothing.

        Only the last segment may be torn. Anything else that is not as written is damage.
        """
        data = read_whole(files, self.path)
        self._check_header(data)
        offset = _HEADER_BYTES
        batch, term = -1, 0
        while offset < len(data):
            record = read_record(data, offset, offset=0, seed=self._seed)
            if isinstance(record, Fault):
                return data, self._torn(data, offset, record, last=last)
            if record.index != self.last_index + 1 or record.batch not in (batch, record.index):
                raise JournalCorruptError(
                    self.path,
                    offset,
                    f"entry {record.index} stands behind {self.last_index} in a batch of "
                    f"{record.batch}",
                )
            if record.term < term:
                raise JournalCorruptError(
                    self.path, offset, f"entry {record.index} has term {record.term}, below {term}"
                )
            self._offsets.append(offset)
            self._terms.append(record.term)
            batch, term = record.batch, record.term
            self.size_bytes = offset = record.stop
        return data, ""

    def _torn(self, data: bytes, offset: int, fault: Fault, *, last: bool) -> str:
        index = self.last_index + 1
        what = f"the record of entry {index} {fault.value}"
        if fault is Fault.DAMAGED:
            raise JournalCorruptError(self.path, offset, what)
        if not last:
            raise JournalCorruptError(self.path, offset, f"{what}, and another segment follows")
        later = later_batch(data, offset + 1, offset=0, seed=self._seed, index=index)
        if later is not None:
            raise JournalCorruptError(
                self.path,
                offset,
                f"{what}, but entry {later.index}, written only after it was durable, follows",
            )
        return f"{self.path}, byte {offset}: {what}; {len(data) - offset} bytes were never synced"

    def _check_header(self, data: bytes) -> None:
        if len(data) < _HEADER_BYTES:
            raise JournalCorruptError(self.path, 0, f"the file is too short, {len(data)} bytes")
        magic, version, _, _ = _HEADER.unpack_from(data)
        if magic != _MAGIC:
            raise JournalCorruptError(self.path, 0, "the file does not begin as a segment does")
        if version != _FORMAT_VERSION:
            raise JournalCorruptError(
                self.path,
                len(_MAGIC),
                f"format version {version} is not known, only {_FORMAT_VERSION} is; the release "
                "that wrote it can read it",
            )
        if data[:_HEADER_BYTES] != self._header:
            raise JournalCorruptError(
                self.path, 0, "the header does not match checksum and file name"
            )

    def _encode(self, entries: Sequence[LogEntry]) -> tuple[bytes, list[int]]:
        """The bytes of a batch to append, and the offset of each record."""
        place = self.size_bytes
        records: list[bytes] = []
        offsets: list[int] = []
        for payload, index, term in entries:
            record = encode_record(
                payload, index, term, batch=entries[0].index, offset=place, seed=self._seed
            )
            records.append(record)
            offsets.append(place)
            place += len(record)
        return b"".join(records), offsets

    def _take(self, entries: Sequence[LogEntry], offsets: list[int], size_bytes: int) -> None:
        self._offsets.extend(offsets)
        self._terms.extend(entry.term for entry in entries)
        self.size_bytes += size_bytes

    def _stop_of(self, place: int) -> int:
        return self._offsets[place + 1] if place + 1 < len(self._offsets) else self.size_bytes

    def _read_range(self, files: Files, offset: int, size_bytes: int) -> bytes:
        if self._handle is not None:
            return files.read(self._handle, offset, size_bytes)
        handle = files.open(self.path)
        try:
            return files.read(handle, offset, size_bytes)
        finally:
            files.close(handle)

    def _writable(self) -> int:
        if self._handle is None:
            raise RuntimeError(f"{self.path} is not the segment that is written to")
        return self._handle


def _append(files: Files, handle: int, offset: int, data: bytes) -> None:
    files.write(handle, offset, data)
    files.sync_data(handle)


def _entry(data: bytes, record: Record) -> LogEntry:
    return LogEntry(data[record.payload_start : record.payload_stop], record.index, record.term)
