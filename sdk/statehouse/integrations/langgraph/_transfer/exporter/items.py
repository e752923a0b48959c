"""Copies the store's items with their vectors, and reports those that a search would miss."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from langgraph.store.base import get_text_at_path

from statehouse import AsyncStatehouse
from statehouse._values.embedding import UNKNOWN_MODEL
from statehouse.integrations._base.migration import Counts, Migration
from statehouse.integrations.langgraph._format import sql_vectors
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.integrations.langgraph._transfer.exporter.store import TargetStore
from statehouse.memories.store_layout import VECTOR_FIELDS, is_item, memory_name

_PAGE_SIZE: Final = 500
_BACKFILL: Final = "call backfill_embeddings() of your StatehouseStore, and export again"


@dataclass(slots=True)
class _Summary:
    """The number of all items, and the kinds of vectors that they have."""

    count: int = 0
    dims: set[int] = field(default_factory=set)
    models: set[str] = field(default_factory=set)
    fields: set[str] = field(default_factory=set)

    def add(self, item: StoredItem) -> None:
        self.count += 1
        self.fields.update(item.details.get(VECTOR_FIELDS, ()))
        if embedding := item.row.embedding:
            self.dims.add(embedding.dims)
            if embedding.model != UNKNOWN_MODEL:
                self.models.add(embedding.model)


async def copy_items(
    client: AsyncStatehouse,
    migration: Migration,
    target: TargetStore,
    agents: list[str],
    counts: Counts,
) -> None:
    """Copy the items of these agents, replacing those that the database has with other values."""
    summary = _Summary()
    async for item, _ in _items(client, agents):
        summary.add(item)
    obstacle = _prepare_vectors(target, summary)
    without_vectors = 0
    with migration.progress(range(summary.count)) as progress:
        steps = iter(progress)
        async for item, ttl in _items(client, agents):
            next(steps, None)
            vectors = []
            if item.vector_fields and not obstacle:
                vectors = sql_vectors.of_embedding(item.row.embedding, item.vector_fields)
            try:
                is_new = target.copy(item, ttl, vectors)
            except ValueError as error:
                name = memory_name(item.agent_id, item.row.key)
                counts.skipped.append(f"store item {name}: not copied: {error}")
                continue
            counts.new += is_new
            counts.present += not is_new
            if not vectors and _needs_vectors(item, summary) and not target.has_vectors(item):
                without_vectors += 1
        next(steps, None)
    if without_vectors:
        reason = obstacle or f"they were edited, or embedded by release 0.4.0; {_BACKFILL}"
        counts.skipped.append(
            f"{without_vectors} store items were copied without embeddings, so a semantic search"
            f" misses them: {reason}"
        )


def _prepare_vectors(target: TargetStore, summary: _Summary) -> str:
    """Return why no vectors can be copied, or "" if they can."""
    if len(summary.dims) > 1 or len(summary.models) > 1:
        # LangGraph's table does not record the model, so its search would compare them all.
        return f"the store has embeddings of several models; {_BACKFILL}"
    try:
        for dims in summary.dims:
            target.prepare_vectors(dims)
    except ValueError as error:
        return str(error)
    return ""


def _needs_vectors(item: StoredItem, summary: _Summary) -> bool:
    """Return whether a semantic search of Statehouse finds an item.

    It embeds an edited item when it needs to. The application's `fields` are not known here, so
    look for a text in those that the item had vectors for, or else in those of any other item.
    """
    if item.row.embedding is not None:
        return True
    if not item.is_edited or item.details.get("index") is False:
        return False
    for name in item.details.get(VECTOR_FIELDS) or summary.fields:
        path, _, position = name.rpartition(".")
        texts = get_text_at_path(item.value, name)
        if position.isdecimal():
            texts += get_text_at_path(item.value, path)
        if any(text.strip() for text in texts):
            return True
    return False


async def _items(
    client: AsyncStatehouse, agents: list[str]
) -> AsyncIterator[tuple[StoredItem, timedelta | None]]:
    for agent_id in agents:
        after = ""
        while rows := await client.scan_prefix(agent_id, "", after=after, limit=_PAGE_SIZE):
            ttls = await client.tooling.get_ttls(
                agent_id, [row.key for row in rows], at=rows[0].served_at
            )
            for row in rows:
                if is_item(row.key):
                    yield StoredItem(agent_id, row), ttls.get(row.key)
            after = rows[-1].key
