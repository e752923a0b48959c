"""Keeps the Raft log and this node's term and vote on its disk, and defines what is durable when.

`append` keeps entries in memory; `flush` writes and syncs all of them at once. Term and vote,
truncation and reset are durable when their call returns. It knows neither messages nor pysyncobj,
nor what a payload means.

The log is a row of segment files (segment.py) of one generation. Its first entry is the base, which
always exists. A reset begins a new generation, so that it happens in one rename. Directories are
synced between steps whose order matters: whenever the machine stops, a log without gaps is left.
record.py tells a torn end from damage, opening.py deals with it at the next start.

After an error from the disk the journal cannot be used: nobody can say what was written, and a
second fsync would only say that the kernel has forgotten. The process has to stop.

One thread only. While a long operation runs, that thread may read here, and change nothing.
"""

from __future__ import annotations

from bisect import bisect_right
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from statehouse_cluster.disk.entries import EntryCache, LogEntry, LogView
from statehouse_cluster.disk.files import at_once
from statehouse_cluster.disk.opening import BASE_PAYLOAD, open_directory
from statehouse_cluster.disk.record import PAYLOAD_BYTES_MAX, JournalFailedError
from statehouse_cluster.disk.segment import Segment
from statehouse_cluster.disk.vote import TERM_MAX, Vote, store_vote

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path
    from typing import Final

    from statehouse_cluster.disk.files import Files, RunLong
    from statehouse_cluster.disk.opening import Opened


SEGMENT_BYTES: Final = 16 * 1024 * 1024
CACHE_BYTES: Final = 20 * 1024 * 1024


