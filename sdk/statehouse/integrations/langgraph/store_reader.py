"""Runs the reads of a batch of store operations."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from typing import Any, ClassVar, Final

from langgraph.store.base import GetOp, ListNamespacesOp, PutOp, SearchOp

from statehouse import AsyncStatehouse, Get, Preview, Scan
from statehouse._values.names import RESERVED
from statehouse.integrations._base.batching import batches
from statehouse.integrations._base.sorted_index import Entry, Indexes, Source, in_pages, query_bytes
from statehouse.integrations.langgraph.store_filters import compile_filter, matches
from statehouse.integrations.langgraph.store_items import StoredItem
from statehouse.integrations.langgraph.store_layout import (
    AGENTS,
    Namespace,
    agent_of,
    has_names_in_record,
    is_item,
    item_address,
    item_names,
    key_prefix,
)

_RESERVED_RANGE_END: Final = RESERVED.replace("/", "0")
_RECENT_KEYS_MAX: Final = 256
_PREVIEW_BYTES: Final = 64 * 1024
"""Recent keys include the parts of large items, which a search must not download."""


@dataclass(frozen=True)
class _Items(Source):
    """The items in or below a namespace, most recently updated first."""

    namespace: Namespace

    agent_prefix: ClassVar[str] = AGENTS

    def scans(self, agent_id: str) -> list[Scan]:
        if self.prefix:
            return super().scans(agent_id)
        # Scan around the reserved keys, which hold the parts of large items.
        return [
            Scan(agent_id, reverse=True, after=RESERVED),
            Scan(agent_id, after=_RESERVED_RANGE_END),
        ]

    def includes(self, key: str) -> bool:
        return is_item(key)

    def contains(self, namespace: Namespace) -> bool:
        """Keys are shortened, so items of other namespaces may have the same prefix."""
        return namespace[: len(self.namespace)] == self.namespace

    async def entries(self, client: AsyncStatehouse, agent_id: str, rows: list[Any]) -> list[Entry]:
        items = (StoredItem(agent_id, row) for row in rows)
        return [_entry(item) for item in items if self.contains(item.names[0])]


@dataclass(frozen=True)
class _Namespaces(_Items):
    """The same items, in the order of their namespaces up to `max_depth`."""

    max_depth: int | None

    @property
    def preview_bytes(self) -> int | None:
        return 0

    async def entries(self, client: AsyncStatehouse, agent_id: str, rows: list[Any]) -> list[Entry]:
        shortened_keys = {row.key for row in rows if has_names_in_record(agent_id, row.key)}
        namespaces = {
            row.key: item_names(agent_id, row.key, {})[0]
            for row in rows
            if row.key not in shortened_keys
        }
        for batch in batches(shortened_keys, len):
            records = await client.get_many(agent_id, batch, at=rows[0].served_at)
            items = (StoredItem(agent_id, row) for row in records.values() if row.exists)
            namespaces |= {item.row.key: item.names[0] for item in items}
        # The items of a namespace share one copy of it.
        templates = {
            namespace: Entry(0, self._rank(namespace), agent_id, "", namespace)
            for namespace in set(namespaces.values())
        }
        return [
            templates[namespace]._replace(key=key)
            for key, namespace in namespaces.items()
            if self.contains(namespace)
        ]

    def _rank(self, namespace: Namespace) -> tuple[str, Namespace]:
        truncated = namespace[: self.max_depth]
        return ".".join(truncated), truncated


async def read_items(client: AsyncStatehouse, ops: Sequence[Any]) -> list[list[StoredItem]]:
    """Return the item of each get and put, which may not exist, without loading large ones."""
    queries = [
        Get(*item_address(op.namespace, op.key)) if isinstance(op, GetOp | PutOp) else None
        for op in ops
    ]
    items: dict[Get | None, list[StoredItem]] = {None: []}
    for batch in batches(filter(None, dict.fromkeys(queries)), query_bytes):
        for query, row in zip(batch, await client.read(*batch), strict=True):
            items[query] = [StoredItem(query.agent_id, row)]
    return [items[query] for query in queries]


async def newest(client: AsyncStatehouse, indexes: Indexes, op: SearchOp) -> list[StoredItem]:
    """Return a page of the items that a search selects, most recently updated first.

    Large ones are loaded only if there is a filter.
    """
    source, count = _Items(*_scope(tuple(op.namespace_prefix))), op.offset + op.limit
    is_match = compile_filter(op.filter)

    async def apply_filter(items: Iterable[StoredItem]) -> list[StoredItem]:
        if not op.filter:
            return list(items)
        loaded = [await item.loaded(client) for item in items]
        return [item for item in loaded if is_match(item.record["value"])]

    if source.agent_id and source not in indexes:
        recent, is_complete = await _recent(client, source, min(2 * count, _RECENT_KEYS_MAX))
        items = await apply_filter(recent)
        if is_complete or len(items) >= count:
            return items[op.offset : count]
    index = await indexes.current(client, source)
    skip_count = 0 if op.filter else op.offset
    pages, items = in_pages(islice(index.ordered, skip_count, None), count - skip_count), []
    while len(items) < count - skip_count and (page := next(pages, None)):
        items += await apply_filter(StoredItem(*row) for row in await index.read(client, page))
    return items[op.offset - skip_count : count - skip_count]


async def list_namespaces(
    client: AsyncStatehouse, indexes: Indexes, op: ListNamespacesOp
) -> list[Namespace]:
    """Return a page of the namespaces that have items."""
    index = await indexes.current(client, _Namespaces(*_scope(_literal_prefix(op)), op.max_depth))
    namespaces = _matching_namespaces(index.ordered, op.match_conditions or ())
    return list(islice(namespaces, op.offset, op.offset + op.limit))


def has_query(op: SearchOp) -> bool:
    """Return whether a search ranks items, instead of listing the newest."""
    return bool(op.query and op.query.strip())


def _scope(namespace: Namespace) -> tuple[str | None, str, Namespace]:
    return agent_of(namespace) if namespace else None, key_prefix(namespace), namespace


def _entry(item: StoredItem) -> Entry:
    # `_recent` requires `updated_at` <= commit time, which an imported item may violate.
    updated_at = min(item.updated_at, item.row.committed_at)
    return Entry(0, -updated_at.timestamp(), item.agent_id, item.row.key)


async def _recent(
    client: AsyncStatehouse, source: _Items, limit: int
) -> tuple[list[StoredItem], bool]:
    """Return the newest items without building an index, and whether there are no others.

    The server orders keys by commit time, which is later than `updated_at` for an imported item or
    a renewed TTL. Items older than the last key read are dropped, because unread ones may be newer.
    """
    agent_id, limit = agent_of(source.namespace), max(limit, 1)
    rows: list[Any] = await client.recent_keys(
        agent_id, source.prefix, limit=limit, preview_bytes=_PREVIEW_BYTES
    )
    by_key = {row.key: row for row in rows if is_item(row.key)}
    if truncated := [key for key, row in by_key.items() if isinstance(row.value, Preview)]:
        by_key |= await client.get_many(agent_id, truncated, at=rows[0].served_at)
    live_items = (StoredItem(agent_id, row) for row in by_key.values() if row.exists)
    items = sorted((item for item in live_items if source.contains(item.names[0])), key=_entry)
    if len(rows) < limit:
        return items, True
    last = Entry(0, -rows[-1].committed_at.timestamp(), agent_id, rows[-1].key)
    return [item for item in items if _entry(item) <= last], False


def _matching_namespaces(entries: list[Entry], conditions: Sequence[Any]) -> Iterator[Namespace]:
    position = 0
    while position < len(entries):
        entry = entries[position]
        if all(matches(condition, entry.detail) for condition in conditions):
            yield entry.rank[1]
            position = bisect_right(entries, entry.rank, position, key=attrgetter("rank"))
        else:
            position += 1


def _literal_prefix(op: ListNamespacesOp) -> Namespace:
    """Return labels that every matching namespace begins with."""
    for condition in op.match_conditions or ():
        if condition.match_type == "prefix":
            path = tuple(condition.path)
            return path[: path.index("*")] if "*" in path else path
    return ()
