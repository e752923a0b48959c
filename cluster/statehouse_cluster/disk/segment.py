"""A journal segment: one file of consecutive log entries.

The file name contains the generation and the index of the first entry, and the checksummed header
repeats both. The header also has the digest of the log before the segment, which outlives the
compaction of that log. A new segment is written to a temporary file and renamed once it is durable,
so a crash never leaves a segment with an invalid header. Checks across segments are in journal.py.
"""

import re
import struct
from array import array
from collections.abc import Sequence
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from statehouse_cluster.disk.entries import APPLICATION, LogEntry
from statehouse_cluster.disk.files import Files, RunLong, read_file, run_inline, write_durably
from statehouse_cluster.disk.record import (
    Fault,
    JournalCorruptError,
    encode_record,
    later_batch,
    read_record,
)
from statehouse_cluster.interfaces import entry_digest

READ_AHEAD_BYTES: Final = 128 * 1024
"""Read-ahead size: old entries are usually read sequentially."""

LONG_BYTES: Final = 128 * 1024
"""Writes of at least this size are worth the cost of offloading them to another thread."""

_MAGIC = b"SHlog\r\n\x1a"
_FORMAT_VERSION = 2
_HEADER = struct.Struct("<8sIQQQ")
"""Magic, format version, generation, index of the first entry, digest of the log before it."""
_HEADER_BYTES: Final = _HEADER.size + 4
_FILE_NAME = re.compile(r"(\d{10})-(\d{20})\.log", re.ASCII)


def segment_name(generation: int, base_index: int) -> str:
    """Return the file name of a segment. Names sort in log order."""
    return f"{generation:010d}-{base_index:020d}.log"


def parse_segment_name(name: str) -> tuple[int, int] | None:
    """Return the generation and first index, or None if this is not a segment's name."""
    match = _FILE_NAME.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


class Presence(Enum):
    """What is at a segment's path."""

    INTACT = auto()
    LOST = auto()
    """Nothing, or an empty file, as log rotation leaves."""
    REPLACED = auto()
    """Other content, which may be from another copy of the directory."""


