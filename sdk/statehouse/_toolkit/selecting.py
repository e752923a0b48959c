"""Lists, counts and searches that the node selects, also across agents."""

import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.calls import querying, selection
from statehouse._client.calls.querying import Order as Order
from statehouse._client.calls.search import search
from statehouse._client.calls.search.search_in_node import Found
from statehouse._client.calls.selection import Filter as Filter
from statehouse._client.calls.selection import Name, Row
from statehouse._client.wire import requests
from statehouse._shared.selection.conditions import Condition
from statehouse._toolkit.views import scope_of, session_of
from statehouse.models.history import ReadOptions
from statehouse.models.state import At


class Keys(NamedTuple):
    """The keys with a prefix, in one agent or in all readable agents whose ids begin alike.

    `only_items` leaves out the keys that are no items of a LangGraph store.
    """

    agent_id: str
    prefix: str
    is_agent_prefix: bool = False
    only_items: bool = False


class Rows(list[Row]):
    """A page of records, which names its point even if it is empty."""

    served_at = 0


async def newest_rows(
    client: AsyncStatehouse,
    keys: Keys,
    filter: Filter,
    offset: int,
    limit: int,
    at: At | None = None,
) -> Rows:
    """Return a page of the records that a filter selects, the most recently updated first."""
    request = _selection(client, keys, at, only_items=keys.only_items, newest=True)
    page = requests.checked_number(offset, "offset"), requests.checked_number(limit, "limit")
    rows = Rows(await session_of(client).run(selection.rows, request, filter, *page))
    rows.served_at = selection.served_at(request)
    return rows


async def candidate_rows(
    client: AsyncStatehouse, keys: Keys, conditions: Sequence[Condition], at: At | None = None
) -> list[Row]:
    """Return empty previews of the records that meet the conditions, or that no node can test."""
    request = _selection(client, keys, at, only_items=keys.only_items)
    request.preview_bytes = 0
    filter = Filter(conditions, keeps_previews=True)
    return await session_of(client).run(selection.rows, request, filter, 0, sys.maxsize)


async def list_paths(
    client: AsyncStatehouse, keys: Keys, delimiter: str, after: Name | None, limit: int
) -> selection.Paths:
    """Like `list_keys` with a delimiter, but with each path's agent."""
    limit = requests.checked_number(limit, "limit")
    position = after and {"agent_id": after[0], "key": after[1]}
    request = _selection(client, keys, delimiter=delimiter, after=position, limit=limit)
    return await session_of(client).run(selection.paths, request)


async def count_keys(client: AsyncStatehouse, agent_id: str, prefix: str, at: int) -> int:
    """Return how many of an agent's keys with a prefix had a value at a commit."""
    scan = scope_of(client).request(state.ScanRequest, prefix=prefix, at=at)
    request = selection.selecting(scan, agent_id, count=True)
    response: state.ScanResponse = await session_of(client).run(selection.select, request)
    return response.selected.count


async def query_page(
    client: AsyncStatehouse,
    wanted: dict[str, Any],
    order: Order,
    limit: int,
    cursor: str | None,
    options: ReadOptions,
) -> querying.Page:
    """Like `client.query`, but with the commit that it has read, even if it found nothing."""
    query = querying.Query(scope_of(client), options, **wanted)
    return await session_of(client).run(querying.page, query, order, limit, cursor)


async def count_records(client: AsyncStatehouse, wanted: dict[str, Any]) -> querying.Total:
    """Like `client.count`, but with the commit that it has read."""
    query = querying.Query(scope_of(client), {}, **wanted)
    return await session_of(client).run(querying.count, query)


def _selection(
    client: AsyncStatehouse, keys: Keys, at: At | None = None, **fields: Any
) -> state.ScanRequest:
    scan = scope_of(client).request(state.ScanRequest, prefix=keys.prefix, at=at)
    return selection.selecting(scan, keys.agent_id, is_agent_prefix=keys.is_agent_prefix, **fields)


async def search_agents(
    client: AsyncStatehouse, agent_prefix: str, query: str, **options: Any
) -> Found | None:
    """Like `client.search`, in all agents with a prefix. Each hit comes with its agent.

    Return None if the node cannot rank them, so that each must be searched by itself.
    """
    scope = scope_of(client)
    request = search.Search(
        scope.namespace, agent_prefix, query, verified=scope.verified, **options
    )
    return await session_of(client).run(search.search_agents, request, scope.at(None))
