"""Keeps recently read pages in memory, up to a fixed size. It only remembers.

A page covers a range of row keys, and has every live record in it at one commit_ts. The pages of a
layer do not overlap. One layer serves all reads of single agents, whatever their prefixes. Reads
across agents have a layer for each kind of key that they ask for, so that their pages are dense.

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
from dataclasses import dataclass, field
from itertools import islice, repeat, takewhile
from operator import methodcaller
from threading import Lock
from typing import Final, NamedTuple

from statehouse_server.core import system_records
from statehouse_server.core.erasures import DONE, decode_job
from statehouse_server.core.keys import Table, agent_of, escaped, namespace_key, terminated
from statehouse_server.core.pages import Page, Scope
from statehouse_server.core.view import Put

_LAYERS_MAX: Final = 16
"""Of the present, and as many of the past. Each written key is looked up in the former."""
_MARKS_MAX: Final = 64
"""With more keys to read again, a page is dropped."""
_LOGGED_WRITES_MAX: Final = 8192
_LOGGED_DROPS_MAX: Final = 1024
_REPLACED_PAGES_MAX: Final = 512
"""The small pages that one read replaces by a larger one."""
_FORK_OR_REMOVAL: Final = terminated(system_records.FORK), terminated(system_records.REMOVED)
_is_fork_or_removal: Final = methodcaller("endswith", _FORK_OR_REMOVAL)
_AFTER_ALL: Final = b"\xff"


class Keys(NamedTuple):
    """Which keys of each agent a layer has. By default all, in any namespace."""

    namespace: bytes = b""
    prefix: bytes = b""
    delimiter: str = ""

    @classmethod
    def of(cls, scope: Scope) -> "Keys":
        if not scope.is_agent_prefix:
            return cls()
        prefix = terminated(scope.prefix) if scope.is_whole_key else escaped(scope.prefix)
        return cls(namespace_key(scope.namespace), prefix, scope.delimiter)

    def includes(self, row_key: bytes) -> bool:
        """Whether this is such a key, and neither that of an agent nor of a system record."""
        agent = agent_of(row_key)
        name = row_key[len(agent) :]
        is_system_agent = bool(self.namespace) and agent[len(self.namespace)] == 0
        return name >= b"\x01" and name.startswith(self.prefix) and not is_system_agent


class Extent(NamedTuple):
    """Where a page is from: the row keys with start < key <= end."""

    start: bytes
    end: bytes
    is_full: bool
    """False if it ended early, with the scope of its read."""
    has_forks: bool

    def overlaps(self, prefix: bytes) -> bool:
        return self.start < prefix + _AFTER_ALL and prefix < self.end


@dataclass(slots=True, eq=False)
class Entry:
    """A page in the pool."""

    layer: tuple[Keys, int | None]
    extent: Extent
    page: Page
    at: int
    since: int
    """`marks` has every write after this commit_ts."""
    marks: dict[bytes, int] = field(default_factory=dict)
    """For each written key, a commit_ts that is no earlier than its last write."""
    size_bytes: int = 0


class Found(NamedTuple):
    """A page, and the keys whose rows may differ at the reader's commit_ts."""

    entry: Entry
    page: Page
    stale_keys: list[bytes]
    later_count: int
    """How many of those were written after that commit_ts, and so stay marked."""


