"""Reads a later or a filtered page of a search, and downloads few items that are not on it.

An item's place depends on its value: on its time of last update, and on whether the filter selects
it. So the client remembers the place of each version that it has read, but not its value. A later
page lists the versions anew, and reads only those whose place is unknown, and its own. The cluster
thus still decides what exists and who may read it, and nothing needs invalidating.

An update is never later than its commit (see `recency.py`). So an unread version is ranked by the
time of its commit, and reading it can only move it further back.

A filtered page is first sought among the newest items, in growing windows. If it is not there, the
client's index of all values tells which versions match. Only those are read with their vectors.
A caller that pages through frequent matches needs no index, which would download them twice.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse._bridge import (
    NO_VALUES,
    StoredValue,
    indexed_values,
    known_values,
    read_changed,
    run_blocking,
)
from statehouse._values.cache import Cache
from statehouse.conversations._threads.recency import GROWTH_FACTOR, RECENT_KEYS_MAX, Updated
from statehouse.integrations._base.batching import batches, query_bytes
from statehouse.integrations.langgraph._format.store_layout import Namespace, is_item, key_prefix
from statehouse.integrations.langgraph._store.filters import (
    compile_encoded_filter,
    compile_filter,
    filter_key,
)
from statehouse.integrations.langgraph._store.items import StoredItem, as_object
from statehouse.limits import VALUE_BYTES_MAX
from statehouse.models.state import us_of_datetime

Select = Callable[[str, list[Any]], Awaitable[Sequence[Updated[StoredItem]]]]
"""Returns the wanted items among some rows of an agent."""

_PLACE_BYTES: Final = 300
"""The approximate memory of a remembered place, apart from the text of its key."""
_SMALL_NAMESPACE_ROWS: Final = 200
"""The window for a page that is too large for any. It saves a small namespace its index."""
_REJECTED_ROWS_MAX: Final = 64
"""Reading so few rows again costs no more than the calls that confirm an index."""
_ROWS_PER_MATCH_MAX: Final = 10
"""If matches are rarer than this, a later page takes them from the index."""


class ItemChangedError(Exception):
    """An item was written or deleted between the listing of its key and the read of its value."""


class _Version(NamedTuple):
    agent_id: str
    key: str
    commit_ts: int
    committed_at_us: int
    """A restored cluster reuses commit numbers, but not their times."""

    @classmethod
    def of(cls, agent_id: str, row: Any) -> "_Version":
        """Return the version of a row, whose value may have been omitted."""
        is_omitted = not isinstance(row, StateResult)
        time_us = row.committed_at_us if is_omitted else us_of_datetime(row.committed_at)
        return cls(agent_id, row.key, row.commit_ts, time_us)

    @property
    def earliest_place(self) -> float:
        """Its place if it was updated at its commit, as most items are."""
        return -self.committed_at_us / 1_000_000


class Pager:
    """Reads one page of a search, and remembers the places of the versions for the next."""

    def __init__(
        self,
        client: AsyncStatehouse,
        cache: Cache,
        namespace: Namespace,
        filter: Mapping[str, Any] | None,
        select: Select,
    ) -> None:
        self._client = client
        self._cache = cache
        self._cache_key = Pager, client.namespace, namespace, filter_key(filter)
        self._interruption_key = Pager, client.namespace, namespace
        """Is in the cache if a search was interrupted in a later window."""
        self._prefix = key_prefix(namespace)
        self._filter = filter or {}
        self._select = select
        self._generation = cache.generation
        self._places: dict[_Version, float | None] = {}
        """The negated time of each version's last update, or None if it is not selected."""
        self._items: dict[_Version, StoredItem] = {}
        """The selected items that were read for this page."""
        self._recalled: Mapping[_Version, float | None] | None = None
        """The places that earlier searches have left, or None if this one has not needed them."""
        self._listed_at: dict[str, int] = {}
        """The commit at which to read an agent's versions, if their values were listed."""
        self._complete_agents: set[str] = set()
        """The agents whose keys were all listed."""
        self._listed: set[_Version] = set()
        """The versions that were listed for this page."""

    def note(self, agent_id: str, rows: Iterable[Any], selected: Iterable[Updated[Any]]) -> None:
        """Take in rows that were read, and the items among them that the search selects."""
        by_key = {updated.row.key: updated for updated in selected}
        for row in rows:
            version, updated = _Version.of(agent_id, row), by_key.get(row.key)
            self._places[version] = None if updated is None else updated.sort_key.negated_timestamp
            if updated is not None:
                self._items[version] = updated.item

    def remember(self) -> None:
        """Cache the places, except those of versions that are known or likely to be gone."""
        cached = self._cache.get(self._cache_key)
        if self._recalled is None and cached is not None:
            return  # Another caller may be further on, and need them all.
        versions = [
            version
            for version in self._places
            if version in self._listed or version.agent_id not in self._complete_agents
        ]
        if self._recalled is not None:
            # A caller that never reaches the last page would collect every version ever written.
            versions.sort(key=lambda version: (version not in self._listed, -version.commit_ts))
            del versions[max(len(self._listed), len(cached or ())) :]
        places = {version: self._places[version] for version in versions}
        size_bytes = sum([_PLACE_BYTES + len(version.key) for version in places])
        self._cache.put(self._cache_key, places, size_bytes, self._generation)

    async def page(self, agents: Sequence[str], offset: int, limit: int) -> list[StoredItem]:
        """Return a page, most recently updated first. Raises ItemChangedError."""
        versions: list[_Version] = []
        for agent_id in agents:
            versions += await self._newest(agent_id, offset, limit)
        page = self._ranked(versions)[offset : offset + limit]
        await self._read([version for version in page if version not in self._items])
        if any(version not in self._items for version in page):
            raise ItemChangedError
        return [self._items[version] for version in page]

    async def _newest(self, agent_id: str, offset: int, limit: int) -> list[_Version]:
        """Return an agent's selected versions up to a page's end. Their places are then known."""
        count, is_first_page = offset + limit, offset == 0
        windows = _window_sizes(count)
        if is_first_page:
            # It has a filter, which is likely to reject some rows.
            windows = _window_sizes(2 * count) or [_SMALL_NAMESPACE_ROWS]
        indexed = None
        if self._filter:
            size = max(windows, default=0)
            indexed = await known_values(self._client, agent_id, self._prefix, size)
        if indexed is not None and self._is_rare(agent_id, indexed, count):
            return await self._newest_in_index(agent_id, count)
        first = await self._newest_in_windows(agent_id, count, windows, is_first_page)
        if first is not None:
            return first
        is_paging = self._recall() and not is_first_page
        if not self._filter or (is_paging and indexed is None):
            first = await self._newest_in_keys(agent_id, count, limit)
        return await self._newest_in_index(agent_id, count) if first is None else first

    async def _newest_in_windows(
        self, agent_id: str, count: int, windows: list[int], is_first_page: bool
    ) -> list[_Version] | None:
        """Like `_newest`, among the newest rows. Return None if the search has to go on."""
        for size in windows:
            is_first_window = size == windows[0]
            if is_first_window and is_first_page:
                versions = await self._list_items(agent_id, size)
            elif self._recall() or is_first_window or not self._filter:
                versions = await self._list_keys(agent_id, size)
            elif self._cache.get(self._interruption_key):
                return None  # Windows start over each time, but the load of an index continues.
            else:
                versions = await self._list_values(agent_id, size)
            self._listed.update(versions)
            first = await self._first(versions, count)
            if len(versions) < size:
                if is_first_page and _needs_index(len(versions), len(first), count):
                    return None
                self._complete_agents.add(agent_id)
                return first
            if self._is_final(first, count, oldest=versions[-1]):
                return first
        return None

    async def _newest_in_keys(self, agent_id: str, count: int, limit: int) -> list[_Version] | None:
        """Like `_newest`, from a list of all keys. Return None if the filter turns out rare."""
        (rows,) = await read_changed(self._client, [(Scan(agent_id, self._prefix), NO_VALUES)])
        versions = [_Version.of(agent_id, row) for row in rows]
        self._listed.update(versions)
        self._complete_agents.add(agent_id)
        size = len(self._places) + _ROWS_PER_MATCH_MAX * limit + _REJECTED_ROWS_MAX
        if not self._filter or len(versions) <= size:
            return await self._first(versions, count)
        versions.sort(key=lambda version: (version.earliest_place, version.key))
        first = await self._first(versions[:size], count)
        return first if self._is_final(first, count, oldest=versions[size - 1]) else None

    def _recall(self) -> bool:
        """Take in the places that earlier searches have left. Return whether there are any."""
        if self._recalled is None:
            self._recalled = self._cache.get(self._cache_key) or {}
            self._places |= self._recalled
        return bool(self._recalled)

    def _is_rare(self, agent_id: str, indexed: list[StoredValue], count: int) -> bool:
        """Guess from the index's newest values that the windows have fewer than `count` matches."""
        matches = list(islice(self._matches(agent_id, indexed), count))
        return len(matches) < count

    async def _list_items(self, agent_id: str, size: int) -> list[_Version]:
        """List the newest versions, and read them whole. Most searches need no other call."""
        rows = await self._client.tooling.recent_keys(agent_id, self._prefix, limit=size)
        self.note(agent_id, rows, await self._select(agent_id, rows))
        return [_Version.of(agent_id, row) for row in rows]

    async def _list_values(self, agent_id: str, size: int) -> list[_Version]:
        """List the newest versions, and rule out those whose values the filter rejects."""
        try:
            # A preview has no attachment, and so no vectors. One of this size is the whole value.
            rows = await self._client.tooling.recent_keys(
                agent_id, self._prefix, limit=size, preview_bytes=VALUE_BYTES_MAX
            )
        except BaseException:
            self._cache.put(self._interruption_key, True, _PLACE_BYTES, self._generation)
            raise
        is_match = compile_filter(self._filter)
        versions = [_Version.of(agent_id, row) for row in rows]
        for version, row in zip(versions, rows, strict=True):
            self._listed_at[agent_id] = row.served_at
            if not is_match(as_object(row.value)):
                self._places[version] = None
        return versions

    async def _list_keys(self, agent_id: str, size: int) -> list[_Version]:
        rows = await self._client.tooling.recent_keys(
            agent_id, self._prefix, limit=size, preview_bytes=0
        )
        return [_Version.of(agent_id, row) for row in rows]

    async def _newest_in_index(self, agent_id: str, count: int) -> list[_Version]:
        """Like `_newest`, from the index of all values."""
        values, commit_ts = await indexed_values(self._client, agent_id, self._prefix)
        self._cache.discard(self._interruption_key)
        self._recall()
        self._listed_at[agent_id] = commit_ts
        matches = self._matches(agent_id, values)
        versions: list[_Version] = []
        size = count
        while True:
            more = islice(matches, min(size, len(values)) - len(versions))
            await run_blocking(self._client, partial(versions.extend, more))
            self._listed.update(versions)
            first = await self._first(versions, count)
            if len(versions) < size:
                self._complete_agents.add(agent_id)
                return first
            if self._is_final(first, count, oldest=versions[-1]):
                return first
            size *= GROWTH_FACTOR

    def _matches(self, agent_id: str, values: Iterable[StoredValue]) -> Iterator[_Version]:
        is_match = compile_encoded_filter(self._filter)
        for negated_time_us, key, commit_ts, value in values:
            if value is not None and is_match(value) and is_item(key):
                yield _Version(agent_id, key, commit_ts, -negated_time_us)

    def _is_final(self, first: list[_Version], count: int, *, oldest: _Version) -> bool:
        """Return whether `count` versions sort before all that are older than the listed ones."""
        boundary = oldest.earliest_place, oldest.agent_id, oldest.key
        return len(first) == count and self._sort_key(first[-1]) <= boundary

    async def _first(self, versions: list[_Version], count: int) -> list[_Version]:
        """Read versions until the places of the first `count` are known, and return those."""
        read_ahead = 0
        while True:
            ranked = self._ranked(versions)
            if all(version in self._places for version in ranked[:count]):
                return ranked[:count]
            unread = [each for each in ranked[: count + read_ahead] if each not in self._places]
            await self._read(unread)
            # Each further round means that a filter has rejected some, so read more at once.
            read_ahead += len(unread)

    def _ranked(self, versions: Iterable[_Version]) -> list[_Version]:
        """Sort the versions that are selected or unread."""
        candidates = [each for each in versions if self._places.get(each, 0.0) is not None]
        return sorted(candidates, key=self._sort_key)

    def _sort_key(self, version: _Version) -> tuple[float, str, str]:
        place = self._places.get(version)
        return version.earliest_place if place is None else place, version.agent_id, version.key

    async def _read(self, versions: list[_Version]) -> None:
        gets = {
            Get(version.agent_id, version.key, at=self._listed_at.get(version.agent_id)): version
            for version in versions
        }
        rows_by_agent: dict[str, list[Any]] = {}
        for batch in batches(gets, query_bytes):
            for get, row in zip(batch, await self._client.read(*batch), strict=True):
                if not row.exists or _Version.of(get.agent_id, row) != gets[get]:
                    raise ItemChangedError
                rows_by_agent.setdefault(get.agent_id, []).append(row)
        for agent_id, rows in rows_by_agent.items():
            self.note(agent_id, rows, await self._select(agent_id, rows))


def _needs_index(rows: int, matches: int, count: int) -> bool:
    """Return whether a filter that has seen all rows of a namespace should avoid that next time."""
    return matches < count and rows - matches > _REJECTED_ROWS_MAX


def _window_sizes(first: int) -> list[int]:
    """Return the growing numbers of newest rows in which to look for a page."""
    sizes = []
    while first <= RECENT_KEYS_MAX:
        sizes.append(first)
        first *= GROWTH_FACTOR
    return sizes