class Segment:
    """One segment file. Only the journal's last segment is open for writing."""

    __slots__ = (
        "_generation",
        "_handle",
        "_header",
        "_inode",
        "_offsets",
        "_seed",
        "_terms",
        "base_index",
        "loaded_digest",
        "path",
        "previous_digest",
        "size_bytes",
    )

    def __init__(self, path: Path, generation: int, base_index: int, digest: int = 0) -> None:
        """`digest` is that of the log before the segment. `load` reads it from the file."""
        self.path = path / segment_name(generation, base_index)
        self.base_index = base_index
        self.size_bytes = _HEADER_BYTES
        self.loaded_digest = 0
        """The digest of the log up to the last entry that `load` found."""
        self._generation = generation
        self._set_header(digest)
        self._offsets = array("Q")
        self._terms = array("Q")
        self._handle: int | None = None
        self._inode = 0

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def last_index(self) -> int:
        """The index of the last entry, or `base_index - 1` if the segment is empty."""
        return self.base_index + len(self._offsets) - 1

    def term_at(self, index: int) -> int:
        return self._terms[index - self.base_index]

    def open(self, files: Files) -> None:
        """Open the file for writing."""
        self._handle = files.open(self.path)
        self._inode = files.status(self.path).inode

    def presence(self, files: Files) -> Presence:
        """Compare the file at the path with what was written, by one system call."""
        try:
            inode, size_bytes = files.status(self.path)
        except (FileNotFoundError, NotADirectoryError):
            return Presence.LOST
        except OSError:
            return Presence.INTACT  # A failure to look is no finding.
        # Some file systems renumber a file that is not open.
        is_same_file = self._handle is None or inode == self._inode
        if is_same_file and size_bytes == self.size_bytes:
            return Presence.INTACT
        return Presence.REPLACED if size_bytes else Presence.LOST

    def is_readable(self, files: Files) -> bool:
        """Whether the content is still there. An open file keeps it when it is deleted."""
        if self._handle is None:
            return self.presence(files) is not Presence.LOST
        return files.size(self._handle) > 0

    def has_lost_header(self, files: Files) -> bool:
        """Whether the open file was emptied just before a write, which restored its size."""
        if self._handle is None:
            return False
        return files.read(self._handle, 0, _HEADER_BYTES) == bytes(_HEADER_BYTES)

    def close(self, files: Files) -> None:
        if self._handle is not None:
            handle, self._handle = self._handle, None
            files.close(handle)

    def write_batch(
        self,
        files: Files,
        entries: Sequence[LogEntry],
        run_long: RunLong = run_inline,
        *,
        is_slow: bool = False,
    ) -> None:
        """Append entries durably."""
        handle = self._writable_handle()
        data, offsets = self._encode(entries)
        run = run_long if is_slow or len(data) >= LONG_BYTES else run_inline
        run(partial(_append, files, handle, self.size_bytes, data))
        self._index_batch(entries, offsets, len(data))

    def create(
        self, files: Files, entries: Sequence[LogEntry], run_long: RunLong = run_inline
    ) -> None:
        """Durably create the file with these entries, and open it for writing."""
        data, offsets = self._encode(entries)
        run_long(partial(write_durably, files, self.path, self._header + data))
        self._index_batch(entries, offsets, len(data))
        self.open(files)

    def truncate_from(self, files: Files, index: int) -> None:
        """Durably remove entry `index` and all later entries."""
        handle = self._writable_handle()
        slot = index - self.base_index
        size_bytes = self._offsets[slot]
        files.truncate(handle, size_bytes)
        files.sync(handle)
        del self._offsets[slot:]
        del self._terms[slot:]
        self.size_bytes = size_bytes

    def rewrite(self, files: Files, content: bytes) -> None:
        """Durably rewrite the file with the content from `load`, minus any torn tail, and open it.

        This is necessary at every start, because the content may exist only in the page cache. A
        sync is not enough: after a failed one, Linux marks the pages clean and skips them.
        """
        write_durably(files, self.path, content[: self.size_bytes])
        self.open(files)

    def read(self, files: Files, index: int) -> list[LogEntry]:
        """Return the entry and any following ones within the read-ahead.

        Raises:
            JournalCorruptError: The file no longer contains what was written.
        """
        slot = index - self.base_index
        start = self._offsets[slot]
        stop = max(self._stop_of(slot), min(start + READ_AHEAD_BYTES, self.size_bytes))
        data = self._read_range(files, start, stop - start)
        entries: list[LogEntry] = []
        while slot < len(self._offsets) and self._stop_of(slot) <= stop:
            relative_offset = self._offsets[slot] - start
            record = read_record(data, relative_offset, offset=start, seed=self._seed)
            expected = (self.base_index + slot, self._terms[slot])
            if isinstance(record, Fault) or (record.index, record.term) != expected:
                raise JournalCorruptError(
                    self.path,
                    start + relative_offset,
                    f"entry {expected[0]} was valid earlier but is not now",
                )
            payload = data[record.payload_start : record.payload_stop]
            entries.append(LogEntry(payload, record.index, record.term))
            slot += 1
        return entries

    def load(self, files: Files, *, last: bool) -> tuple[bytes, str]:
        """Load the file. Return its content and a description of its torn tail ("" if none).

        Only the last segment may have a torn tail. Any other invalid content is corruption.
        """
        data = read_file(files, self.path)
        self._load_header(data)
        offset = _HEADER_BYTES
        batch, term = -1, 0
        torn_tail, last_payload = "", None
        while offset < len(data):
            record = read_record(data, offset, offset=0, seed=self._seed)
            if isinstance(record, Fault):
                torn_tail = self._check_torn_tail(data, offset, record, last=last)
                break
            if record.index != self.last_index + 1 or record.batch not in (batch, record.index):
                raise JournalCorruptError(
                    self.path,
                    offset,
                    f"entry {record.index} follows entry {self.last_index} in the batch starting "
                    f"at {record.batch}",
                )
            if record.term < term:
                raise JournalCorruptError(
                    self.path, offset, f"entry {record.index} has term {record.term}, below {term}"
                )
            self._offsets.append(offset)
            self._terms.append(record.term)
            batch, term = record.batch, record.term
            self.size_bytes = offset = record.stop
            if data.startswith(APPLICATION, record.payload_start, record.payload_stop):
                last_payload = slice(record.payload_start + 1, record.payload_stop)
        self.loaded_digest = (
            self.previous_digest if last_payload is None else entry_digest(data[last_payload])
        )
        return data, torn_tail

    def _set_header(self, digest: int) -> None:
        self.previous_digest = digest
        fields = _HEADER.pack(_MAGIC, _FORMAT_VERSION, self._generation, self.base_index, digest)
        self._seed = crc32(fields)
        self._header = fields + self._seed.to_bytes(4, "little")

    def _check_torn_tail(self, data: bytes, offset: int, fault: Fault, *, last: bool) -> str:
        index = self.last_index + 1
        reason = f"the record of entry {index} {fault.value}"
        if fault is Fault.CORRUPT:
            raise JournalCorruptError(self.path, offset, reason)
        if not last:
            raise JournalCorruptError(self.path, offset, f"{reason}, and another segment follows")
        later = later_batch(data, offset + 1, offset=0, seed=self._seed, index=index)
        if later is not None:
            raise JournalCorruptError(
                self.path,
                offset,
                f"{reason}, but is followed by entry {later.index} of a later batch",
            )
        return f"{self.path}, byte {offset}: {reason}; {len(data) - offset} bytes were never synced"

    def _load_header(self, data: bytes) -> None:
        if len(data) < _HEADER_BYTES:
            raise JournalCorruptError(self.path, 0, f"the file is too short, {len(data)} bytes")
        magic, version, _, _, digest = _HEADER.unpack_from(data)
        if magic != _MAGIC:
            raise JournalCorruptError(self.path, 0, "invalid segment header")
        if version != _FORMAT_VERSION:
            raise JournalCorruptError(
                self.path,
                len(_MAGIC),
                f"unsupported format version {version} (expected {_FORMAT_VERSION}); use the "
                "release that wrote it",
            )
        self._set_header(digest)
        if data[:_HEADER_BYTES] != self._header:
            raise JournalCorruptError(
                self.path, 0, "the header does not match its checksum or file name"
            )

    def _encode(self, entries: Sequence[LogEntry]) -> tuple[bytes, list[int]]:
        """Encode a batch for appending. Return its bytes and the file offset of each record."""
        offset = self.size_bytes
        records: list[bytes] = []
        offsets: list[int] = []
        for payload, index, term in entries:
            record = encode_record(
                payload, index, term, batch=entries[0].index, offset=offset, seed=self._seed
            )
            records.append(record)
            offsets.append(offset)
            offset += len(record)
        return b"".join(records), offsets

    def _index_batch(
        self, entries: Sequence[LogEntry], offsets: list[int], size_bytes: int
    ) -> None:
        self._offsets.extend(offsets)
        self._terms.extend(entry.term for entry in entries)
        self.size_bytes += size_bytes

    def _stop_of(self, slot: int) -> int:
        return self._offsets[slot + 1] if slot + 1 < len(self._offsets) else self.size_bytes

    def _read_range(self, files: Files, offset: int, size_bytes: int) -> bytes:
        if self._handle is not None:
            return files.read(self._handle, offset, size_bytes)
        handle = files.open(self.path)
        try:
            return files.read(handle, offset, size_bytes)
        finally:
            files.close(handle)

    def _writable_handle(self) -> int:
        if self._handle is None:
            raise RuntimeError(f"{self.path} is not open for writing")
        return self._handle


def _append(files: Files, handle: int, offset: int, data: bytes) -> None:
    files.write(handle, offset, data)
    files.sync_data(handle)
