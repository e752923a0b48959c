"""The journal: the durable Raft log, current term and vote.

`append` buffers entries in memory, and `flush` writes and syncs them as one batch. Changes to the
term and vote, truncation and reset are durable when the call returns. Payloads are opaque, apart
from the first byte, which `digest_at` reads.

The log is a sequence of segment files (segment.py) of one generation. Its first entry, the base,
always exists. A reset starts a new generation, so it takes effect with a single rename. The
directory is synced between steps whose order matters, so a crash never leaves a gap in the log.
record.py distinguishes a torn tail from corruption; `_open_directory` handles both at startup.

After an I/O error the journal is unusable and the process must exit: it is unknown what was
written, and a second fsync could succeed although the kernel has dropped the dirty pages.

Writing to a deleted file succeeds, so a flush first checks that its segment is still in place.
If not, it raises FileLostError, and the journal stays usable for `rebuild`.

Not thread-safe. While `run_long` is in progress, the owning thread may read but must not write.
"""

import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Final

from statehouse_cluster.disk.entries import APPLICATION, EntryCache, LogEntry, LogView
from statehouse_cluster.disk.files import TEMP_SUFFIX, Files, RunLong, is_missing, run_inline
from statehouse_cluster.disk.record import (
    PAYLOAD_BYTES_MAX,
    FileLostError,
    JournalCorruptError,
    JournalFailedError,
)
from statehouse_cluster.disk.segment import Presence, Segment, parse_segment_name
from statehouse_cluster.disk.vote import TERM_MAX, VOTE_NAME, Vote, load_vote, store_vote
from statehouse_cluster.interfaces import entry_digest

SEGMENT_BYTES: Final = 16 * 1024 * 1024
CACHE_BYTES: Final = 20 * 1024 * 1024

BASE_PAYLOAD = b"\x01"
"""Payload of the base entry of a new or reset log: a no-op."""

_FIRST_GENERATION = 1


