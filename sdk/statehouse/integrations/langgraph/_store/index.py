"""The store's `index=` setting: which texts of an item are embedded, and by which model."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from langgraph.store.base import ensure_embeddings

from statehouse import Embedder, InvalidRequestError, StateResult
from statehouse._client.algorithms.search import hints
from statehouse._client.algorithms.search.refusals import Accepted, Unembedded, embed_accepted
from statehouse.integrations.langgraph._store.items import (
    StoredItem,
    searchable_text,
    texts_by_field,
)
from statehouse.memories.store_layout import is_item, memory_name
from statehouse.models import Embedding

_MODES: Final = ("semantic", "hybrid")
_EDITED: Final = b'"edited":'
_UNINDEXED: Final = b'"index":false'
"""These are how an item's details appear in its attachment."""


@dataclass(frozen=True)
class _Fields:
    """The paths that are embedded by default. Stores with equal ones share their search indexes."""

    paths: tuple[str, ...]
    needs_keywords: bool

    def texts(self, value: Mapping[str, Any], details: Mapping[str, Any]) -> dict[str, str]:
        """Return what to embed for an item, by field."""
        return texts_by_field(value, details.get("index", self.paths) or ())

    def __call__(self, row: StateResult) -> str | None:
        """Return an item's keywords, or None to leave out an item that has nothing to embed."""
        if not self.needs_keywords and is_item(row.key) and row.embedding is not None:
            return ""
        text = searchable_text(row)
        if text is None or row.embedding is not None:
            return text
        item = StoredItem("", row)
        return text if self.texts(item.value, item.details) else None


@dataclass(frozen=True)
class _Edits:
    """Selects the items that were changed without the model, as by an edit in the console."""

    fields: _Fields

    def __call__(self, row: StateResult) -> list[str]:
        item = StoredItem("", row)
        return [*self.fields.texts(item.value, item.details).values()] if item.is_edited else []


class _ItemEmbedder(Embedder):
    """Knows which texts of an item were embedded, which its value alone does not say."""

    def __init__(self, function: Any, fields: _Fields, *, model: str, dims: int) -> None:
        super().__init__(function, model=model, dims=dims)
        self._fields = fields

    def _texts_of_vectors(self, record: StateResult) -> Sequence[str]:
        item = StoredItem("", record)
        if not item.vector_fields:  # 0.4.0 did not record them.
            return [*self._fields.texts(item.value, item.details).values()]
        return item.texts_of_vectors


class StoreIndex:
    """LangGraph's `IndexConfig`, with the optional keys "model" and "mode".

    Raises:
        InvalidRequestError: The configuration is incomplete or is not supported.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        if config.get("embed") is None or config.get("dims") is None:
            raise InvalidRequestError('index needs "embed" and "dims"')
        if config.get("distance_type", "cosine") != "cosine":
            raise InvalidRequestError('the only "distance_type" is "cosine"; omit it')
        self.mode = config.get("mode", "semantic")
        if self.mode not in _MODES:
            raise InvalidRequestError(f'"mode" must be one of {_MODES}, got {self.mode!r:.60}')
        self.embeddings = ensure_embeddings(config["embed"])
        # The SQLite store reads only "text_fields".
        fields = config.get("fields") or config.get("text_fields") or ["$"]
        paths = (fields,) if isinstance(fields, str) else tuple(fields)
        self._fields = _Fields(paths, needs_keywords=self.mode == "hybrid")
        self.embedder = _ItemEmbedder(
            self.embeddings, self._fields, model=_model_name(config), dims=config["dims"]
        )

    def search_options(self) -> dict[str, Any]:
        """Return the arguments of `client.search` for one query, in any number of agents."""
        embedder = self.embedder.with_query_cache()
        return {
            "embedder": embedder,
            "mode": self.mode,
            "text": hints.ItemText(self._fields),
            "embed_missing": hints.EmbedMissing(_Edits(self._fields), _EDITED, _UNINDEXED),
        }

    async def embed(
        self, items: Iterable[tuple[Mapping[str, Any] | None, Mapping[str, Any]]], is_blocking: bool
    ) -> list[Embedding | None]:
        """Compute the vectors of items, given as value and details, in one call of the model."""
        texts = [
            [] if value is None else [*self._fields.texts(value, details).values()]
            for value, details in items
        ]
        if is_blocking:
            return self.embedder.embed_texts(texts)
        return await self.embedder.aembed_texts(texts)

    def fields_of(self, value: Mapping[str, Any], details: Mapping[str, Any]) -> list[str]:
        """Return the field of each vector that `embed` computes for an item."""
        return list(self._fields.texts(value, details))

    async def embed_stored(self, items: Iterable[StoredItem], is_blocking: bool) -> Accepted:
        """Like `embed`, but an item that the model refuses does not fail the others."""
        batch = []
        for item in items:
            texts = [*self._fields.texts(item.value, item.details).values()]
            batch.append(Unembedded(memory_name(item.agent_id, item.row.key), texts))
        return await embed_accepted(self.embedder, batch, is_blocking)


def _model_name(config: Mapping[str, Any]) -> str:
    """Return the given name, or else the one that a LangChain embeddings object has."""
    embed = config["embed"]
    attributes = (getattr(embed, name, None) for name in ("model", "model_name", "model_id"))
    names = (config.get("model"), embed, *attributes)
    return next((name for name in names if name and isinstance(name, str)), "unnamed")
