"""Finds facts for the tool `recall`, with selections in the node.

After a merge, several keys may hold one fact. The last write then wins.
"""

import sys
from functools import partial
from operator import attrgetter
from typing import Any, Final

from statehouse import AsyncStatehouse, StateResult
from statehouse._client.algorithms.search import hints
from statehouse._shared.selection.conditions import Condition
from statehouse._shared.selection.mcp_facts import FACT_PREFIX, fact_in, fact_text
from statehouse._toolkit.batching import batches
from statehouse._toolkit.selecting import Filter, Keys, newest_rows
from statehouse._values.layouts import check_layout
from statehouse._values.names import fit_name, fit_prefix
from statehouse.conversations._threads import recency
from statehouse.models.state import At


async def best(
    client: AsyncStatehouse, agent_id: str, query: str, prefix: str, limit: int, at: At | None
) -> list[StateResult]:
    """Return the facts whose names have a prefix, and that best match a query."""
    where = hints.Where(lambda row: _name(row).startswith(prefix), ())
    search = partial(client.search, agent_id, query, limit=limit, text=_TEXT, where=where)
    rows = [hit.record for hit in await search(at=at)]
    if rows and await _has_other_keys(client, agent_id, rows):
        rows = [hit.record for hit in await search(at=rows[0].served_at, distinct=_name)]
    return rows


async def _has_other_keys(client: AsyncStatehouse, agent_id: str, rows: list[StateResult]) -> bool:
    """Return whether one of these facts is stored more than once."""
    client = await client.as_of(rows[0].served_at, agent_id)
    names = {_name(row) for row in rows}
    filter = Filter([("key", "$in", sorted(names))])
    named = await newest_rows(client, Keys(agent_id, FACT_PREFIX), filter, 0, sys.maxsize)
    keys = {row.record.key for row in named} | {row.key for row in rows}
    for batch in batches([name for name in names if name and fit_name(name) == name], len):
        plain = await client.get_many(agent_id, batch, preview_bytes=0)
        keys.update(key for key, row in plain.items() if row.exists)
    return len(keys) > len(names)


async def newest(
    client: AsyncStatehouse, agent_id: str, prefix: str, limit: int, at: At | None
) -> list[StateResult]:
    """Return the last written facts whose names have a prefix."""

    async def select(rows: list[Any]) -> list[recency.Updated[None]]:
        by_name = {
            name: recency.Updated(row.committed_at, row, None)
            for row in sorted(rows, key=attrgetter("commit_ts", "key"))
            if (name := _name(row)) and name.startswith(prefix)
        }
        return list(by_name.values())

    recent = None
    if prefix:
        recent = partial(_recent_rows, await client.as_of(at, agent_id), agent_id, prefix)
    found = await recency.newest(client, agent_id, "", limit, select, recent, at=at)
    return [updated.row for updated in found]


async def _recent_rows(
    client: AsyncStatehouse, agent_id: str, prefix: str, limit: int
) -> list[StateResult]:
    """Like `recent_keys`, without most of the records whose facts lack a prefix."""
    filter = Filter(_name_range(prefix))
    named = await newest_rows(client, Keys(agent_id, FACT_PREFIX), filter, 0, limit)
    plain = await client.tooling.recent_keys(agent_id, fit_prefix(prefix), limit=limit)
    by_key = {row.key: row for row in [*plain, *(row.record for row in named)]}
    rows = sorted(by_key.values(), key=attrgetter("key"))
    return sorted(rows, key=attrgetter("committed_at"), reverse=True)[:limit]


def _name_range(prefix: str) -> list[Condition]:
    """Return conditions that every fact meets whose name has a prefix."""
    if ord(prefix[-1]) == sys.maxunicode:
        return [("key", "$gte", prefix)]
    return [("key", "$gte", prefix), ("key", "$lt", prefix[:-1] + chr(ord(prefix[-1]) + 1))]


def _name(row: StateResult) -> str:
    """Return the name of a live record's fact, or "" if it has none."""
    check_layout(row.key, row.attachment)
    return str(fact_in(row.key, row.value).get("key", ""))


def _text(row: StateResult) -> str | None:
    check_layout(row.key, row.attachment)
    return fact_text(row.key, row.value)


_TEXT: Final = hints.FactText(_text)