class Journal:
    """A log with consecutive indexes and non-decreasing terms, plus the current term and vote.

    An invalid call raises ValueError, or IndexError for a missing entry, and changes nothing. After
    an OSError or JournalCorruptError, every method raises JournalFailedError; properties keep their
    last values.
    """

    def __init__(
        self,
        directory: Path,
        files: Files,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        report: Callable[[str], None],
    ) -> None:
        """Open or create the journal. Its whole content is durable when this returns.

        Args:
            directory: The journal's directory.
            files: The file system.
            segment_bytes: Start a new segment once the current one has reached this size.
            cache_bytes: Size of the cache of flushed entries.
            report: Receives a log line for each leftover of a crash that is cleaned up.

        Raises:
            JournalCorruptError: The journal is corrupt. Nothing was changed.
            OSError: An I/O operation failed.
        """
        self._directory = directory
        self._files = files
        self._generation, self._segments, self._vote = _open_directory(directory, files, report)
        self._segment_bytes = segment_bytes
        self._cache = EntryCache(cache_bytes)
        self._pending: list[LogEntry] = []
        self.first_index = self._segments[0].base_index
        """The index of the first entry, the base."""
        self.last_index = self._segments[-1].last_index
        """The index of the last entry, flushed or not."""
        self._last_term = self._segment_of(self.last_index).term_at(self.last_index)
        self._usable = True
        self._failure: BaseException | None = None
        self.run_long: RunLong = run_inline
        """Runs slow disk I/O."""
        self.is_slow = False
        """Whether small writes go through `run_long`, too."""
        self.is_temporary = False
        """Whether it is never opened again, and so may go on writing to a deleted file."""
        self.presence_check_interval_s = 0.0
        """How long after a check of the open segment a flush may go without one."""
        self._presence_check_due_at = 0.0
        self.flush_count = 0
        """The number of batches written and synced."""

    @property
    def term(self) -> int:
        """The current term; initially 0."""
        return self._vote.term

    @property
    def vote(self) -> str | None:
        """The member this node voted for in the current term, or None."""
        return self._vote.name

    @property
    def dirty(self) -> bool:
        """Whether there are unflushed entries."""
        return bool(self._pending)

    @property
    def bytes_retained(self) -> int:
        """The total size of the segment files."""
        return sum(segment.size_bytes for segment in self._segments)

    def free_bytes(self) -> int:
        """Return the free space on the journal's file system."""
        return self._files.free_bytes(self._directory)

    def term_at(self, index: int) -> int:
        """Return the term of an entry. Raises IndexError if it is not in the log."""
        self._check_contains(index)
        flushed_index = self._flushed_index
        if index > flushed_index:
            return self._pending[index - flushed_index - 1].term
        return self._segment_of(index).term_at(index)

    def digest_at(self, index: int) -> int:
        """Return the `entry_digest` of the last application entry up to `index`, or 0 if none.

        That entry may have been compacted. Raises IndexError if `index` is not in the log.
        """
        self._check_contains(index)
        segment = self._segment_of(index)
        for entry in reversed(self.view(segment.base_index, index + 1)):
            if entry.payload[:1] == APPLICATION:
                return entry_digest(entry.payload[1:])
        return segment.previous_digest

    def entry(self, index: int) -> LogEntry:
        """Return an entry. Raises IndexError if it is not in the log."""
        cached = self._cache.get(index)
        if cached is not None and self._usable:
            return cached
        self._check_contains(index)
        flushed_index = self._flushed_index
        if index > flushed_index:
            return self._pending[index - flushed_index - 1]
        return self._read(index)

    def view(self, start: int, stop: int) -> LogView:
        """Return a lazy view of entries [start, stop). Raises IndexError if any is missing."""
        self._check_usable()
        if start < stop and not (self.first_index <= start and stop <= self.last_index + 1):
            raise IndexError(
                f"entries {start} to {stop - 1} are not all in the log, which contains "
                f"{self.first_index} to {self.last_index}"
            )
        return LogView(self.entry, range(start, stop))

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Append an entry. It is not durable until `flush`."""
        self._check_usable()
        if index != self.last_index + 1:
            raise ValueError(f"entry {index} cannot follow entry {self.last_index}")
        if not self._last_term <= term <= TERM_MAX:
            raise ValueError(
                f"entry {index} of term {term} cannot follow one of term {self._last_term}"
            )
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise ValueError(
                f"entry {index} has {len(payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}"
            )
        self._pending.append(LogEntry(payload, index, term))
        self.last_index = index
        self._last_term = term

    def flush(self) -> None:
        """Make all appended entries durable."""
        self._check_usable()
        if not self._pending:
            return
        segment = self._segments[-1]
        is_full = segment.size_bytes >= self._segment_bytes and len(segment) > 0
        # Closing a deleted segment would discard its entries, and hide that it was emptied.
        if is_full or self._is_presence_check_due():
            self._check_presence(segment, is_full=is_full)
        with self._disk():
            if is_full:
                segment = self._begin_segment(segment)
            segment.write_batch(self._files, self._pending, self.run_long, is_slow=self.is_slow)
        for entry in self._pending:
            self._cache.put(entry)
        self._pending = []
        self.flush_count += 1

    def begin_segment(self) -> None:
        """Start a new segment, so that compaction can later drop all current entries."""
        self.flush()
        if len(self._segments[-1]):
            with self._disk():
                self._begin_segment(self._segments[-1])

    def truncate_from(self, index: int) -> None:
        """Durably remove entry `index` and all later entries. The base cannot be removed.

        A crash during the call may leave some of these entries, but never a gap.
        """
        self._check_usable()
        if not self.first_index < index <= self.last_index + 1:
            raise ValueError(
                f"the log from {self.first_index} to {self.last_index} cannot be truncated from "
                f"{index}: the first entry must remain"
            )
        flushed_index = self._flushed_index
        del self._pending[max(0, index - flushed_index - 1) :]
        if index <= flushed_index:
            with self._disk():
                self._truncate_on_disk(index)
        self.last_index = index - 1
        self._last_term = self.term_at(index - 1)
        self._cache.keep(range(self.first_index, index))

    def index_within(self, size_bytes: int) -> int:
        """Return the first index of the newest segments (one or more) that fit in `size_bytes`."""
        oldest = len(self._segments) - 1
        size_bytes -= self._segments[oldest].size_bytes
        while oldest > 0 and self._segments[oldest - 1].size_bytes <= size_bytes:
            oldest -= 1
            size_bytes -= self._segments[oldest].size_bytes
        return self._segments[oldest].base_index

    def can_compact_to(self, index: int) -> bool:
        """Return whether `compact_to` would drop a segment."""
        segments = self._segments
        return len(segments) > 1 and len(segments[1]) > 0 and segments[1].base_index <= index

    def compact_to(self, index: int) -> None:
        """Compact the log: drop all segments before the one that contains `index`.

        Their entries must be durable elsewhere. Segments are removed durably, oldest first, so a
        crash cannot leave a gap.
        """
        self._check_usable()
        if index > self.last_index:
            raise ValueError(
                f"the log cannot be compacted to {index}: its last entry is {self.last_index}"
            )
        first_index = self.first_index
        with self._disk():
            while self.can_compact_to(index):
                # Update the index first, because reads are allowed during `run_long`.
                oldest = self._segments.pop(0)
                self.first_index = self._segments[0].base_index
                self.run_long(partial(self._remove, oldest))
        if self.first_index != first_index:
            self._cache.keep(range(self.first_index, self.last_index + 1))

    def reset(self, index: int, term: int, digest: int = 0) -> None:
        """Durably replace the whole log with a single base entry, whose `digest_at` is `digest`.

        A crash during the call leaves either the old log or the new one. Old segment files may
        reappear after a crash; the next start recognizes them by their generation.
        """
        self._check_usable()
        if index < 0 or not 0 <= term <= TERM_MAX:
            raise ValueError(f"invalid base entry: index {index}, term {term}")
        self._replace_log([LogEntry(BASE_PAYLOAD, index, term)], digest)

    def lost_files(self) -> list[Path]:
        """Return the journal's files that another program has deleted or changed."""
        files, vote = self._files, self._directory / VOTE_NAME
        lost = [
            segment.path
            for segment in self._segments
            if segment.presence(files) is not Presence.INTACT
            or (self._usable and segment.has_lost_header(files))
        ]
        # After a failed write, the files differ from this object through no other program's fault.
        if not self._usable:
            lost = [path for path in lost if is_missing(files, path)]
        return [*lost, vote] if is_missing(files, vote) else lost

    def has_foreign_files(self) -> bool:
        """Whether the directory has a segment that this journal has not written."""
        own = {s.path.name for s in self._segments if s.presence(self._files) != Presence.REPLACED}
        with suppress(FileNotFoundError):
            names = self._files.list_directory(self._directory)
            return any(parse_segment_name(name) for name in names if name not in own)
        return False

    def rebuild(self, index: int, term: int, digest: int) -> None:
        """Like `reset`, but keep the flushed entries after `index`, and store the vote again.

        The entries come from the cache, the open segment and the files that remain. Raises
        FileLostError if one is in none of them.
        """
        kept = list(self.view(index + 1, self._flushed_index + 1))
        with self._disk():
            self._files.make_directory(self._directory)
            self._files.sync_directory(self._directory.parent)
            store_vote(self._files, self._directory, self._vote)
        self._replace_log([LogEntry(BASE_PAYLOAD, index, term), *kept], digest)

    def set_term_and_vote(self, term: int, vote: str | None) -> None:
        """Durably store the term and vote. Terms never decrease, and each allows only one vote."""
        self._check_usable()
        if not self._vote.term <= term <= TERM_MAX:
            raise ValueError(f"term {term} cannot follow term {self._vote.term}")
        if term == self._vote.term and self._vote.name not in (None, vote):
            raise ValueError(
                f"cannot vote for {vote} in term {term}: already voted for {self._vote.name}"
            )
        new_vote = Vote(term, vote)
        if new_vote == self._vote:
            return
        with self._disk():
            store_vote(self._files, self._directory, new_vote)
        self._vote = new_vote

    def close(self) -> None:
        """Close the journal, discarding unflushed entries. Idempotent."""
        self._usable = False
        self._segments[-1].close(self._files)

    @property
    def _flushed_index(self) -> int:
        return self.last_index - len(self._pending)

    def _is_presence_check_due(self) -> bool:
        if not self.presence_check_interval_s:
            return True  # The simulation must read no real clock.
        if (now := time.monotonic()) < self._presence_check_due_at:
            return False
        self._presence_check_due_at = now + self.presence_check_interval_s
        return True

    def _check_presence(self, segment: Segment, *, is_full: bool) -> None:
        is_lost = segment.presence(self._files) is not Presence.INTACT
        is_lost = is_lost or (is_full and segment.has_lost_header(self._files))
        if is_lost and not self.is_temporary:
            raise FileLostError(segment.path)

    def _segment_of(self, index: int) -> Segment:
        last = self._segments[-1]
        if index >= last.base_index:
            return last
        return self._segments[bisect_right(self._segments, index, key=attrgetter("base_index")) - 1]

    def _read(self, index: int) -> LogEntry:
        segment = self._segment_of(index)
        with self._disk():
            is_readable = segment.is_readable(self._files)
            entries = segment.read(self._files, index) if is_readable else []
        if not is_readable:
            raise FileLostError(segment.path)
        for entry in reversed(entries):
            self._cache.put(entry)
        return entries[0]

    def _replace_log(self, entries: Sequence[LogEntry], digest: int) -> None:
        with self._disk():
            self._segments[-1].close(self._files)
            segment = Segment(self._directory, self._generation + 1, entries[0].index, digest)
            segment.create(self._files, entries)
            replaced, self._segments = self._segments, [segment]
            for old in replaced:
                self._unlink(old)
        self._generation += 1
        self._pending = []
        self._cache.keep(range(0))
        self.first_index, self.last_index = entries[0].index, entries[-1].index
        self._last_term = entries[-1].term

    def _begin_segment(self, previous: Segment) -> Segment:
        digest = self.digest_at(previous.last_index)
        previous.close(self._files)
        segment = Segment(self._directory, self._generation, previous.last_index + 1, digest)
        segment.create(self._files, [], self.run_long)
        self._segments.append(segment)
        return segment

    def _truncate_on_disk(self, index: int) -> None:
        """Remove segments durably, newest first, so that a crash cannot leave a gap."""
        if self._segments[-1].base_index >= index:
            self._segments[-1].close(self._files)
            while self._segments[-1].base_index >= index:
                self._remove(self._segments.pop())
            self._segments[-1].open(self._files)
        if self._segments[-1].last_index >= index:
            self._segments[-1].truncate_from(self._files, index)

    def _remove(self, segment: Segment) -> None:
        self._unlink(segment)
        self._files.sync_directory(self._directory)

    def _unlink(self, segment: Segment) -> None:
        with suppress(FileNotFoundError):  # Another program was faster.
            self._files.unlink(segment.path)

    @contextmanager
    def _disk(self) -> Iterator[None]:
        """Wrap a disk access: any exception makes the journal unusable."""
        try:
            yield
        except BaseException as error:
            self._usable = False
            self._failure = error
            raise

    def _check_usable(self) -> None:
        if not self._usable:
            raise JournalFailedError(self._directory, self._failure)

    def _check_contains(self, index: int) -> None:
        self._check_usable()
        if not self.first_index <= index <= self.last_index:
            raise IndexError(
                f"entry {index} is not in the log, which contains {self.first_index} to "
                f"{self.last_index}"
            )


