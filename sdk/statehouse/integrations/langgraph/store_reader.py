"""Runs the reads of a batch of store operations."""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final

from langgraph.store.base import GetOp, ListNamespacesOp, PutOp, SearchOp

from statehouse import AsyncStatehouse, Get, Scan
from statehouse._layouts.names import RESERVED
from statehouse._layouts.store import (
    AGENTS,
    Namespace,
    agent_of,
    has_names_in_record,
    is_item,
    item_address,
    item_names,
    key_prefix,
)
from statehouse.integrations.batching import batches
from statehouse.integrations.langgraph.store_filters import compile_filter, matches
from statehouse.integrations.langgraph.store_items import StoredItem

_AFTER_RESERVED: Final = RESERVED.replace("/", "0")


async def read_candidates(client: AsyncStatehouse, ops: Sequence[Any]) -> list[list[StoredItem]]:
    """Return the items that each operation addresses, without loading large ones.

    The item of a get or a put may not exist.
    """
    agents: list[str] = []
    if any(_is_listing(op) and not op.namespace_prefix for op in ops):
        agents = await client.list_agents(prefix=AGENTS, live=True)
    queries = [_queries(op, agents) for op in ops]
    items_by_query: dict[Get | Scan, list[StoredItem]] = {}
    for batch in batches(dict.fromkeys(chain.from_iterable(queries)), _query_bytes):
        for query, response in zip(batch, await client.read(*batch), strict=True):
            rows = response if isinstance(query, Scan) else [response]
            items_by_query[query] = [
                StoredItem(query.agent_id, row) for row in rows if is_item(row.key)
            ]
    return [
        [item for query in op_queries for item in items_by_query[query]] for op_queries in queries
    ]


async def matching(
    client: AsyncStatehouse, op: SearchOp, candidates: Iterable[StoredItem]
) -> list[StoredItem]:
    """Return all items that a search selects, most recently updated first.

    Large ones are loaded only if there is a filter.
    """
    prefix = tuple(op.namespace_prefix)
    items = [item for item in candidates if item.names[0][: len(prefix)] == prefix]
    if op.filter:
        is_match = compile_filter(op.filter)
        items = [
            loaded
            for item in items
            if is_match((loaded := await item.loaded(client)).record["value"])
        ]
    return sorted(items, key=lambda item: item.updated_at, reverse=True)


async def list_namespaces(client: AsyncStatehouse, op: ListNamespacesOp) -> list[Namespace]:
    """Return a page of the namespaces that have items."""
    conditions, prefix = op.match_conditions or (), _literal_prefix(op)
    agents = [agent_of(prefix)] if prefix else await client.list_agents(prefix=AGENTS, live=True)
    namespaces: set[Namespace] = set()
    for agent_id in agents:
        namespaces |= await _namespaces_in(client, agent_id, key_prefix(prefix))
    selected = {
        namespace[: op.max_depth]
        for namespace in namespaces
        if all(matches(condition, namespace) for condition in conditions)
    }
    return sorted(selected, key=".".join)[op.offset : op.offset + op.limit]


def has_query(op: SearchOp) -> bool:
    """Return whether a search ranks items, instead of listing the newest."""
    return bool(op.query and op.query.strip())


def _is_listing(op: Any) -> bool:
    return isinstance(op, SearchOp) and not has_query(op)


def _queries(op: Any, agents: list[str]) -> list[Get | Scan]:
    if isinstance(op, GetOp | PutOp):
        return [Get(*item_address(op.namespace, op.key))]
    if not _is_listing(op):
        return []
    namespace = op.namespace_prefix
    if len(namespace) > 1:
        return [Scan(agent_of(namespace), key_prefix(namespace))]
    # Scan around the reserved keys, which hold the parts of large items.
    return [
        scan
        for agent_id in ([agent_of(namespace)] if namespace else agents)
        for scan in (
            Scan(agent_id, reverse=True, after=RESERVED),
            Scan(agent_id, after=_AFTER_RESERVED),
        )
    ]


def _query_bytes(query: Get | Scan) -> int:
    return len(query.agent_id.encode()) + len(query.key if isinstance(query, Get) else query.prefix)


def _literal_prefix(op: ListNamespacesOp) -> Namespace:
    """Return labels that every matching namespace begins with."""
    for condition in op.match_conditions or ():
        if condition.match_type == "prefix":
            path = tuple(condition.path)
            return path[: path.index("*")] if "*" in path else path
    return ()


async def _namespaces_in(client: AsyncStatehouse, agent_id: str, prefix: str) -> set[Namespace]:
    keys = list(filter(is_item, await client.list_keys(agent_id, prefix=prefix)))
    shortened = {key for key in keys if has_names_in_record(agent_id, key)}
    namespaces = {item_names(agent_id, key, {})[0] for key in keys if key not in shortened}
    for batch in batches(shortened, lambda key: len(agent_id) + len(key)):
        rows = (await client.get_many(agent_id, batch)).values()
        namespaces |= {StoredItem(agent_id, row).names[0] for row in rows if row.exists}
    return namespaces
