"""A client-side secondary index, so that the cost of a listing depends only on its page size.

The index is derived, and kept in the client's memory. The first listing builds it with a scan. Each
later one updates it by replaying the new events, and then reads only its page. It therefore sees
the records of every writer, and adds no cost to writes.
See docs/design/integrations.md#sorted-listings.

An index is immutable, so threads and event loops share it without a lock.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import itemgetter
from typing import Any, ClassVar, Final, NamedTuple

from statehouse import (
    AsyncStatehouse,
    Get,
    Head,
    PermissionDeniedError,
    Scan,
    StateResult,
    TrimmedError,
)
from statehouse.integrations._base.batching import batches
from statehouse.models.events import ErasureChange, ForkChange, RemovalChange

CACHED_ENTRIES_MAX: Final = 200_000
"""For all indexes of one integration object. The last one used is kept, whatever its size."""

_INDEX_OVERHEAD_ENTRIES: Final = 50
_SMALL_SCAN_ROWS: Final = 64
"""A smaller index is rebuilt: one scan costs less than the four calls of an update."""
_EVENTS_MIN: Final = 1000
"""An index is rebuilt if the events to replay exceed its size by more than this."""
_CHANGED_KEYS_MAX: Final = 20_000
_AGENTS_PER_READ: Final = 100
_ROWS_PER_READ_MAX: Final = 1000


class Entry(NamedTuple):
    """A record's position in an index. Entries sort by their fields."""

    group: int
    """Entries that a listing selects together share a group, such as the hash of a user id."""
    rank: Any
    agent_id: str
    key: str
    detail: Any = None


Entries = dict[Any, Entry]
"""The entries of one agent, by key, or by group if they are summaries."""


