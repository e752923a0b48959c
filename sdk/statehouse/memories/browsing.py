"""Lists and searches memories."""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from statehouse._client.algorithms.search.text import text_of
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.names import RESERVED, fit_prefix
from statehouse.conversations._threads.text_search import MatchedText, TextQuery
from statehouse.memories import store_layout as layout
from statehouse.memories.editing import Address
from statehouse.memories.store_layout import Namespace
from statehouse.models.state import StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class Listing:
    """One page of what is directly in a namespace.

    Attributes:
        namespaces: The namespaces one level down that have items.
        agent_id: The agent of the items.
        items: Their records.
        next: The value for `after` that reads the next page, or None on the last.
    """

    namespaces: list[Namespace]
    agent_id: str
    items: list[StateResult]
    next: str | None


@dataclass(slots=True)
class MemoryMatches:
    """The items that a text search found.

    Attributes:
        hits: The excerpt of each item, the last written first.
        has_more: Whether the limit left some out.
        opaque: How many items look encrypted, and so could not be searched.
    """

    hits: dict[Address, MatchedText] = field(default_factory=dict)
    has_more: bool = False
    opaque: int = 0

    @property
    def summary(self) -> str:
        """What to tell a person, if anything."""
        count = f"more than {len(self.hits)}" if self.has_more else len(self.hits)
        parts = []
        if self.hits:
            parts.append(f"Also found in {count} {'memory' if count == 1 else 'memories'}.")
        if self.opaque:
            parts.append(f"Memories that look encrypted, and were not searched: {self.opaque:,}.")
        return " ".join(parts)


@for_both_clients
async def search(client: AsyncStatehouse, query: TextQuery, limit: int) -> MemoryMatches:
    """Search the names and the current values of all items."""
    matches = MemoryMatches()
    if not query.words:
        return matches
    found = defaultdict[tuple[int, Address], set[int]](set)
    texts = client.find_text(
        query.words,
        prefix=layout.AGENTS,
        ignore_punctuation=True,
        plain_only=True,
        prefer_follower=True,
    )
    async with aclosing(texts) as pages:
        async for page in pages:
            matches.opaque += sum(row.reason == "opaque" for row in page.unsearchable)
            for match in page.matches:
                if match.place in ("key", "value") and layout.is_item(match.key):
                    found[match.commit_ts, (match.agent_id, match.key)].update(match.texts)
    complete = [item for item, indexes in found.items() if len(indexes) == len(query.words)]
    for _, address in sorted(complete, reverse=True):
        value = await client.get(*address)
        if excerpt := query.excerpt(f"{layout.memory_name(*address)}\n{text_of(value)}"):
            if len(matches.hits) == limit:
                matches.has_more = True
                break
            matches.hits[address] = MatchedText("memory", query.excerpt(text_of(value)) or excerpt)
    return matches


@for_both_clients
async def browse(
    client: AsyncStatehouse,
    namespace: Namespace,
    *,
    limit: int,
    prefix: str = "",
    after: str = "",
    preview_bytes: int | None = None,
) -> Listing:
    """List a namespace. With `prefix`, only the labels and keys that start with it."""
    if not namespace:
        start = fit_prefix(layout.AGENTS + prefix)
        agents = await client.list_agents(prefix=start, live=True, after=after, limit=limit + 1)
        labels = [(agent.removeprefix(layout.AGENTS),) for agent in agents[:limit]]
        return Listing(list(labels), "", [], agents[limit - 1] if agents[limit:] else None)
    agent_id, names = layout.agent_of(namespace), set[str]()
    for start in layout.entry_prefixes(namespace, prefix):
        # Namespaces and items have different prefixes, and `after` has only one of them.
        cursor = after if after.startswith(start) else ""
        if not cursor and after > start:
            continue
        listed = client.list_keys(
            agent_id, prefix=start, delimiter="/", after=cursor, limit=limit + 1
        )
        names.update(await listed)
    page = sorted(names)[:limit]
    paths = [name for name in page if name.endswith("/") and name != RESERVED]
    keys = [name for name in page if layout.is_item(name)]
    options: dict[str, Any] = {"preview_bytes": preview_bytes}
    records = await client.get_many(agent_id, keys, **options) if keys else {}
    return Listing(
        [layout.item_names(agent_id, f"{path}:", {})[0] for path in paths],
        agent_id,
        [record for record in records.values() if record.exists],
        page[-1] if len(names) > limit else None,
    )
