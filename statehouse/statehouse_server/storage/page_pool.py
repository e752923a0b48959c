"""Keeps recently read pages in memory, up to a fixed size. It only remembers.

A page covers a range of row keys, and has every live record in it at one commit_ts. The pages of a
layer do not overlap. All reads of one agent share a layer, whatever their prefixes. Reads across
agents have a layer for each kind of key that they ask for, so that their pages are dense. There may
be any number of layers: a write finds those that concern it by name.

Before any view can see a batch, `note` marks its keys in the pages that cover them. A reader reads
the marked keys again, at its own commit_ts. So a page serves later points, and earlier ones back to
its creation. A point before that gets layers of its own, which no write concerns.

Forks, removals and erasures change keys that they do not write, so they drop the pages of their
range. An erasure also drops all pages with inherited rows. Trimming changes only the past.

A page is added some time after its view was opened. Two short logs tell what it has missed since;
if they do not reach back that far, it is not kept.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice, repeat, takewhile
from operator import methodcaller
from threading import Lock
from typing import Final

from statehouse_server.core.erasures import DONE, decode_job
from statehouse_server.core.keys import (
    Table,
    agent_of,
    terminated,
)
from statehouse_server.core.pages import Page
from statehouse_server.core.view import Put
from statehouse_server.storage.mvcc.lineage import FORK_OR_REMOVAL
from statehouse_server.storage.page_layers import (
    NAME_BYTES,
    Entry,
    Extent,
    Found,
    Keys,
    Layer,
    Layers,
    PresentLayers,
)

_MARKS_MAX: Final = 64
"""With more keys to read again, a page is dropped."""
_LOGGED_WRITES_MAX: Final = 8192
_LOGGED_DROPS_MAX: Final = 1024
_REPLACED_PAGES_MAX: Final = 512
"""The small pages that one read replaces by a larger one."""
_is_fork_or_removal: Final = methodcaller("endswith", FORK_OR_REMOVAL)


@dataclass(slots=True)
class PoolCounts:
    """For the metrics. They continue when a snapshot replaces the pool."""

    hits: int = 0
    misses: int = 0
    evictions: int = 0


def erased_ranges(puts: Iterable[Put]) -> list[bytes]:
    """Returns the prefixes of the row keys whose erasure a batch begins or continues."""
    return [
        agent + decode_job(row).prefix
        for table, agent, row in puts
        if table == Table.ERASURES and not agent.startswith(DONE)
    ]


class PagePool:
    """The pages of one database. Any thread may use it."""

    def __init__(
        self, capacity_bytes: int = 0, commit_ts: int = 0, counts: PoolCounts | None = None
    ) -> None:
        self.capacity_bytes = capacity_bytes
        self.size_bytes = 0
        self.counts = counts or PoolCounts()
        self.epoch = 0
        """Increases whenever the past may have changed."""
        self._lock = Lock()
        self._present, self._past = PresentLayers(), Layers()
        self._by_last_use: OrderedDict[Entry, None] = OrderedDict()
        self._is_used = False
        """Until then nothing is logged, so that the pool costs other workloads nothing."""
        self._logged_since = commit_ts
        self._writes: deque[tuple[int, bytes]] = deque(maxlen=_LOGGED_WRITES_MAX)
        self._drops: deque[tuple[int, bytes, bool]] = deque(maxlen=_LOGGED_DROPS_MAX)
        """The commit_ts, the prefix, and whether it was an erasure."""

    # -- For the store

    def note(
        self,
        commit_ts: int,
        written: Collection[bytes],
        erased: Iterable[bytes] = (),
        trimmed: Iterable[bytes] = (),
    ) -> None:
        """Takes in a batch that ends at `commit_ts`, before any view sees it.

        `written` has row keys, `erased` prefixes of row keys, and `trimmed` the keys of agents.
        """
        with self._lock:
            if not self._is_used:
                self._logged_since = commit_ts
                self.epoch += 1  # It does not look at what the batch changes.
                return
            self._writes.extend(zip(repeat(commit_ts), written))
            for prefix in erased:
                self._drop_range(commit_ts, prefix, is_erasure=True)
            for agent in trimmed:
                self._drop_past(agent)
            for row_key in filter(_is_fork_or_removal, written):
                self._drop_range(commit_ts, agent_of(row_key), is_erasure=False)
            for row_key in written:
                for entry in self._present.entries_with(row_key):
                    self._mark(entry, row_key, commit_ts)
            self._evict()

    def successor(self, commit_ts: int) -> "PagePool":
        """Returns an empty pool to replace this one, which keeps no page from now on."""
        with self._lock:
            successor = PagePool(self.capacity_bytes, commit_ts, self.counts)
            self.capacity_bytes = self.size_bytes = 0
            self._present, self._past = PresentLayers(), Layers()
            self._by_last_use.clear()
            return successor

    def _mark(self, entry: Entry, row_key: bytes, commit_ts: int) -> None:
        if row_key not in entry.marks:
            self._grow(entry, NAME_BYTES + len(row_key))
        entry.marks[row_key] = commit_ts
        if len(entry.marks) > _MARKS_MAX:
            entry.marks = {key: ts for key, ts in entry.marks.items() if ts > entry.at}
            entry.since = entry.at
            self._recount(entry)
        # Whether a path still exists depends on other keys too.
        if entry.layer[0].delimiter or len(entry.marks) > _MARKS_MAX:
            self._remove([entry])

    def _drop_range(self, commit_ts: int, prefix: bytes, *, is_erasure: bool) -> None:
        self.epoch += 1
        self._drops.append((commit_ts, prefix, is_erasure))
        for layers in (self._present, self._past):
            self._remove(layers.overlapping(prefix))
            if is_erasure:
                self._remove(list(layers.with_forks))

    def _drop_past(self, agent: bytes) -> None:
        self.epoch += 1
        self._remove(self._past.overlapping(agent))
        self._remove(list(self._past.with_forks))

    # -- For readers

    def find(self, keys: Keys, position: bytes, at: int, *, reverse: bool = False) -> Found | None:
        """Returns the page with the keys that follow a position, if it can serve `at`.

        With `reverse`, it is the page with the keys up to the position.
        """
        with self._lock:
            self._is_used = self.capacity_bytes > 0
            entry = self._entry_with(keys, position if reverse else position + b"\0", at)
            if entry is None:
                return None
            self.counts.hits += 1
            self._by_last_use.move_to_end(entry)
            return entry.found_at(at)

    def is_agent_checked(self, keys: Keys, row_key: bytes, at: int) -> bool:
        """Whether `note_checked_agent` was called for the agent and the page of a row."""
        with self._lock:
            entry = self._entry_with(keys, row_key, at)
            return entry is not None and agent_of(row_key) in entry.checked_agents

    def note_checked_agent(self, keys: Keys, row_key: bytes, at: int) -> None:
        """Remembers that a row's agent has passed its whole check."""
        with self._lock:
            entry, agent = self._entry_with(keys, row_key, at), agent_of(row_key)
            if entry is not None and agent not in entry.checked_agents:
                entry.checked_agents.add(agent)
                self._grow(entry, NAME_BYTES + len(agent))
                self._evict()

    def has_range(self, keys: Keys, start: bytes, end: bytes, at: int, pages_max: int) -> bool:
        """Whether at most so many pages have all keys with start < key <= end."""
        with self._lock:
            for _ in range(pages_max):
                if (entry := self._entry_with(keys, start + b"\0", at)) is None:
                    return False
                if (start := entry.extent.end) >= end:
                    return True
            return False

    def gap_end(self, keys: Keys, position: bytes, end: bytes, at: int) -> bytes:
        """Returns where a read from a position should stop, at the latest at `end`.

        It passes over small pages, and so merges them, but keeps the boundaries of full ones.
        """
        with self._lock:
            for layer in self._layers_for(keys, at):
                entries = islice(layer.following(position), _REPLACED_PAGES_MAX + 1)
                for number, entry in enumerate(entries):
                    start = entry.extent.start
                    if start >= end:
                        break
                    is_boundary = entry.extent.is_full or number == _REPLACED_PAGES_MAX
                    # A read can continue only after a whole name, and a scope begins with a prefix.
                    if is_boundary and position < start and start.endswith(terminated("")):
                        end = start
            return end

    def gap_start(self, keys: Keys, start: bytes, position: bytes, at: int) -> bytes:
        """Like `gap_end`, for a read that goes back from a position, at most to `start`."""
        with self._lock:
            for layer in self._layers_for(keys, at):
                last = bisect_left(layer.ends, position)
                earlier = layer.entries[max(last - _REPLACED_PAGES_MAX - 1, 0) : last]
                for number, entry in enumerate(reversed(earlier)):
                    if entry.extent.end <= start:
                        break
                    if entry.extent.is_full or number == _REPLACED_PAGES_MAX:
                        start = entry.extent.end
            return start

    def add(
        self, keys: Keys, extent: Extent, page: Page, at: int, epoch: int | None
    ) -> Entry | None:
        """Offers a page that was read at `at`. Returns its entry if it is kept.

        `epoch` is the pool's when the view was opened, or None if `at` was the present then.
        """
        with self._lock:
            if not self.capacity_bytes:
                return None
            if (entry := self._present_entry(keys, extent, page, at)) is not None:
                return self._insert(entry)
        return self.add_past(keys, extent, page, at, epoch)

    def add_past(
        self, keys: Keys, extent: Extent, page: Page, at: int, epoch: int | None
    ) -> Entry | None:
        """Like `add`, for a page that is to serve only `at`."""
        with self._lock:
            if epoch != self.epoch or not self.capacity_bytes:
                return None
            return self._insert(Entry((keys, at), extent, page, at, at))

    def update(self, entry: Entry, page: Page, at: int) -> bool:
        """Offers the entry's page as it is at `at`, and counts its growth. True if it is kept."""
        with self._lock:
            if entry not in self._by_last_use:
                return False
            if at > entry.at:
                entry.page, entry.at = page, at
            self._recount(entry)
            self._evict()
            return entry.page is page

    def discard(self, entry: Entry) -> None:
        with self._lock:
            if entry in self._by_last_use:
                self._remove([entry])

    # -- For filling it in the background, which counts as no use

    def next_to_fill(self, keys: Keys, position: bytes, end: bytes) -> bytes:
        """Returns the first position from this one on whose page is missing or has stale keys."""
        with self._lock:
            self._is_used = self.capacity_bytes > 0
            layer = self._present.get((keys, None))
            for entry in layer.following(position) if layer else ():
                has_stale_keys = max(entry.marks.values(), default=0) > entry.at
                if position >= end or position < entry.extent.start or has_stale_keys:
                    break
                position = entry.extent.end
            return position

    def peek(self, keys: Keys, position: bytes, at: int) -> Found | None:
        """Like `find`."""
        with self._lock:
            entry = self._entry_with(keys, position + b"\0", at)
            return None if entry is None else entry.found_at(at)

    def has_spare_room(self, size_bytes: int = 0) -> bool:
        """Whether so much more leaves half of the pool free."""
        return 2 * (self.size_bytes + size_bytes) < self.capacity_bytes

    def add_spare(self, keys: Keys, extent: Extent, page: Page, at: int) -> bool:
        """Like `add`, but only into spare room, and as the first to be evicted."""
        with self._lock:
            entry = self._present_entry(keys, extent, page, at)
            if entry is None or not self.has_spare_room(entry.estimated_bytes()):
                return False
            self._by_last_use.move_to_end(self._insert(entry), last=False)
            return True

    # -- Lookups

    def _layers_for(self, keys: Keys, at: int) -> Iterator[Layer]:
        return filter(None, (self._past.get((keys, at)), self._present.get((keys, None))))

    def _entry_with(self, keys: Keys, row_key: bytes, at: int) -> Entry | None:
        for layer in self._layers_for(keys, at):
            if (entry := layer.entry_with(row_key)) is not None and entry.since <= at:
                return entry
        return None

    def _present_entry(self, keys: Keys, extent: Extent, page: Page, at: int) -> Entry | None:
        """Returns None if a page that was read at `at` cannot serve the present."""
        marks = self._writes_since(keys, extent, at)
        if marks is None or self._has_later_page(keys, extent, at):
            return None
        return Entry((keys, None), extent, page, at, at, marks)

    def _writes_since(self, keys: Keys, extent: Extent, at: int) -> dict[bytes, int] | None:
        """Returns the marks of a page that was read at `at`, or None if it cannot follow."""
        for log in (self._writes, self._drops):
            if len(log) == log.maxlen:
                self._logged_since = max(self._logged_since, log[0][0])
        if at < self._logged_since:
            return None
        for _, prefix, is_erasure in takewhile(lambda drop: drop[0] > at, reversed(self._drops)):
            if extent.overlaps(prefix) or (is_erasure and extent.has_forks):
                return None
        marks: dict[bytes, int] = {}
        start, end = extent.start, extent.end
        for commit_ts, row_key in reversed(self._writes):
            if commit_ts <= at:
                break
            if start < row_key <= end and keys.includes(row_key):
                marks.setdefault(row_key, commit_ts)
        return marks if len(marks) <= (0 if keys.delimiter else _MARKS_MAX) else None

    def _has_later_page(self, keys: Keys, extent: Extent, at: int) -> bool:
        """A read of the past must not displace the pages of the present."""
        layer = self._present.get((keys, None))
        entries = layer.overlapping(extent.start, extent.end) if layer else ()
        return any(entry.since > at for entry in entries)

    # -- Bookkeeping

    def _layers_of(self, entry: Entry) -> Layers:
        return self._present if entry.layer[1] is None else self._past

    def _insert(self, entry: Entry) -> Entry:
        layers = self._layers_of(entry)
        if (layer := layers.get(entry.layer)) is not None:
            self._remove(layer.overlapping(entry.extent.start, entry.extent.end))
        layers.add(entry)
        self._by_last_use[entry] = None
        self._recount(entry)
        self._evict()
        return entry

    def _recount(self, entry: Entry) -> None:
        self._grow(entry, entry.estimated_bytes() - entry.size_bytes)

    def _grow(self, entry: Entry, size_bytes: int) -> None:
        entry.size_bytes += size_bytes
        self.size_bytes += size_bytes

    def _evict(self) -> None:
        while self.size_bytes > self.capacity_bytes:
            self.counts.evictions += 1
            self._remove([next(iter(self._by_last_use))])

    def _remove(self, entries: list[Entry]) -> None:
        for entry in reversed(entries):
            self._layers_of(entry).remove(entry)
            del self._by_last_use[entry]
            self.size_bytes -= entry.size_bytes
