"""The store's `index=` setting: which texts of an item are embedded, and by which model."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from langgraph.store.base import ensure_embeddings, get_text_at_path

from statehouse import Embedder, Embedding, InvalidRequestError, StateResult
from statehouse.integrations.langgraph.store_items import StoredItem, searchable_text

_MODES: Final = ("semantic", "hybrid")


@dataclass(frozen=True)
class _Fields:
    """The paths that are embedded by default. Stores with equal ones share their search indexes."""

    paths: tuple[str, ...]

    def texts(self, value: Mapping[str, Any], details: Mapping[str, Any]) -> list[str]:
        """Return what to embed for an item."""
        paths = details.get("index", self.paths) or ()
        return [text for path in paths for text in get_text_at_path(value, path)]

    def __call__(self, row: StateResult) -> str | None:
        """Return an item's keywords, or None to leave out an item that has nothing to embed."""
        text = searchable_text(row)
        if text is None or row.embedding is not None:
            return text
        item = StoredItem("", row)
        return text if any(map(str.strip, self.texts(item.value, item.details))) else None


@dataclass(frozen=True)
class _Edits:
    """Selects the items that were written without the store, as by an edit in the console."""

    fields: _Fields

    def __call__(self, row: StateResult) -> list[str]:
        item = StoredItem("", row)
        is_edit = not row.attachment or item.details.get("edited")
        return self.fields.texts(item.value, item.details) if is_edit else []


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
        self._fields = _Fields((fields,) if isinstance(fields, str) else tuple(fields))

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
            [] if value is None else self._fields.texts(value, details) for value, details in items
        ]
        if is_blocking:
            return self.embedder.embed_texts(texts)
        return await self.embedder.aembed_texts(texts)


def _model_name(config: Mapping[str, Any]) -> str:
    """Return the given name, or else the one that a LangChain embeddings object has."""
    embed = config["embed"]
    attributes = (getattr(embed, name, None) for name in ("model", "model_name", "model_id"))
    names = (config.get("model"), embed, *attributes)
    return next((name for name in names if name and isinstance(name, str)), "unnamed")