class Journal:
    """A log of entries with dense indexes and terms that never decrease, and the vote.

    A call that makes no sense raises ValueError, or IndexError for a missing entry, and changes
    nothing. After an OSError or JournalCorruptError every call raises JournalFailedError;
    properties keep their last values.
    """

    def __init__(
        self,
        directory: Path,
        files: Files,
        opened: Opened,
        *,
        segment_bytes: int,
        cache_bytes: int,
    ) -> None:
        """Use `open`."""
        self._directory = directory
        self._files = files
        self._generation, self._segments, self._vote = opened
        self._segment_bytes = segment_bytes
        self._cache = EntryCache(cache_bytes)
        self._pending: list[LogEntry] = []
        self.first_index = self._segments[0].base_index
        """The index of the base, the first entry."""
        self.last_index = self._segments[-1].last_index
        """The index of the last entry, flushed or not."""
        self._last_term = self._term_on_disk(self.last_index)
        self._usable = True
        self._failure: BaseException | None = None
        self.run_long: RunLong = at_once
        """Runs what may take long."""
        self.flush_count = 0
        """How often entries were written and synced."""

    @classmethod
    def open(
        cls,
        directory: Path,
        files: Files,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        report: Callable[[str], None],
    ) -> Journal:
        """Opens the journal in `directory`, or makes it; everything in it is durable then.

        segment_bytes: a segment of this size takes no more entries. cache_bytes: memory for entries
        that are on the disk. report: gets a line for each trace of a crash that was cleared away.
        Raises OSError, or JournalCorruptError, and then nothing was changed.
        """
        opened = open_directory(directory, files, report)
        return cls(directory, files, opened, segment_bytes=segment_bytes, cache_bytes=cache_bytes)

    @property
    def term(self) -> int:
        """The current term; 0 before the first."""
        return self._vote.term

    @property
    def vote(self) -> str | None:
        """The member this node voted for in the current term, or None."""
        return self._vote.name

    @property
    def dirty(self) -> bool:
        """Whether some entries are not on the disk yet."""
        return bool(self._pending)

    @property
    def bytes_retained(self) -> int:
        """The bytes of all segments on the disk."""
        return sum(segment.size_bytes for segment in self._segments)

    def free_bytes(self) -> int:
        """Bytes that may still be written to its disk."""
        return self._files.free_bytes(self._directory)

    def term_at(self, index: int) -> int:
        """The term of an entry; IndexError if the log does not hold it."""
        self._check_holds(index)
        flushed = self._flushed_index
        if index > flushed:
            return self._pending[index - flushed - 1].term
        return self._term_on_disk(index)

    def entry(self, index: int) -> LogEntry:
        """An entry; IndexError if the log does not hold it."""
        cached = self._cache.get(index)
        if cached is not None and self._usable:
            return cached
        self._check_holds(index)
        flushed = self._flushed_index
        return self._read(index) if index <= flushed else self._pending[index - flushed - 1]

    def view(self, start: int, stop: int) -> LogView:
        """Entries start..stop-1, read on access; IndexError if the log does not hold them all."""
        self._check_usable()
        if start < stop and not (self.first_index <= start and stop <= self.last_index + 1):
            raise IndexError(
                f"entries {start} to {stop - 1} are not all in the log: it holds "
                f"{self.first_index} to {self.last_index}"
            )
        return LogView(self.entry, range(start, stop))

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry; it is in memory only until `flush`."""
        self._check_usable()
        if index != self.last_index + 1:
            raise ValueError(f"entry {index} cannot follow entry {self.last_index}")
        if not self._last_term <= term <= TERM_MAX:
            raise ValueError(
                f"entry {index} of term {term} cannot follow one of term {self._last_term}"
            )
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise ValueError(
                f"entry {index} has {len(payload)} bytes; at most {PAYLOAD_BYTES_MAX} are stored"
            )
        self._pending.append(LogEntry(payload, index, term))
        self.last_index = index
        self._last_term = term

    def flush(self) -> None:
        """Returns when everything appended is on the disk."""
        self._check_usable()
        if not self._pending:
            return
        with self._disk():
            segment = self._segments[-1]
            if segment.size_bytes >= self._segment_bytes and len(segment):
                segment = self._begin_segment(segment)
            segment.write_batch(self._files, self._pending, self.run_long)
        for entry in self._pending:
            self._cache.put(entry)
        self._pending = []
        self.flush_count += 1

    def begin_segment(self) -> None:
        """Lets later entries go to a new segment, so that `cut_to` can drop all that are here."""
        self.flush()
        if len(self._segments[-1]):
            with self._disk():
                self._begin_segment(self._segments[-1])

    def truncate_from(self, index: int) -> None:
        """Removes entry `index` and all behind it, durably. The base cannot be removed.

        After a crash on the way some of these entries may still be there, without a gap.
        """
        self._check_usable()
        if not self.first_index < index <= self.last_index + 1:
            raise ValueError(
                f"the log from {self.first_index} to {self.last_index} cannot be truncated from "
                f"{index}: the first entry stays"
            )
        flushed = self._flushed_index
        del self._pending[max(0, index - flushed - 1) :]
        if index <= flushed:
            with self._disk():
                self._truncate_on_disk(index)
        self.last_index = index - 1
        self._last_term = self.term_at(index - 1)
        self._cache.keep(range(self.first_index, index))

    def index_within(self, size_bytes: int) -> int:
        """The first index of the last segments that fit into `size_bytes`, or of the last one."""
        place = len(self._segments) - 1
        size_bytes -= self._segments[place].size_bytes
        while place > 0 and self._segments[place - 1].size_bytes <= size_bytes:
            place -= 1
            size_bytes -= self._segments[place].size_bytes
        return self._segments[place].base_index

    def can_cut_to(self, index: int) -> bool:
        """Whether `cut_to` would drop anything."""
        return len(self._segments) > 1 and self._has_base_within(self._segments[1], index)

    def cut_to(self, index: int) -> None:
        """Drops all segments below the one that holds `index`.

        Their entries must be durable elsewhere. The oldest goes first, each durably: no gap can be.
        """
        self._check_usable()
        if index > self.last_index:
            raise ValueError(
                f"the log cannot be cut to {index}: its last entry is {self.last_index}"
            )
        first_index = self.first_index
        with self._disk():
            while self.can_cut_to(index):
                # Nobody may look for an entry there meanwhile.
                oldest = self._segments.pop(0)
                self.first_index = self._segments[0].base_index
                self.run_long(partial(self._remove, oldest))
        if self.first_index != first_index:
            self._cache.keep(range(self.first_index, self.last_index + 1))

    def reset(self, index: int, term: int) -> None:
        """Replaces the whole log by one base entry of this index and term, durably.

        A crash on the way leaves the old log or the new one. It may bring back files of the old
        one: the next start knows them by their generation.
        """
        self._check_usable()
        if index < 0 or not 0 <= term <= TERM_MAX:
            raise ValueError(f"there is no base entry {index} of term {term}")
        base = LogEntry(BASE_PAYLOAD, index, term)
        with self._disk():
            self._segments[-1].close(self._files)
            segment = Segment(self._directory, self._generation + 1, index)
            segment.create(self._files, [base])
            replaced, self._segments = self._segments, [segment]
            for old in replaced:
                self._files.unlink(old.path)
        self._generation += 1
        self._pending = []
        self._cache.keep(range(0))
        self.first_index = self.last_index = index
        self._last_term = term

    def set_term_and_vote(self, term: int, vote: str | None) -> None:
        """Stores both durably. A term never decreases, and a vote is given once in a term."""
        self._check_usable()
        if not self._vote.term <= term <= TERM_MAX:
            raise ValueError(f"term {term} cannot follow term {self._vote.term}")
        if term == self._vote.term and self._vote.name not in (None, vote):
            raise ValueError(
                f"the vote of term {term} was given to {self._vote.name}, {vote} cannot have it"
            )
        wanted = Vote(term, vote)
        if wanted == self._vote:
            return
        with self._disk():
            store_vote(self._files, self._directory, wanted)
        self._vote = wanted

    def close(self) -> None:
        """Closes its file; what was not flushed is lost. May be called again."""
        self._usable = False
        self._segments[-1].close(self._files)

    @property
    def _flushed_index(self) -> int:
        return self.last_index - len(self._pending)

    def _term_on_disk(self, index: int) -> int:
        return self._segment_of(index).term_at(index)

    def _segment_of(self, index: int) -> Segment:
        last = self._segments[-1]
        if index >= last.base_index:
            return last
        return self._segments[bisect_right(self._segments, index, key=_base_index) - 1]

    def _read(self, index: int) -> LogEntry:
        with self._disk():
            entries = self._segment_of(index).read(self._files, index)
        for entry in reversed(entries):
            self._cache.put(entry)
        return entries[0]

    def _begin_segment(self, full: Segment) -> Segment:
        full.close(self._files)
        segment = Segment(self._directory, self._generation, full.last_index + 1)
        segment.create(self._files, [], self.run_long)
        self._segments.append(segment)
        return segment

    def _truncate_on_disk(self, index: int) -> None:
        """Removes the newest segment first, each durably: no gap can be."""
        if self._segments[-1].base_index >= index:
            self._segments[-1].close(self._files)
            while self._segments[-1].base_index >= index:
                self._remove(self._segments.pop())
            self._segments[-1].open(self._files)
        if self._segments[-1].last_index >= index:
            self._segments[-1].truncate_from(self._files, index)

    def _remove(self, segment: Segment) -> None:
        self._files.unlink(segment.path)
        self._files.sync_directory(self._directory)

    @staticmethod
    def _has_base_within(segment: Segment, index: int) -> bool:
        return len(segment) > 0 and segment.base_index <= index

    @contextmanager
    def _disk(self) -> Iterator[None]:
        """Surrounds every access to the disk: any error makes the journal unusable."""
        try:
            yield
        except BaseException as error:
            self._usable = False
            self._failure = error
            raise

    def _check_usable(self) -> None:
        if not self._usable:
            raise JournalFailedError(self._directory, self._failure)

    def _check_holds(self, index: int) -> None:
        self._check_usable()
        if not self.first_index <= index <= self.last_index:
            raise IndexError(
                f"entry {index} is not in the log: it holds {self.first_index} to {self.last_index}"
            )


def _base_index(segment: Segment) -> int:
    return segment.base_index
