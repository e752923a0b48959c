"""Reads a later page of a search without downloading the items of the earlier pages again.

An item's place depends on its value: on its time of last update, and on whether the filter selects
it. So the client remembers the place of each version that it has read, but not its value. A later
page lists the versions anew, and reads only those whose place is unknown, and its own. The cluster
thus still decides what exists and who may read it, and nothing needs invalidating.

An update is never later than its commit (see `recency.py`). So an unread version is ranked by the
time of its commit, and reading it can only move it further back.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Get, Scan, StateResult
from statehouse._bridge import NO_VALUES, read_changed
from statehouse._values.cache import Cache
from statehouse.conversations._threads.recency import GROWTH_FACTOR, RECENT_KEYS_MAX, Updated
from statehouse.integrations._base.batching import batches, query_bytes
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.models.state import us_of_datetime

Select = Callable[[str, list[Any]], Awaitable[Sequence[Updated[StoredItem]]]]
"""Returns the wanted items among some rows of an agent."""

_PLACE_BYTES: Final = 300
"""The approximate memory of a remembered place, apart from the text of its key."""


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

    def __init__(self, client: AsyncStatehouse, cache: Cache, search: Hashable) -> None:
        """`search` is equal for searches that select the same items."""
        self._client = client
        self._cache = cache
        self._cache_key = Pager, client.namespace, search
        self._generation = cache.generation
        self._places: dict[_Version, float | None] = {}
        """The negated time of each version's last update, or None if it is not selected."""
        self._items: dict[_Version, StoredItem] = {}
        """The selected items that were read for this page."""
        self._is_first_page = True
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
        if self._is_first_page and cached is not None:
            return  # Another caller may be further on, and need them all.
        versions = [
            version
            for version in self._places
            if version in self._listed or version.agent_id not in self._complete_agents
        ]
        if not self._is_first_page:
            # A caller that never reaches the last page would collect every version ever written.
            versions.sort(key=lambda version: (version not in self._listed, -version.commit_ts))
            del versions[max(len(self._listed), len(cached or ())) :]
        places = {version: self._places[version] for version in versions}
        size_bytes = sum([_PLACE_BYTES + len(version.key) for version in places])
        self._cache.put(self._cache_key, places, size_bytes, self._generation)

    async def later_page(
        self, agents: Sequence[str], prefix: str, offset: int, limit: int, select: Select
    ) -> list[StoredItem]:
        """Return a later page, most recently updated first. Raises ItemChangedError."""
        self._is_first_page = False
        self._places |= self._cache.get(self._cache_key) or {}
        versions: list[_Version] = []
        for agent_id in agents:
            versions += await self._newest(agent_id, prefix, offset + limit, select)
        page = self._ranked(versions)[offset : offset + limit]
        await self._read([version for version in page if version not in self._items], select)
        if any(version not in self._items for version in page):
            raise ItemChangedError
        return [self._items[version] for version in page]

    async def _newest(
        self, agent_id: str, prefix: str, count: int, select: Select
    ) -> list[_Version]:
        """Return the first `count` selected versions of an agent. Their places are then known."""
        row_limit = count
        while row_limit <= RECENT_KEYS_MAX:
            rows = await self._client.tooling.recent_keys(
                agent_id, prefix, limit=row_limit, preview_bytes=0
            )
            versions = [_Version.of(agent_id, row) for row in rows]
            self._listed.update(versions)
            if len(rows) < row_limit:
                break
            first = await self._first(versions, count, select)
            boundary = versions[-1].earliest_place, agent_id, versions[-1].key
            if len(first) == count and self._sort_key(first[-1]) <= boundary:
                return first
            row_limit *= GROWTH_FACTOR
        else:
            (rows,) = await read_changed(self._client, [(Scan(agent_id, prefix), NO_VALUES)])
            versions = [_Version.of(agent_id, row) for row in rows]
            self._listed.update(versions)
        self._complete_agents.add(agent_id)
        return await self._first(versions, count, select)

    async def _first(self, versions: list[_Version], count: int, select: Select) -> list[_Version]:
        """Read versions until the places of the first `count` are known, and return those."""
        read_ahead = 0
        while True:
            ranked = self._ranked(versions)
            if all(version in self._places for version in ranked[:count]):
                return ranked[:count]
            unread = [each for each in ranked[: count + read_ahead] if each not in self._places]
            await self._read(unread, select)
            # Each further round means that a filter has rejected some, so read more at once.
            read_ahead += len(unread)

    def _ranked(self, versions: Iterable[_Version]) -> list[_Version]:
        """Sort the versions that are selected or unread."""
        candidates = [each for each in versions if self._places.get(each, 0.0) is not None]
        return sorted(candidates, key=self._sort_key)

    def _sort_key(self, version: _Version) -> tuple[float, str, str]:
        place = self._places.get(version)
        return version.earliest_place if place is None else place, version.agent_id, version.key

    async def _read(self, versions: list[_Version], select: Select) -> None:
        gets = {Get(version.agent_id, version.key): version for version in versions}
        rows_by_agent: dict[str, list[Any]] = {}
        for batch in batches(gets, query_bytes):
            for get, row in zip(batch, await self._client.read(*batch), strict=True):
                if not row.exists or _Version.of(get.agent_id, row) != gets[get]:
                    raise ItemChangedError
                rows_by_agent.setdefault(get.agent_id, []).append(row)
        for agent_id, rows in rows_by_agent.items():
            self.note(agent_id, rows, await select(agent_id, rows))