@dataclass(frozen=True)
class Source:
    """The records of an index, and their order. Equal sources share an index.

    Attributes:
        agent_id: The agent. None means all agents with `agent_prefix`.
        prefix: The key prefix.
    """

    agent_id: str | None
    prefix: str

    agent_prefix: ClassVar[str] = ""
    is_summary: ClassVar[bool] = False
    """If true, each agent has one entry per group: `rank` is the maximum, `detail` the minimum."""

    @property
    def preview_bytes(self) -> int | None:
        """0 if `entries` needs no values."""
        return None

    def scans(self, agent_id: str) -> list[Scan]:
        """Return at most ten scans, which find all rows that determine an agent's entries."""
        return [Scan(agent_id, self.prefix)]

    def includes(self, key: str) -> bool:
        """Return whether a key with the prefix may have an entry."""
        return True

    async def entries(self, client: AsyncStatehouse, agent_id: str, rows: list[Any]) -> list[Entry]:
        """Return the entries of live rows, at most one for each."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class SortedIndex:
    """The entries of a source at one commit.

    Attributes:
        head: That commit.
        ordered: The entries in ascending order.
        by_agent: The same entries, by agent id.
        scan_cost: The number of queries and rows that it took to build the index.
    """

    head: Head
    ordered: list[Entry]
    by_agent: Mapping[str, Entries]
    scan_cost: int

    def group(self, group: int = 0, *, reverse: bool = False) -> Iterator[Entry]:
        """Iterate over the entries of a group."""
        start, end = (
            bisect_left(self.ordered, bound, key=itemgetter(0)) for bound in (group, group + 1)
        )
        return map(self.ordered.__getitem__, range(start, end)[:: -1 if reverse else 1])

    async def read(
        self, client: AsyncStatehouse, entries: Iterable[Entry]
    ) -> list[tuple[str, StateResult]]:
        """Return the agent and the row of each entry, unless it has just been erased."""
        queries = (Get(entry.agent_id, entry.key) for entry in entries)
        return [item for item in await _get(client, queries, self.head) if item[1].exists]


@dataclass(slots=True)
class _Changes:
    """The keys and agents to read again."""

    keys: dict[str, set[str]] = field(default_factory=dict)
    agents: set[str] = field(default_factory=set)


class Indexes:
    """The indexes of one integration object. The least recently used are dropped first."""

    def __init__(self) -> None:
        self._indexes: dict[Source, SortedIndex] = {}

    def __contains__(self, source: Source) -> bool:
        return source in self._indexes

    async def current(self, client: AsyncStatehouse, source: Source) -> SortedIndex:
        """Return an index that includes every commit acknowledged before the call."""
        cached = self._indexes.get(source)
        try:
            head = await client.head()
            index = cached and await _update_index(client, source, cached, head)
            is_cacheable = index is not None or await _may_replay(client, source)
            index = index or await _build(client, source, head)
        except Exception:
            self._indexes.pop(source, None)  # The client may have lost its permission.
            raise
        self._indexes.pop(source, None)
        if is_cacheable:
            self._indexes[source] = index
            if cached is None or index.ordered is not cached.ordered:
                self._evict()
        return index

    def _evict(self) -> None:
        total = 0
        for age, (source, index) in enumerate(reversed(self._indexes.copy().items())):
            total += len(index.ordered) + _INDEX_OVERHEAD_ENTRIES
            if age and total > CACHED_ENTRIES_MAX:
                self._indexes.pop(source, None)


def in_pages(entries: Iterable[Entry], count: int) -> Iterator[list[Entry]]:
    """Split entries for a reader that may stop early. Pages start at `count` entries, and grow."""
    remaining = iter(entries)
    while page := list(islice(remaining, min(max(count, 1), _ROWS_PER_READ_MAX))):
        yield page
        count = 2 * len(page)


def query_bytes(query: Get | Scan) -> int:
    """Return the approximate size of a query in a request."""
    name = query.key if isinstance(query, Get) else query.prefix + query.after
    return len(f"{query.agent_id}{name}".encode())


async def _may_replay(client: AsyncStatehouse, source: Source) -> bool:
    """False if the user sees only some agents: a later grant would leave its index incomplete."""
    if source.agent_id is not None:
        return True
    try:
        async for _ in client.replay(limit=0):
            pass
    except PermissionDeniedError:
        return False
    return True


async def _build(client: AsyncStatehouse, source: Source, head: Head) -> SortedIndex:
    if source.agent_id is None:
        agents = await client.list_agents(prefix=source.agent_prefix, live=True)
    else:
        agents = [source.agent_id]
    by_agent, scan_cost = await _scan(client, source, agents, head)
    ordered = sorted(entry for entries in by_agent.values() for entry in entries.values())
    return SortedIndex(head, ordered, by_agent, scan_cost)


async def _scan(
    client: AsyncStatehouse, source: Source, agents: list[str], head: Head
) -> tuple[dict[str, Entries], int]:
    """Return the entries of the agents that have any, and the number of queries and rows."""
    by_agent, cost = dict[str, Entries](), 0
    for start in range(0, len(agents), _AGENTS_PER_READ):
        batch = agents[start : start + _AGENTS_PER_READ]
        scans = [scan for agent_id in batch for scan in source.scans(agent_id)]
        results = await client.read(*scans, at=head.commit_ts, preview_bytes=source.preview_bytes)
        for scan, rows in zip(scans, results, strict=True):
            cost += 1 + len(rows)
            source_rows = [row for row in rows if source.includes(row.key)]
            for entry in await source.entries(client, scan.agent_id, source_rows):
                _add(source, by_agent.setdefault(scan.agent_id, {}), entry)
    return by_agent, cost


def _add(source: Source, entries: Entries, entry: Entry) -> tuple[Entry | None, Entry]:
    """Add an entry. Return the one that it replaces, and the one that is stored."""
    slot = entry.group if source.is_summary else entry.key
    old = entries.get(slot)
    if source.is_summary:
        ranks = (entry.rank,) if old is None else (entry.rank, old.rank, old.detail)
        entry = Entry(entry.group, max(ranks), entry.agent_id, "", min(ranks))
    entries[slot] = entry
    return old, entry


async def _update_index(
    client: AsyncStatehouse, source: Source, index: SortedIndex, head: Head
) -> SortedIndex | None:
    """Return the index at `head`, or None if it has to be built again."""
    if index.head.commit_ts >= head.commit_ts:
        # The cluster may have been restored from a backup.
        return index if index.head.chain_hash == head.chain_hash else None
    if source.agent_id and max(index.scan_cost, len(index.ordered)) < _SMALL_SCAN_ROWS:
        return None
    try:
        if (await client.head(index.head.commit_ts)).chain_hash != index.head.chain_hash:
            return None
        changes = await _read_changes(client, source, index, head)
    except (PermissionDeniedError, TrimmedError):
        return None
    if changes is None:
        return None
    if not (changes.keys or changes.agents):
        return replace(index, head=head)
    return await _apply(client, source, index, changes, head)


async def _read_changes(
    client: AsyncStatehouse, source: Source, index: SortedIndex, head: Head
) -> _Changes | None:
    """Return what changed after the index's commit, or None if a scan is needed or cheaper."""
    span = index.head.commit_ts + 1, head.commit_ts
    events_max = _EVENTS_MIN + max(index.scan_cost, len(index.ordered))
    if head.commit_ts - index.head.commit_ts > events_max and (
        not source.agent_id
        or sum((await client.activity.histogram(source.agent_id, *span, columns=1)).counts)
        > events_max
    ):
        return None
    changes, key_count = _Changes(), 0
    events = client.replay(source.agent_id or "", *span, prefix=source.prefix, preview_bytes=0)
    async for event in events:
        for operation in event.operations:
            # A fork's replay has its parent's events too.
            agent_id, change = source.agent_id or operation.agent_id, operation.system_change
            # An erasure also reaches forks, whatever their ids. Summaries remain valid as bounds.
            if isinstance(change, ErasureChange) and not source.is_summary:
                return None
            if not agent_id.startswith(source.agent_prefix):
                continue
            if isinstance(change, ErasureChange | ForkChange | RemovalChange) or (
                change is None and operation.deleted and source.is_summary
            ):
                changes.agents.add(agent_id)
            elif change is None and source.includes(operation.key):
                changes.keys.setdefault(agent_id, set()).add(operation.key)
                key_count += 1
    if key_count > _CHANGED_KEYS_MAX or (source.agent_id and changes.agents):
        return None
    # An agent's replay omits earlier agents that had the same name, including their removal.
    if source.agent_id and (await client.lineage(source.agent_id)).removed_at >= span[0]:
        return None
    return changes


