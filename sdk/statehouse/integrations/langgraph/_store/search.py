"""Ranks the store's items by a query."""

from functools import partial
from typing import Any, NamedTuple

from langgraph.store.base import SearchOp

from statehouse import AsyncStatehouse, StateResult
from statehouse._search import hints
from statehouse.integrations.langgraph._format.store_layout import (
    AGENTS,
    agent_of,
    has_names_in_record,
    key_prefix,
)
from statehouse.integrations.langgraph._store import reader
from statehouse.integrations.langgraph._store.filters import compile_filter, conditions_of
from statehouse.integrations.langgraph._store.index import StoreIndex
from statehouse.integrations.langgraph._store.items import StoredItem, searchable_text


class Match(NamedTuple):
    """An item that a search returns. It has no score if it only pads the page."""

    item: StoredItem
    score: float | None = None


async def search(client: AsyncStatehouse, op: SearchOp, index: StoreIndex | None) -> list[Match]:
    """Return the page of a search that has a query."""
    count, namespace = op.offset + op.limit, op.namespace_prefix
    agents = (
        [agent_of(namespace)] if namespace else await client.list_agents(prefix=AGENTS, live=True)
    )
    options = index.search_options() if index else {"text": searchable_text}
    matches = await _ranked(client, op, agents, count, options)
    if len(matches) < count and index is None:
        # Without an index, the official stores return the newest items, whatever the query.
        newest = await reader.newest(client, op._replace(offset=0, limit=count))
        matched_names = {match.item.names for match in matches}
        matches += [Match(item) for item in newest if item.names not in matched_names]
    return matches[op.offset : count]


async def _ranked(
    client: AsyncStatehouse, op: SearchOp, agents: list[str], count: int, options: dict[str, Any]
) -> list[Match]:
    matches: list[Match] = []
    for agent_id in agents:
        matches += await _ranked_in_agent(client, op, agent_id, count, options)
    return sorted(matches, key=lambda match: -(match.score or 0))[:count]


async def _ranked_in_agent(
    client: AsyncStatehouse, op: SearchOp, agent_id: str, count: int, options: dict[str, Any]
) -> list[Match]:
    """Return at least the best `count` items of one agent, if it has that many."""
    namespace, is_match = tuple(op.namespace_prefix), compile_filter(op.filter or {})

    def is_in_namespace(row: StateResult) -> bool:
        return StoredItem(agent_id, row).names[0][: len(namespace)] == namespace

    def may_match(row: StateResult) -> bool:
        # The index has no attachments, so shortened names are known only once a hit is read.
        is_candidate = has_names_in_record(agent_id, row.key) or is_in_namespace(row)
        return is_candidate and is_match(StoredItem(agent_id, row).value)

    where = hints.Where(may_match, conditions_of(op.filter))
    find = partial(client.search, prefix=key_prefix(namespace), where=where)
    limit = count
    while True:
        hits = await find(agent_id, op.query or "", limit=limit, **options)
        matches = [
            Match(StoredItem(agent_id, hit.record), hit.score)
            for hit in hits
            if is_in_namespace(hit.record)
        ]
        if len(matches) >= count or len(hits) < limit:
            return matches
        limit *= 2
