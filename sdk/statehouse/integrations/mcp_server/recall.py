"""Finds facts by their words, their age or their names, with selections in the node.

After a merge, several keys may hold one fact. The last write then wins.
"""

import sys
from collections.abc import Collection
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
from statehouse.integrations.mcp_server.lookup import KeyFinder
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.state import At

_GROWTH_FACTOR: Final = 4
"""Each further read takes so many times more rows, because some were no wanted facts."""


class Facts:
    """Finds the facts of one agent by their words or their names."""

    def __init__(self, client: AsyncStatehouse, agent_id: str) -> None:
        self._client = client
        self._agent_id = agent_id
        self._finder = KeyFinder(client, agent_id, (FACT_PREFIX,), _name)

    async def best(self, query: str, prefix: str, limit: int, at: At | None) -> list[StateResult]:
        """Return the facts whose names have a prefix, and that best match a query."""
        where = hints.Where(lambda row: _name(row).startswith(prefix), ())
        options: dict[str, Any] = {"limit": limit, "text": _TEXT, "where": where}
        search = partial(self._client.search, self._agent_id, query, **options)
        rows = [hit.record for hit in await search(at=at)]
        if rows and await self._may_have_other_keys(rows):
            rows = [hit.record for hit in await search(at=rows[0].served_at, distinct=_name)]
        return rows

    async def keys_of(self, names: Collection[str], at: int | None = None) -> set[str]:
        """Return at least the keys that store the facts with these names."""
        keys = await self._finder.find(names, [[("key", "$in", sorted(names))]], at)
        for batch in batches([name for name in names if name and fit_name(name) == name], len):
            plain = await self._client.get_many(self._agent_id, batch, at=at, preview_bytes=0)
            keys.update(key for key, row in plain.items() if row.exists)
        return keys

    async def _may_have_other_keys(self, rows: list[StateResult]) -> bool:
        """Return False if each of these facts is stored only once."""
        names = {_name(row) for row in rows}
        keys = await self.keys_of(names, rows[0].served_at)
        return len(keys.union(row.key for row in rows)) > len(names)


async def newest(
    client: AsyncStatehouse, agent_id: str, prefix: str, limit: int, at: At | None
) -> list[StateResult]:
    """Return the last written facts whose names have a prefix."""

    async def newest_among(
        key_prefix: str, filter: Filter, at: At | None
    ) -> tuple[list[StateResult], int]:
        """Return enough facts, and the commit that was read."""
        count = limit
        while True:
            rows = await newest_rows(client, Keys(agent_id, key_prefix), filter, 0, count, at)
            facts = _last_writes([row.record for row in rows], prefix)
            if len(facts) >= limit or len(rows) < count:
                return facts[:limit], rows.served_at
            count *= _GROWTH_FACTOR

    if not prefix and 0 < limit <= GET_MANY_KEYS_MAX:
        # Usually the last keys are all facts. A selection would rank every record in its pages.
        last_rows = await client.tooling.recent_keys(agent_id, limit=limit, at=at)
        if len(facts := _last_writes(last_rows, prefix)) == len(last_rows):
            return facts
    facts, served_at = await newest_among(fit_prefix(prefix), Filter(), at)
    if not prefix:
        return facts
    # So far, these are only the facts that their keys name.
    others, _ = await newest_among(FACT_PREFIX, Filter(_name_range(prefix)), served_at)
    return _last_writes(facts + others, prefix)[:limit]


def _last_writes(rows: list[StateResult], prefix: str) -> list[StateResult]:
    """Return the last write of each fact whose name has a prefix, newest first."""
    by_name = {
        name: row
        for row in sorted(rows, key=attrgetter("commit_ts", "key"))
        if (name := _name(row)) and name.startswith(prefix)
    }
    by_key = sorted(by_name.values(), key=attrgetter("key"))
    return sorted(by_key, key=attrgetter("committed_at"), reverse=True)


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