async def _apply(
    client: AsyncStatehouse, source: Source, index: SortedIndex, changes: _Changes, head: Head
) -> SortedIndex:
    """Return a copy of the index in which the changed agents and keys have been read again."""
    scanned_entries, _ = await _scan(client, source, sorted(changes.agents), head)
    agents = changes.keys.keys() - changes.agents
    queries = (Get(agent_id, key) for agent_id in agents for key in changes.keys[agent_id])
    rows_by_agent: dict[str, list[StateResult]] = {}
    for agent_id, row in await _get(client, queries, head, source.preview_bytes):
        rows_by_agent.setdefault(agent_id, []).append(row)
    ordered, by_agent = index.ordered.copy(), dict(index.by_agent)

    def swap(old: Entry | None, new: Entry | None) -> None:
        if old is not None:
            del ordered[bisect_left(ordered, old)]
        if new is not None:
            insort(ordered, new)

    for agent_id in changes.agents:
        for entry in by_agent.pop(agent_id, {}).values():
            swap(entry, None)
        for entry in scanned_entries.get(agent_id, {}).values():
            swap(None, entry)
    for agent_id, rows in rows_by_agent.items():
        entries = dict(by_agent.pop(agent_id, {}))
        for row in rows:
            swap(entries.pop(row.key, None), None)
        for entry in await source.entries(client, agent_id, [row for row in rows if row.exists]):
            swap(*_add(source, entries, entry))
        if entries:
            by_agent[agent_id] = entries
    return SortedIndex(head, ordered, by_agent | scanned_entries, index.scan_cost)


async def _get(
    client: AsyncStatehouse, queries: Iterable[Get], head: Head, preview_bytes: int | None = None
) -> list[tuple[str, StateResult]]:
    results: list[tuple[str, StateResult]] = []
    for batch in batches(queries, query_bytes):
        rows = await client.read(*batch, at=head.commit_ts, preview_bytes=preview_bytes)
        results += zip((query.agent_id for query in batch), rows, strict=True)
    return results
