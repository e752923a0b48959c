"""Runs the reads of a batch of store operations."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from langgraph.store.base import GetOp, PutOp, SearchOp

from statehouse import AsyncStatehouse, Get
from statehouse._bridge import search_cache_of
from statehouse.conversations._threads import recency
from statehouse.conversations._threads.recency import Updated
from statehouse.errors import TrimmedError
from statehouse.integrations._base.batching import batches, query_bytes
from statehouse.integrations.langgraph._format.store_layout import (
    AGENTS,
    agent_of,
    is_item,
    item_address,
    key_prefix,
)
from statehouse.integrations.langgraph._store.filters import compile_filter
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.integrations.langgraph._store.paging import ItemChangedError, Pager


async def read_items(client: AsyncStatehouse, ops: Sequence[Any]) -> list[list[StoredItem]]:
    """Return the item of each get and put, which may not exist."""
    queries = [
        Get(*item_address(op.namespace, op.key)) if isinstance(op, GetOp | PutOp) else None
        for op in ops
    ]
    items: dict[Get | None, list[StoredItem]] = {None: []}
    for batch in batches(filter(None, dict.fromkeys(queries)), query_bytes):
        for query, row in zip(batch, await client.read(*batch), strict=True):
            items[query] = [StoredItem(query.agent_id, row)]
    return [items[query] for query in queries]


async def newest(client: AsyncStatehouse, op: SearchOp) -> list[StoredItem]:
    """Return a page of the items that a search selects, most recently updated first."""
    namespace, count = tuple(op.namespace_prefix), op.offset + op.limit
    is_match = compile_filter(op.filter)

    async def select(agent_id: str, rows: list[Any]) -> list[Updated[StoredItem]]:
        items = [StoredItem(agent_id, row) for row in rows if is_item(row.key)]
        # Keys are shortened, so items of other namespaces may have the same prefix.
        items = [item for item in items if item.names[0][: len(namespace)] == namespace]
        if op.filter:
            items = [item for item in items if is_match(item.value)]
        return [Updated(item.updated_at, item.row, item) for item in items]

    agents = (
        [agent_of(namespace)] if namespace else await client.list_agents(prefix=AGENTS, live=True)
    )
    prefix = key_prefix(namespace)
    pager = Pager(client, await search_cache_of(client), namespace, op.filter, select)
    page = None
    is_filtered_first_page = op.offset == 0 and bool(op.filter)
    if (op.offset > 0 or is_filtered_first_page) and op.limit > 0:
        # The pager reads in several steps. If the data changes under it, one scan follows.
        with suppress(ItemChangedError, TrimmedError):
            page = await pager.page(agents, op.offset, op.limit)

    async def select_and_note(agent_id: str, rows: list[Any]) -> list[Updated[StoredItem]]:
        selected = await select(agent_id, rows)
        pager.note(agent_id, rows, selected)
        return selected

    if page is None:
        found: list[Updated[StoredItem]] = []
        for agent_id in agents:
            found += await recency.newest(
                client,
                agent_id,
                prefix,
                count,
                partial(select_and_note, agent_id),
                # Without a filter, nearly every row is an item of the result.
                rows_per_object=2 if op.filter else 1,
            )
        found.sort(key=lambda updated: updated.sort_key.negated_timestamp)
        page = [updated.item for updated in found[op.offset : count]]
    may_have_next_page = len(page) == op.limit
    # A filter's last page may have gone through many rows, which a repeat should not read again.
    if may_have_next_page or (op.filter and op.offset > 0):
        pager.remember()
    return page


def has_query(op: SearchOp) -> bool:
    """Return whether a search ranks items, instead of listing the newest."""
    return bool(op.query and op.query.strip())
