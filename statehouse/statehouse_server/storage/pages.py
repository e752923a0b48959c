"""Reads the live records of a scope as pages: from the pool, or else by scope_rows.py."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator
from itertools import chain
from typing import Final, NamedTuple

from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import (
    agent_of,
    names,
    terminated,
)
from statehouse_server.core.pages import AgentScan, Page, PageRow, Scope, Span
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.page_layers import Entry, Extent, Found, Keys
from statehouse_server.storage.page_pool import PagePool
from statehouse_server.storage.scope_rows import ScopeRows, bounds_of, position_after

_PAGE_ROWS: Final = 256
_PAGE_BYTES: Final = 512 * 1024
"""A page ends with the row that reaches either."""
_SHORT_PAGE_ROWS: Final = 32
"""The least that a backward read asks for."""
_PAGE_PATHS: Final = 64
"""Each path takes a seek, and a write drops their page."""
_BYTES_PER_PAUSE: Final = 32 * 1024
"""The read of the records pauses by their number."""
_REREAD_KEYS_MAX: Final = 4
"""If each read of an earlier point would read more keys again, that point gets its own page."""
_POOL_SHARE: Final = 0.75
"""What one read may fill. A larger scope keeps its first pages, instead of evicting them itself."""

Position = tuple[str, str]
"""An agent and a key."""


class _Backward(NamedTuple):
    """The rows up to `end` in descending order: any that is already read, and then the rest."""

    end: bytes
    first: PageRow | None
    rest: Iterator[PageRow | Pause]


class PageReader:
    """The pages of one read, at one commit_ts."""

    def __init__(self, rows: ScopeRows, pool: PagePool, epoch: int | None) -> None:
        """For `epoch`, see `PagePool.add`."""
        self._rows = rows
        self._pool = pool
        self._at = rows.at
        self._epoch = epoch
        self._room_bytes = pool.capacity_bytes * _POOL_SHARE
        self._across: Keys | None = None
        """Set if this is a read across agents."""
        self.unkept_rows = 0
        """How many rows and agents it has read that the pool had no room for."""

    def is_pooled(self, scope: Scope, pages_max: int) -> bool:
        """Whether the pool has all of a scope, in at most so many pages."""
        return self._pool.has_range(Keys.of(scope), *bounds_of(scope), self._at, pages_max)

    def is_small(self, scope: Scope) -> bool:
        return self._rows.is_small(scope)

    def prepare(self, scope: Scope) -> Iterator[Pause]:
        """Must precede a read of an `AgentScan` by other means than `spans`."""
        return self._rows.prepare(scope.namespace, scope.agent_id)

    def check_agent_of(self, row_key: bytes) -> Iterator[Pause]:
        """Makes the whole check of a hit's agent, which a read across agents has left out.

        The page remembers that, since an export has more agents than the node remembers otherwise.
        """
        layers = [keys for keys in (self._across, Keys(agent_of(row_key))) if keys is not None]
        if not any(self._pool.is_agent_checked(keys, row_key, self._at) for keys in layers):
            yield from self._rows.check_agent_of_hit(*names(row_key)[:2])
            for keys in layers:
                self._pool.note_checked_agent(keys, row_key, self._at)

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
        Across agents, pass each row to `check_agent_of` before it is sent.
        """
        if not scope.is_agent_prefix:
            yield AgentScan(scope, after[1] if after else "")
            return
        self._across = Keys.of(scope)
        self._rows.skip_checks_of_agents()
        position, end = bounds_of(scope)
        if after is not None:
            position = max(position, position_after(scope, *after))
        if may_read is None:
            position = yield from self._spans(scope, position)
        if position < end:
            yield from self._rows.agents(scope, position, may_read)

    def spans(self, scan: AgentScan) -> Iterator[Span | Pause]:
        """Yields the rows of one agent. Its paths are not pooled, since a listing skips ahead."""
        scope, after = scan
        if self._across is None:
            yield from self.prepare(scope)  # A read across agents may have left its pages.
        if scope.delimiter:
            for row in self._rows_of(scan):
                yield None if row is None else Span(Page([row]), range(1))
        else:
            start = bounds_of(scope)[0]
            yield from self._spans(scope, max(start, position_after(scope, scope.agent_id, after)))

    def spans_backward(self, scan: AgentScan, expected_rows: int) -> Iterator[Span | Pause]:
        """Yields the spans of one agent that precede `scan.after`, the last first.

        The indexes of each ascend. `expected_rows` only keeps a short read from filling a page.
        """
        scope, before = scan
        yield from self.prepare(scope)
        keys, (start, position) = Keys.of(scope), bounds_of(scope)
        if before:
            position = min(position, position_after(scope, scope.agent_id, before))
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
            yield from self._lend(page, indexes, entry, found)
            position, count_up_to = extent.start, bisect_right
            expected_rows -= len(indexes)

    def fill(self, scope: Scope, position: bytes) -> Generator[Pause, None, bytes | None]:
        """Reads the page that follows a position of one agent into the pool, or refreshes it.

        It evicts nothing. Returns the page's end, or None if the pool has not taken it.
        """
        keys, end = Keys.of(scope), bounds_of(scope)[1]
        if (found := self._pool.peek(keys, position, self._at)) is not None:
            page = yield from self._refreshed(found.page, found.stale_keys)
            if not self._pool.has_spare_room(page.size_bytes - found.page.size_bytes):
                return None
            if self._keep(keys, found, page) is not None or not _is_overgrown(page):
                return found.entry.extent.end
        gap_end = self._pool.gap_end(keys, position, end, self._at)
        rows = self._rows_after(scope, position)
        page, extent = yield from self._read_page(scope, rows, position, gap_end)
        extent = extent._replace(is_full=extent.end < end)
        return extent.end if self._pool.add_spare(keys, extent, page, self._at) else None

    def _spans(self, scope: Scope, position: bytes) -> Generator[Span | Pause, None, bytes]:
        """Returns the position that it has reached."""
        keys, end = Keys.of(scope), bounds_of(scope)[1]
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
                    rows = self._rows_after(scope, position)
                gap_end = self._pool.gap_end(keys, position, end, self._at)
                page, extent = yield from self._read_page(scope, rows, position, gap_end)
                rows = rows if extent.end < gap_end else None
                entry = self._offer(keys, extent._replace(is_full=extent.end < end), page)
            indexes = range(bisect_right(page.row_keys, position), bisect_right(page.row_keys, end))
            yield from self._lend(page, indexes, entry, found)
            position = extent.end
        return position

    def _lend(
        self, page: Page, indexes: range, entry: Entry | None, found: Found | None
    ) -> Iterator[Span | Pause]:
        """`entry` has the page if it was kept, and `found` is what it was made from."""
        size_bytes = page.size_bytes
        try:
            yield Span(page, indexes, entry is not None) if indexes else None
        finally:
            self._room_bytes -= page.size_bytes
            has_derived = page.size_bytes != size_bytes
            if has_derived and (entry := entry or (found.entry if found else None)):
                # Beside a writer, a long search lags behind the pool. Its work must not be lost.
                if entry.page is not page:
                    entry.page.adopt(page)
                self._pool.update(entry, entry.page, entry.at)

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
        if _is_overgrown(page):
            self._pool.discard(found.entry)  # The next read splits it.
            return None
        return found.entry if self._pool.update(found.entry, page, self._at) else None

    def _refreshed(self, page: Page, row_keys: list[bytes]) -> Generator[Pause, None, Page]:
        changes: dict[bytes, PageRow | None] = {}
        for row_key in row_keys:
            changes[row_key] = yield from self._rows.row(*names(row_key))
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
                end = position_after(scope, *names(row.row_key)[1:])
                break
            if size_bytes >= pause_at_bytes or scope.delimiter:
                pause_at_bytes = size_bytes + _BYTES_PER_PAUSE
                yield None
        return Page(kept), Extent(start, end, False, self._rows.has_read_forks)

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
        return (
            Page(kept[::-1]),
            Extent(start, rows.end, is_full, self._rows.has_read_forks),
            earlier,
        )

    def _rows_up_to(self, scope: Scope, position: bytes) -> Generator[Pause, None, _Backward]:
        # The page of a longer prefix begins with no whole name, but every page must end with one.
        end = position if position.endswith(terminated("")) else position + terminated("")
        key = names(end)[2]
        if not (yield from self._rows.has_keys(AgentScan(scope, key))):
            end = bounds_of(scope)[
                1
            ]  # Keys that are appended then mark its page, and need no other.
        self._rows.has_read_forks = False
        return _Backward(end, None, self._rows_of(AgentScan(scope, key + "\0"), reverse=True))

    def _rows_after(self, scope: Scope, position: bytes) -> Iterator[PageRow | Pause]:
        self._rows.has_read_forks = False
        if scope.is_agent_prefix:
            return self._rows.of_agents(scope, position)
        is_start = position == bounds_of(scope)[0]
        return self._rows_of(AgentScan(scope, "" if is_start else names(position)[2]))

    def _rows_of(self, scan: AgentScan, *, reverse: bool = False) -> Iterator[PageRow | Pause]:
        self.unkept_rows += not self.has_room
        return self._rows.of_agent(scan, reverse=reverse)


def _is_overgrown(page: Page) -> bool:
    return len(page.rows) > 2 * _PAGE_ROWS or page.stored_bytes > 4 * _PAGE_BYTES
