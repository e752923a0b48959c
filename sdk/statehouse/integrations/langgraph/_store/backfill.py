"""Stores the vectors that the store's items lack, without changing their values or times."""

from collections.abc import Callable
from typing import Final

from statehouse import AsyncStatehouse
from statehouse._values.embedding import UNKNOWN_MODEL
from statehouse.integrations.langgraph._store import writer
from statehouse.integrations.langgraph._store.index import StoreIndex
from statehouse.integrations.langgraph._store.items import StoredItem, vector_count
from statehouse.models import Backfill

_BATCH_ITEMS: Final = 64


async def backfill(
    client: AsyncStatehouse,
    index: StoreIndex,
    items: list[StoredItem],
    on_progress: Callable[[Backfill], object] | None,
    is_blocking: bool,
) -> Backfill:
    """Embed the items that the index's model has not embedded, or whose fields have changed."""
    models = {index.embedder.model}
    if await _has_computed_imported_vectors(index, items, is_blocking):
        models.add(UNKNOWN_MODEL)
    progress = Backfill(len(items))
    for start in range(0, len(items), _BATCH_ITEMS):
        batch = items[start : start + _BATCH_ITEMS]
        attachments = await _new_attachments(index, models, batch, is_blocking)
        written = await writer.attach(client, attachments)
        progress = progress.advanced(len(batch), written, len(attachments) - written)
        if on_progress is not None:
            on_progress(progress)
    return progress


async def _has_computed_imported_vectors(
    index: StoreIndex, items: list[StoredItem], is_blocking: bool
) -> bool:
    """One item stands for all, because their source could hold the vectors of only one model."""
    for item in items:
        is_imported = bool(item.vector_fields) and item.row.embedding.model == UNKNOWN_MODEL
        if is_imported and index.fields_of(item.value, item.details_of_vectors):
            return await index.has_computed(item, is_blocking)
    return False


async def _new_attachments(
    index: StoreIndex, models: set[str], items: list[StoredItem], is_blocking: bool
) -> list[tuple[StoredItem, bytes]]:
    """Return an attachment for each item that lacks vectors of these models, or their fields."""
    attachments, to_embed = [], []
    for item in items:
        embedding = item.row.embedding
        if not (embedding and embedding.model in models and embedding.dims == index.embedder.dims):
            to_embed.append(item)
        elif item.vector_fields:
            # An imported item may have had its own `index=`, which its source did not record.
            is_imported = embedding.model == UNKNOWN_MODEL
            fields = index.fields_of(item.value, item.details)
            if is_imported or set(fields) == set(item.vector_fields):
                continue
            if fields:
                to_embed.append(item)
            else:
                attachments.append((item, item.attachment_with(None, [])))
        else:
            # 0.4.0 did not record the fields, which an export needs.
            fields = index.fields_of(item.value, item.details)
            if len(fields) == vector_count(embedding):
                attachments.append((item, item.attachment_with(embedding, fields)))
            else:
                to_embed.append(item)
    embeddings = await index.embed([(item.value, item.details) for item in to_embed], is_blocking)
    for item, embedding in zip(to_embed, embeddings, strict=True):
        if embedding is not None:
            fields = index.fields_of(item.value, item.details)
            attachments.append((item, item.attachment_with(embedding, fields)))
    return attachments