def _open_directory(
    directory: Path, files: Files, report: Callable[[str], None]
) -> tuple[int, list[Segment], Vote]:
    """Create or load the journal, and return its generation, segments and vote.

    Leftovers of a crash are removed and logged: temporary files, a torn tail, and segments of a
    replaced generation. If there are two generations the newer one wins, because its first
    segment is renamed into place only once it is durable. Corruption raises an error and nothing
    is changed.

    The directory is synced before its entries are trusted. If the previous process was killed,
    they may exist only in the page cache, and this process's votes and acknowledgements will
    depend on them.
    """
    files.make_directory(directory)
    files.sync_directory(directory.parent)
    files.sync_directory(directory)
    names = files.list_directory(directory)
    segment_files = {
        name: parsed for name in names if (parsed := parse_segment_name(name)) is not None
    }
    if segment_files:
        if VOTE_NAME not in names:
            raise JournalCorruptError(directory / VOTE_NAME, 0, "the file is missing")
        vote = load_vote(files, directory)
        generation = max(parsed[0] for parsed in segment_files.values())
        base_indexes = sorted(
            base
            for file_generation, base in segment_files.values()
            if file_generation == generation
        )
        segments = _load(directory, generation, base_indexes, files, report)
    else:
        vote = _initial_vote(directory, names, files)
        generation = _FIRST_GENERATION
        segments = [Segment(directory, generation, 0)]
        segments[0].create(files, [LogEntry(BASE_PAYLOAD, 0, 0)])
    replaced = [name for name, parsed in segment_files.items() if parsed[0] != generation]
    _remove_leftovers(directory, replaced, files, report)
    return generation, segments, vote


