"""Reads the live records of a scope as pages: from the pool, or else by verified ordinary reads.

So forks, removals, erasures, trimming and altered data mean what they mean to a scan.

A position is a row key, and a read continues after it. Only the start of a scope is no whole name.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple

from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import (
    Table,
    agent_key,
    escaped,
    last_name,
    latest_key,
    names,
    namespace_key,
    terminated,
)
from statehouse_server.core.model import Kind, Record
from statehouse_server.core.pages import AgentScan, Page, PageRow, Scope, Span
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.mvcc.bulk_reads import read_in_bulk
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.prefix_scan import LAST_SUFFIX, PrefixScan, common_prefixes
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.page_layers import Entry, Extent, Found, Keys
from statehouse_server.storage.page_pool import PagePool
from statehouse_server.storage.table_rows import Rows

_PAGE_ROWS: Final = 256
_PAGE_BYTES: Final = 512 * 1024
"""A page ends with the row that reaches either."""
_SHORT_PAGE_ROWS: Final = 32
"""The least that a backward read asks for."""
_PAGE_PATHS: Final = 64
"""Each path takes a seek, and a write drops their page."""
_SMALL_SCOPE_KEYS: Final = 32
_BYTES_PER_PAUSE: Final = 32 * 1024
"""The read of the records pauses by their number."""
_REREAD_KEYS_MAX: Final = 4
"""If each read of an earlier point would read more keys again, that point gets its own page."""
_POOL_SHARE: Final = 0.75
"""What one read may fill. A larger scope keeps its first pages, instead of evicting them itself."""
_TOMBSTONE: Final = Kind.TOMBSTONE.value

Position = tuple[str, str]
"""An agent and a key."""


class _Backward(NamedTuple):
    """The rows up to `end` in descending order: any that is already read, and then the rest."""

    end: bytes
    first: PageRow | None
    rest: Iterator[PageRow | Pause]


class PageReader:
    """The pages of one read, at one commit_ts."""

    def __init__(
        self,
        rows: Rows,
        records: Records,
        lineage: Lineage,
        verify: Callable[[str, str], Iterator[Pause]],
        pool: PagePool,
        at: int,
        epoch: int | None,
    ) -> None:
        """`verify` prepares verified reads of an agent. For `epoch`, see `PagePool.add`."""
        self._rows = rows
        self._records = records
        self._lineage = lineage
        self._verify = verify
        self._pool = pool
        self._at = at
        self._epoch = epoch
        self._room_bytes = pool.capacity_bytes * _POOL_SHARE
        self._has_read_forks = False
        self.unkept_rows = 0
        """How many rows and agents it has read that the pool had no room for."""

    def is_pooled(self, scope: Scope, pages_max: int) -> bool:
        """Whether the pool has all of a scope, in at most so many pages."""
        return self._pool.has_range(Keys.of(scope), *_bounds(scope), self._at, pages_max)

    def is_small(self, scope: Scope) -> bool:
        """Whether the scope of one agent has only ever had a few keys. Forks count as large."""
        start = _bounds(scope)[0]
        keys = chain.from_iterable(self._rows.batches(Table.LATEST, start, start))
        if len(list(islice(keys, _SMALL_SCOPE_KEYS + 1))) > _SMALL_SCOPE_KEYS:
            return False
        return len(self._lineage.segments(scope.namespace, scope.agent_id, self._at, None)) == 1

    @property
    def has_room(self) -> bool:
        """Whether the pages that it reads may still be kept."""
        return self._room_bytes > 0

    def parts(
        self,
        scope: Scope,
        after: Position | None = None,
        may_read: Callable[[str], bool] | None = None,
    ) -> Iterator[Span | AgentScan | Pause]:
        """Yields a scope in order. Pass each `AgentScan` to `spans`, or read it in another way.

        Pages across agents serve only those who may read them all, and only while they can be kept.
        """
        if not scope.is_agent_prefix:
            yield AgentScan(scope, after[1] if after else "")
            return
        position, end = _bounds(scope)
        if after is not None:
            position = max(position, _position(scope, *after))
        if may_read is None:
            position = yield from self._spans(scope, position)
        if position < end:
            yield from self._agents(scope, position, may_read)

    def spans(self, scan: AgentScan) -> Iterator[Span | Pause]:
        """Yields the rows of one agent. Its paths are not pooled, since a listing skips ahead."""
        scope, after = scan
        if scope.delimiter:
            for row in self._rows_of(scan):
                yield None if row is None else Span(Page([row]), range(1))
        else:
            start = _bounds(scope)[0]
            yield from self._spans(scope, max(start, _position(scope, scope.agent_id, after)))

    def spans_backward(self, scan: AgentScan, expected_rows: int) -> Iterator[Span | Pause]:
        """Yields the spans of one agent that precede `scan.after`, the last first.

        The indexes of each ascend. `expected_rows` only keeps a short read from filling a page.
        """
        scope, before = scan
        keys, (start, position) = Keys.of(scope), _bounds(scope)
        if before:
            position = min(position, _position(scope, scope.agent_id, before))
        count_up_to = bisect_left  # Only the first position is itself left out.
        rows: _Backward | None = None
        """Continues at the position, which saves reading ahead twice."""
        while position > start:
            if (found := self._pool.find(keys, position, self._at, reverse=True)) is not None:
                rows, extent = None, found.entry.extent
                page, entry = yield from self._up_to_date(keys, found, start, position)
            else:
                rows = rows or (yield from self._rows_up_to(scope, position))
                gap_start = self._pool.gap_start(keys, start, position, self._at)
                rows_max = min(max(expected_rows + 1, _SHORT_PAGE_ROWS), _PAGE_ROWS)
                page, extent, rows = yield from self._read_page_backward(rows, gap_start, rows_max)
                entry = self._offer(keys, extent, page)
            row_keys = page.row_keys
            indexes = range(bisect_right(row_keys, start), count_up_to(row_keys, position))
            yield from self._lend(page, indexes, entry)
            position, count_up_to = extent.start, bisect_right
            expected_rows -= len(indexes)

    def _spans(self, scope: Scope, position: bytes) -> Generator[Span | Pause, None, bytes]:
        """Returns the position that it has reached."""
        keys, end = Keys.of(scope), _bounds(scope)[1]
        rows: Iterator[PageRow | Pause] | None = None
        """Continues at the position, which saves reading ahead twice."""
        while position < end:
            if (found := self._pool.find(keys, position, self._at)) is not None:
                rows, extent = None, found.entry.extent
                page, entry = yield from self._up_to_date(keys, found, position, end)
            elif scope.is_agent_prefix and not self.has_room:
                break
            else:
                if rows is None:
                    rows, self._has_read_forks = self._rows_after(scope, position), False
                gap_end = self._pool.gap_end(keys, position, end, self._at)
                page, extent = yield from self._read_page(scope, rows, position, gap_end)
                rows = rows if extent.end < gap_end else None
                entry = self._offer(keys, extent._replace(is_full=extent.end < end), page)
            indexes = range(bisect_right(page.row_keys, position), bisect_right(page.row_keys, end))
            yield from self._lend(page, indexes, entry)
            position = extent.end
        return position

    def _lend(self, page: Page, indexes: range, entry: Entry | None) -> Iterator[Span | Pause]:
        size_bytes = page.size_bytes
        try:
            yield Span(page, indexes, entry is not None) if indexes else None
        finally:
            self._room_bytes -= page.size_bytes
            has_derived = page.size_bytes != size_bytes
            if entry is not None and has_derived:
                self._pool.update(entry, page, self._at)

    def _offer(self, keys: Keys, extent: Extent, page: Page) -> Entry | None:
        self._pool.counts.misses += 1
        return self._pool.add(keys, extent, page, self._at, self._epoch) if self.has_room else None

    def _up_to_date(
        self, keys: Keys, found: Found, start: bytes, end: bytes
    ) -> Generator[Pause, None, tuple[Page, Entry | None]]:
        """Returns a page whose rows with start < key <= end are right, and its entry if all are."""
        if not found.stale_keys:
            return found.page, found.entry
        try:
            page = yield from self._refreshed(found.page, found.stale_keys)
        except RequestError:
            # Another key of the page, such as a trimmed one, must not fail this read or be named.
            wanted = [row_key for row_key in found.stale_keys if start < row_key <= end]
            return (yield from self._refreshed(found.page, wanted)), None
        return page, self._keep(keys, found, page)

    def _keep(self, keys: Keys, found: Found, page: Page) -> Entry | None:
        """Offers a page whose stale keys were read again."""
        if found.later_count > _REREAD_KEYS_MAX and self._epoch is not None:
            return self._pool.add_past(keys, found.entry.extent, page, self._at, self._epoch)
        if len(page.rows) > 2 * _PAGE_ROWS or page.stored_bytes > 4 * _PAGE_BYTES:
            self._pool.discard(found.entry)  # The next read splits it.
            return None
        return found.entry if self._pool.update(found.entry, page, self._at) else None

    def _refreshed(self, page: Page, row_keys: list[bytes]) -> Generator[Pause, None, Page]:
        changes: dict[bytes, PageRow | None] = {}
        verified = set[tuple[str, str]]()
        for row_key in row_keys:
            namespace, agent_id, key = names(row_key)
            if (namespace, agent_id) not in verified:
                verified.add((namespace, agent_id))
                yield from self._verify(namespace, agent_id)
            record = self._records.get(namespace, agent_id, key, self._at)
            is_live = record is not None and record.kind != _TOMBSTONE
            agent = agent_key(namespace, agent_id)
            changes[row_key] = PageRow.of(agent, record) if record and is_live else None
            yield None
        return page.replaced(changes)

    def _read_page(
        self, scope: Scope, rows: Iterator[PageRow | Pause], start: bytes, end: bytes
    ) -> Generator[Pause, None, tuple[Page, Extent]]:
        kept: list[PageRow] = []
        size_bytes, rows_max = 0, _PAGE_PATHS if scope.delimiter else _PAGE_ROWS
        pause_at_bytes, is_unkept = _BYTES_PER_PAUSE, not self.has_room
        for row in rows:
            if row is None:
                yield None
                continue
            if row.row_key > end:
                break
            kept.append(row)
            self.unkept_rows += is_unkept
            size_bytes += len(row.value) + len(row.attachment)
            if len(kept) == rows_max or size_bytes >= _PAGE_BYTES:
                end = _position(scope, *names(row.row_key)[1:])
                break
            if size_bytes >= pause_at_bytes or scope.delimiter:
                pause_at_bytes = size_bytes + _BYTES_PER_PAUSE
                yield None
        return Page(kept), Extent(start, end, False, self._has_read_forks)

    def _read_page_backward(
        self, rows: _Backward, start: bytes, rows_max: int
    ) -> Generator[Pause, None, tuple[Page, Extent, _Backward | None]]:
        """Also returns the rows before the page, unless it has reached `start`."""
        kept: list[PageRow] = []
        size_bytes, pause_at_bytes, earlier = 0, _BYTES_PER_PAUSE, None
        for row in chain([rows.first], rows.rest):
            if row is None:
                yield None
                continue
            if row.row_key <= start:
                break
            if len(kept) == rows_max or size_bytes >= _PAGE_BYTES:
                start, earlier = row.row_key, _Backward(row.row_key, row, rows.rest)
                break
            kept.append(row)
            size_bytes += len(row.value) + len(row.attachment)
            if size_bytes >= pause_at_bytes:
                pause_at_bytes = size_bytes + _BYTES_PER_PAUSE
                yield None
        is_full = len(kept) == _PAGE_ROWS or size_bytes >= _PAGE_BYTES
        return Page(kept[::-1]), Extent(start, rows.end, is_full, self._has_read_forks), earlier

    def _rows_up_to(self, scope: Scope, position: bytes) -> Generator[Pause, None, _Backward]:
        # The page of a longer prefix begins with no whole name, but every page must end with one.
        end = position if position.endswith(terminated("")) else position + terminated("")
        namespace, agent_id, key = names(end)
        yield from self._verify(namespace, agent_id)
        for entry in self._records.live(
            namespace, agent_id, PrefixScan(scope.prefix, key), self._at
        ):
            if entry is not None:
                break
            yield None
        else:
            end = _bounds(scope)[1]  # Keys that are appended then mark its page, and need no other.
        self._has_read_forks = False
        return _Backward(end, None, self._rows_of(AgentScan(scope, key + "\0"), reverse=True))

    def _rows_after(self, scope: Scope, position: bytes) -> Iterator[PageRow | Pause]:
        if not scope.is_agent_prefix:
            is_start = position == _bounds(scope)[0]
            return self._rows_of(AgentScan(scope, "" if is_start else names(position)[2]))
        return self._rows_of_agents(scope, position)

    def _rows_of_agents(self, scope: Scope, position: bytes) -> Iterator[PageRow | Pause]:
        for scan in self._agents(scope, position, None):
            yield from (None,) if scan is None else self._rows_of(scan)

    def _agents(
        self, scope: Scope, position: bytes, may_read: Callable[[str], bool] | None
    ) -> Iterator[AgentScan | Pause]:
        """Yields the agents that existed at `at`, from a position on."""
        namespace, walk = namespace_key(scope.namespace), PrefixScan(scope.agent_id)
        first, start, after = b"", walk.bounds(namespace)[0], ""
        if position > start:
            _, agent_id, after = names(position)
            first = start = namespace + terminated(agent_id)
        for agent, _ in walk.walk(self._rows, Table.AGENTS, namespace, start):
            yield None
            agent_id = last_name(agent, len(namespace))
            if may_read is not None and not may_read(agent_id):
                continue
            if self._lineage.generation_at(agent, self._at) is not None:
                one = scope._replace(agent_id=agent_id, is_agent_prefix=False)
                yield AgentScan(one, after if agent == first else "")

    def _rows_of(self, scan: AgentScan, *, reverse: bool = False) -> Iterator[PageRow | Pause]:
        namespace, agent_id = scan.scope.namespace, scan.scope.agent_id
        agent = agent_key(namespace, agent_id)
        self.unkept_rows += not self.has_room
        yield from self._verify(namespace, agent_id)
        if len(self._lineage.segments(namespace, agent_id, self._at, reads=None)) > 1:
            self._has_read_forks = True
        if scan.scope.delimiter:
            for path in self._paths_of(scan):
                yield None if path is None else PageRow(agent + terminated(path), path)
            return
        for record in self._records_of(scan, reverse):
            is_live = record is not None and record.kind != _TOMBSTONE
            yield PageRow.of(agent, record) if record and is_live else None

    def _records_of(self, scan: AgentScan, reverse: bool) -> Iterable[Record | Pause]:
        (namespace, agent_id, prefix, *_), after = scan
        if scan.scope.is_whole_key:
            is_passed = after >= prefix
            return [] if is_passed else [self._records.get(namespace, agent_id, prefix, self._at)]
        keys = PrefixScan(prefix, after, reverse)
        entries = self._records.live(namespace, agent_id, keys, self._at)
        return read_in_bulk(self._rows, self._records, entries, reverse)

    def _paths_of(self, scan: AgentScan) -> Iterator[str | Pause]:
        scope, after = scan

        def live_keys(keys: PrefixScan) -> Iterator[str | Pause]:
            for entry in self._records.live(scope.namespace, scope.agent_id, keys, self._at):
                yield None if entry is None else entry[0]

        after = after if after >= scope.prefix else ""
        if after and not after.startswith(scope.prefix):
            return iter(())
        return common_prefixes(live_keys, PrefixScan(scope.prefix, after), scope.delimiter)


def _bounds(scope: Scope) -> tuple[bytes, bytes]:
    """Returns the position before a scope, and its last."""
    if scope.is_agent_prefix:
        namespace = namespace_key(scope.namespace)
        last = namespace + terminated(scope.agent_id + LAST_SUFFIX) + terminated("")
        return namespace + escaped(scope.agent_id), last
    agent = agent_key(scope.namespace, scope.agent_id)
    last_key = scope.prefix if scope.is_whole_key else scope.prefix + LAST_SUFFIX
    return agent + escaped(scope.prefix), agent + terminated(last_key)


def _position(scope: Scope, agent_id: str, key: str) -> bytes:
    """Returns the position after a key, or after all keys that are cut off to the same path."""
    if not (key or scope.is_agent_prefix):
        return b""
    if scope.delimiter and key.startswith(scope.prefix):
        end = key.find(scope.delimiter, len(scope.prefix))
        key = key if end < 0 else key[: end + len(scope.delimiter)] + LAST_SUFFIX
    return latest_key(scope.namespace, agent_id, key)
