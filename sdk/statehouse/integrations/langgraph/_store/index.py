"""The store's `index=` setting: which texts of an item are embedded, and by which model."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from langgraph.store.base import ensure_embeddings, get_text_at_path

from statehouse import Embedder, InvalidRequestError, StateResult
from statehouse.integrations.langgraph._format.sql_vectors import of_embedding
from statehouse.integrations.langgraph._format.store_layout import is_item
from statehouse.integrations.langgraph._store.items import StoredItem, searchable_text
from statehouse.models import Embedding

_MODES: Final = ("semantic", "hybrid")
_SAME_MODEL_COSINE: Final = 0.99
"""Hosted models do not return exactly the same vector for a text each time."""


@dataclass(frozen=True)
class _Fields:
    """The paths that are embedded by default. Stores with equal ones share their search indexes."""

    paths: tuple[str, ...]
    needs_keywords: bool

    def texts(self, value: Mapping[str, Any], details: Mapping[str, Any]) -> dict[str, str]:
        """Return what to embed for an item, by the field name that LangGraph's SQL stores use."""
        named = {}
        for path in details.get("index", self.paths) or ():
            texts = get_text_at_path(value, path)
            for position, text in enumerate(texts):
                if text.strip():
                    named[f"{path}.{position}" if len(texts) > 1 else path] = text
        return named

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
    """Selects the items that were written without the store, as by an edit in the console."""

    fields: _Fields

    def __call__(self, row: StateResult) -> list[str]:
        item = StoredItem("", row)
        return [*self.fields.texts(item.value, item.details).values()] if item.is_edited else []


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
        self.embedder = Embedder(self.embeddings, model=_model_name(config), dims=config["dims"])
        # The SQLite store reads only "text_fields".
        fields = config.get("fields") or config.get("text_fields") or ["$"]
        paths = (fields,) if isinstance(fields, str) else tuple(fields)
        self._fields = _Fields(paths, needs_keywords=self.mode == "hybrid")

    def search_options(self) -> dict[str, Any]:
        """Return the arguments of `client.search` for one query, in any number of agents."""
        embedder = self.embedder.with_query_cache()
        return {
            "embedder": embedder,
            "mode": self.mode,
            "text": self._fields,
            "embed_missing": _Edits(self._fields),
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

    async def has_computed(self, item: StoredItem, is_blocking: bool) -> bool:
        """Return whether this model computed an item's vectors, by embedding the item again."""
        details = item.details_of_vectors
        (computed,) = await self.embed([(item.value, details)], is_blocking)
        if computed is None or computed.dims != item.row.embedding.dims:
            return False
        stored = dict(of_embedding(item.row.embedding, item.vector_fields))
        cosines = []
        for field, vector in of_embedding(computed, self.fields_of(item.value, details)):
            if field in stored:
                cosines.append(sum(x * y for x, y in zip(vector, stored[field], strict=True)))
        return min(cosines, default=0) >= _SAME_MODEL_COSINE


def _model_name(config: Mapping[str, Any]) -> str:
    """Return the given name, or else the one that a LangChain embeddings object has."""
    embed = config["embed"]
    attributes = (getattr(embed, name, None) for name in ("model", "model_name", "model_id"))
    names = (config.get("model"), embed, *attributes)
    return next((name for name in names if name and isinstance(name, str)), "unnamed")