def _initial_vote(directory: Path, names: list[str], files: Files) -> Vote:
    """The vote file is written before the first segment, so a log without one is always corrupt."""
    vote = Vote(0, None)
    if VOTE_NAME not in names:
        store_vote(files, directory, vote)
    elif load_vote(files, directory) != vote:
        raise JournalCorruptError(directory, 0, "a vote is recorded, but there is no log segment")
    return vote


def _load(
    directory: Path,
    generation: int,
    base_indexes: list[int],
    files: Files,
    report: Callable[[str], None],
) -> list[Segment]:
    segments: list[Segment] = []
    term, content = 0, b""
    for base_index in base_indexes:
        segment = Segment(directory, generation, base_index)
        if segments and segments[-1].last_index + 1 != base_index:
            reason = (
                f"the segment starts at entry {base_index}, but the previous one ends at "
                f"{segments[-1].last_index}"
            )
            raise JournalCorruptError(segment.path, 0, reason)
        is_last = base_index == base_indexes[-1]
        content, torn_tail = segment.load(files, last=is_last)
        if len(segment) == 0 and not (is_last and segments):
            raise JournalCorruptError(
                segment.path, segment.size_bytes, "the segment has no entries"
            )
        if len(segment) and segment.term_at(base_index) < term:
            reason = f"entry {base_index} has a lower term than the previous entry's term {term}"
            raise JournalCorruptError(segment.path, segment.size_bytes, reason)
        if segments and segments[-1].loaded_digest != segment.previous_digest:
            reason = "the segment and the previous one are from different copies of the directory"
            raise JournalCorruptError(segment.path, 0, reason)
        if len(segment):
            term = segment.term_at(segment.last_index)
        if torn_tail:
            report(f"truncated a torn write left by a crash: {torn_tail}")
        segments.append(segment)
    segments[-1].rewrite(files, content)
    return segments


def _remove_leftovers(
    directory: Path, replaced: list[str], files: Files, report: Callable[[str], None]
) -> None:
    """Remove leftover files. No sync is needed: if they reappear, the next start removes them."""
    temporary = [name for name in files.list_directory(directory) if name.endswith(TEMP_SUFFIX)]
    for name in temporary:
        report(f"removed {directory / name}: temporary file left by a crash")
        files.unlink(directory / name)
    for name in replaced:
        report(f"removed {directory / name}: its log was replaced by a snapshot")
        files.unlink(directory / name)
