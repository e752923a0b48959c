"""Stores the vectors that the store's items lack, without changing their values or times."""

from collections.abc import Callable

from statehouse import AsyncStatehouse
from statehouse._client.algorithms.search import same_model
from statehouse._client.algorithms.search.refusals import BATCH_RECORDS
from statehouse._values.embedding import UNKNOWN_MODEL
from statehouse.integrations.langgraph._store import writer
from statehouse.integrations.langgraph._store.index import StoreIndex
from statehouse.integrations.langgraph._store.items import StoredItem, vector_count
from statehouse.models import Backfill


async def backfill(
    client: AsyncStatehouse,
    index: StoreIndex,
    items: list[StoredItem],
    on_progress: Callable[[Backfill], object] | None,
    is_blocking: bool,
) -> Backfill:
    """Embed the items that the index's model has not embedded, or whose fields have changed."""
    models = await _names_of_this_model(index, items, is_blocking)
    progress = Backfill(len(items))
    for start in range(0, len(items), BATCH_RECORDS):
        batch = items[start : start + BATCH_RECORDS]
        attachments, refused = await _new_attachments(index, models, batch, is_blocking)
        written = await writer.attach(client, attachments)
        progress = progress.advanced(len(batch), written, len(attachments) - written, refused)
        if on_progress is not None:
            on_progress(progress)
    return progress


async def _names_of_this_model(
    index: StoreIndex, items: list[StoredItem], is_blocking: bool
) -> set[str]:
    """Return the names whose vectors may stay: its own, and that of imported ones, if they match.

    Items of any other name are embedded again, so that an export finds a single model.
    """
    embedder = index.embedder

    async def has_computed(name: str) -> bool | None:
        rows = [
            item.row
            for item in items
            if (embedding := item.row.embedding)
            and (embedding.model, embedding.dims) == (name, embedder.dims)
            and item.texts_of_vectors
        ]
        sample = same_model.sample(sorted(rows, key=lambda row: row.commit_ts))
        return await same_model.has_computed(embedder, sample, is_blocking)

    names = set()
    if await has_computed(embedder.model) is not False:
        names.add(embedder.model)
    if await has_computed(UNKNOWN_MODEL):
        names.add(UNKNOWN_MODEL)
    return names


async def _new_attachments(
    index: StoreIndex, models: set[str], items: list[StoredItem], is_blocking: bool
) -> tuple[list[tuple[StoredItem, bytes]], list[str]]:
    """Return an attachment for each item that lacks vectors of these models, or their fields.

    Also return the names of the items that the model refused.
    """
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
    embeddings, refused = await index.embed_stored(to_embed, is_blocking)
    for item, embedding in zip(to_embed, embeddings, strict=True):
        if embedding is not None:
            fields = index.fields_of(item.value, item.details)
            attachments.append((item, item.attachment_with(embedding, fields)))
    return attachments, refused
