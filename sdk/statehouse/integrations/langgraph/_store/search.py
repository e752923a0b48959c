"""Ranks the store's items by a query."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from langgraph.store.base import SearchOp

from statehouse import AsyncStatehouse, StateResult
from statehouse._client.algorithms.search import hints
from statehouse._shared.selection.conditions import compile_conditions
from statehouse._toolkit.selecting import search_agents
from statehouse._toolkit.views import pinned_view
from statehouse.integrations.langgraph._store import reader
from statehouse.integrations.langgraph._store.filters import conditions_of
from statehouse.integrations.langgraph._store.index import StoreIndex
from statehouse.integrations.langgraph._store.items import StoredItem, searchable_text
from statehouse.memories.store_layout import AGENTS, agent_of, has_names_in_record, key_prefix


class Match(NamedTuple):
    """An item that a search returns. It has no score if it only pads the page."""

    item: StoredItem
    score: float | None = None


Ranking = tuple[list[Match], int]
"""Matches, and the point that was searched. That is 0 if each agent had its own."""


async def search(client: AsyncStatehouse, op: SearchOp, index: StoreIndex | None) -> Ranking:
    """Return the page of a search that has a query."""
    count = op.offset + op.limit
    options = index.search_options() if index else {"text": hints.ItemText(searchable_text)}
    if op.namespace_prefix:
        agent_id = agent_of(op.namespace_prefix)
        matches, point = await _ranked_in_agent(client, op, agent_id, count, options)
    else:
        matches, point = await _ranked_in_all_agents(client, op, count, options)
    if len(matches) < count and index is None:
        # Without an index, the official stores return the newest items, whatever the query.
        whole = op._replace(offset=0, limit=count)
        newest, _ = await reader.newest(pinned_view(client, point), whole)
        matched_names = {match.item.names for match in matches}
        matches += [Match(item) for item in newest if item.names not in matched_names]
    return matches[op.offset : count], point


async def _ranked_in_all_agents(
    client: AsyncStatehouse, op: SearchOp, count: int, options: dict[str, Any]
) -> Ranking:
    where = _where(op, AGENTS, None)
    found = await search_agents(client, AGENTS, op.query or "", limit=count, where=where, **options)
    if found is not None:
        hits, point = found
        return [Match(StoredItem(agent, hit.record), hit.score) for agent, hit in hits], point
    matches: list[Match] = []
    for agent_id in await client.list_agents(prefix=AGENTS, live=True):
        in_agent, _ = await _ranked_in_agent(client, op, agent_id, count, options)
        matches += in_agent
    return sorted(matches, key=lambda match: -(match.score or 0))[:count], 0


async def _ranked_in_agent(
    client: AsyncStatehouse, op: SearchOp, agent_id: str, count: int, options: dict[str, Any]
) -> Ranking:
    """Return at least the best `count` items of one agent, if it has that many."""
    namespace = tuple(op.namespace_prefix)
    is_in_namespace = reader.namespace_test(namespace)
    where = _where(op, agent_id, is_in_namespace)
    find = partial(client.search, prefix=key_prefix(namespace), where=where)
    limit = count
    while True:
        hits: Any = await find(agent_id, op.query or "", limit=limit, **options)
        matches = [
            Match(StoredItem(agent_id, hit.record), hit.score)
            for hit in hits
            if is_in_namespace is None or is_in_namespace(agent_id, hit.record)
        ]
        if len(matches) >= count or len(hits) < limit:
            return matches, hits.served_at
        limit *= 2


def _where(
    op: SearchOp, agent_id: str, is_in_namespace: Callable[[str, StateResult], bool] | None
) -> hints.Where:
    conditions = conditions_of(op.filter)
    is_match = compile_conditions(conditions)

    def may_match(row: StateResult) -> bool:
        # The index has no attachments, so shortened names are known only once a hit is read.
        is_candidate = (
            is_in_namespace is None
            or has_names_in_record(agent_id, row.key)
            or is_in_namespace(agent_id, row)
        )
        return is_candidate and is_match(StoredItem(agent_id, row).value)

    return hints.Where(may_match, conditions)