@dataclass(slots=True)
class _Layer:
    ends: list[bytes] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)

    def following(self, position: bytes) -> Iterator[Entry]:
        """Yields the entries that have or follow the keys after a position."""
        first = bisect_left(self.ends, position + b"\0")
        return map(self.entries.__getitem__, range(first, len(self.entries)))

    def overlapping(self, start: bytes, end: bytes) -> list[Entry]:
        return list(takewhile(lambda entry: entry.extent.start < end, self.following(start)))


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
        self._present: OrderedDict[Keys, _Layer] = OrderedDict()
        self._past: OrderedDict[tuple[Keys, int], _Layer] = OrderedDict()
        self._by_last_use: OrderedDict[Entry, None] = OrderedDict()
        self._with_forks: set[Entry] = set()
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
            for layer in tuple(self._present.values()):
                for row_key in written:
                    index = bisect_left(layer.ends, row_key)
                    if index < len(layer.ends) and layer.entries[index].extent.start < row_key:
                        self._mark(layer.entries[index], row_key, commit_ts)

    def successor(self, commit_ts: int) -> "PagePool":
        """Returns an empty pool to replace this one, which keeps no page from now on."""
        with self._lock:
            successor = PagePool(self.capacity_bytes, commit_ts, self.counts)
            self.capacity_bytes = self.size_bytes = 0
            for pages in (self._present, self._past, self._by_last_use, self._with_forks):
                pages.clear()
            return successor

    def _mark(self, entry: Entry, row_key: bytes, commit_ts: int) -> None:
        keys = entry.layer[0]
        if not keys.includes(row_key):
            return
        entry.marks[row_key] = commit_ts
        if len(entry.marks) > _MARKS_MAX:
            entry.marks = {key: ts for key, ts in entry.marks.items() if ts > entry.at}
            entry.since = entry.at
        # Whether a path still exists depends on other keys too.
        if keys.delimiter or len(entry.marks) > _MARKS_MAX:
            self._remove(entry)

    def _drop_range(self, commit_ts: int, prefix: bytes, *, is_erasure: bool) -> None:
        self.epoch += 1
        self._drops.append((commit_ts, prefix, is_erasure))
        layers = [*self._present.values(), *self._past.values()]
        self._remove_from(layers, prefix)
        for entry in list(self._with_forks) if is_erasure else ():
            self._remove(entry)

    def _drop_past(self, agent: bytes) -> None:
        self.epoch += 1
        self._remove_from(list(self._past.values()), agent)
        if self._past:
            for entry in [each for each in self._with_forks if each.layer[1] is not None]:
                self._remove(entry)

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
            if entry.layer[1] is None:
                self._present.move_to_end(keys)
            else:
                self._past.move_to_end((keys, at))
            same_through = min(at, entry.at)
            # Even at the page's own commit_ts: a version that was replaced may be trimmed by now.
            stale_keys = [key for key, ts in entry.marks.items() if ts > same_through]
            later_count = sum([entry.marks[key] > at for key in stale_keys])
            return Found(entry, entry.page, stale_keys, later_count)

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
            for layer in filter(None, (self._present.get(keys), self._past.get((keys, at)))):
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
            for layer in filter(None, (self._present.get(keys), self._past.get((keys, at)))):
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
            marks = self._writes_since(keys, extent, at)
            if marks is not None and not self._has_later_page(keys, extent, at):
                return self._insert(Entry((keys, None), extent, page, at, at, marks))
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
            self._count(entry)
            return entry.page is page

    def discard(self, entry: Entry) -> None:
        with self._lock:
            if entry in self._by_last_use:
                self._remove(entry)

    def _entry_with(self, keys: Keys, row_key: bytes, at: int) -> Entry | None:
        for layer in (self._past.get((keys, at)), self._present.get(keys)):
            if layer is not None and (index := bisect_left(layer.ends, row_key)) < len(layer.ends):
                entry = layer.entries[index]
                if entry.extent.start < row_key and entry.since <= at:
                    return entry
        return None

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
        layer = self._present.get(keys)
        entries = layer.overlapping(extent.start, extent.end) if layer else ()
        return any(entry.since > at for entry in entries)

    # -- Bookkeeping

    def _layers_of(self, entry: Entry) -> tuple[OrderedDict, object]:  # type: ignore[type-arg]
        """Returns the dictionary that has an entry's layer, and the key there."""
        keys, at = entry.layer
        return (self._present, keys) if at is None else (self._past, entry.layer)

    def _insert(self, entry: Entry) -> Entry:
        layers, name = self._layers_of(entry)
        if name in layers:
            for replaced in layers[name].overlapping(entry.extent.start, entry.extent.end):
                self._remove(replaced)
        elif len(layers) == _LAYERS_MAX:
            unused = next(layer for other, layer in layers.items() if other != Keys())
            self.counts.evictions += len(unused.entries)
            self._remove_from([unused], b"")
        layer = layers.setdefault(name, _Layer())
        index = bisect_left(layer.ends, entry.extent.end)
        layer.ends.insert(index, entry.extent.end)
        layer.entries.insert(index, entry)
        self._by_last_use[entry] = None
        if entry.extent.has_forks:
            self._with_forks.add(entry)
        self._count(entry)
        return entry

    def _count(self, entry: Entry) -> None:
        size_bytes = entry.page.size_bytes
        self.size_bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes
        while self.size_bytes > self.capacity_bytes:
            self.counts.evictions += 1
            self._remove(next(iter(self._by_last_use)))

    def _remove_from(self, layers: list[_Layer], prefix: bytes) -> None:
        for layer in layers:
            for entry in reversed(layer.overlapping(prefix, prefix + _AFTER_ALL)):
                self._remove(entry)

    def _remove(self, entry: Entry) -> None:
        layers, name = self._layers_of(entry)
        layer = layers[name]
        index = bisect_left(layer.ends, entry.extent.end)
        del layer.ends[index], layer.entries[index], self._by_last_use[entry]
        if not layer.entries:
            del layers[name]
        self._with_forks.discard(entry)
        self.size_bytes -= entry.size_bytes
